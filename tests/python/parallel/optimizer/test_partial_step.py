"""ShardedUpdate and step_in_backward split a step only if the result is that of one process."""

from __future__ import annotations

import copy
import inspect
import warnings
from collections import OrderedDict
from functools import partial, wraps

import hora.torch as hvd
import pytest
import torch
from hora.torch.optimizer.partial_step import VERIFIED
from torch import nn, optim
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.testing._internal.two_tensor import TwoTensor

pytestmark = [pytest.mark.ranks(2), pytest.mark.cpu_only("ShardedUpdate rejects CUDA parameters")]

SHARDED = {"algorithm": hvd.ShardedUpdate()}
IN_BACKWARD = {"step_in_backward": True}
DECLARED = {"independent_parameters": True}
both_strategies = pytest.mark.parametrize(
    "strategy", [SHARDED, IN_BACKWARD], ids=["sharded", "in backward"]
)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr("hora.torch.algorithms.sharded.shard_layout._CHUNK", 192)
    monkeypatch.setattr("hora.torch.optimizer.in_backward._BUCKET_BYTES", 256)


class Training:
    """Trains two groups of named parameters. Without ``options``, one process has all the data.

    The model is in float64, so that a comparison finds small errors.
    """

    def __init__(self, make, options=None):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 24), nn.Tanh(), nn.Linear(24, 8)).double()
        named = list(self.model.named_parameters())
        if getattr(make, "func", make) is getattr(optim, "Muon", None):
            named = named[::2]  # Muon accepts only matrices
        self.optimizer = self.inner = make([{"params": named[:1]}, {"params": named[1:]}])
        self.ranks = range(hvd.size())
        self.steps = 0
        if options is not None:
            self.optimizer = hvd.DistributedOptimizer(self.inner, named, **options)
            self.ranks = [hvd.rank()]

    def backward(self):
        generator = torch.Generator().manual_seed(self.steps)
        inputs = torch.randn(hvd.size(), 4, 8, generator=generator).double()[list(self.ranks)]
        self.optimizer.zero_grad()
        loss = (self.model(inputs) - 3 * inputs).square().mean()
        loss.backward()
        return loss

    def run(self, steps=3, step=None):
        for _ in range(steps):
            self.backward()
            (step or self.optimizer.step)()
            self.steps += 1
        return self


def compare(script, options, atol=1e-10):
    """Asserts that ``script(options)`` trains like one process. Returns all ranks' warnings."""
    expected = script(None)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        actual = script(options)
    close = partial(torch.testing.assert_close, rtol=atol, atol=atol)
    close(actual.model.state_dict(), expected.model.state_dict())
    close(dict(actual.inner.state_dict()["state"]), dict(expected.inner.state_dict()["state"]))
    own = [str(each.message) for each in caught if each.category in (UserWarning, RuntimeWarning)]
    return [message for messages in hvd.allgather_object(own) for message in messages]


def trained(make):
    return lambda options: Training(make, options).run()


def assert_one_notice(messages, reason, strategy=SHARDED):
    if strategy is SHARDED and hvd.cross_size() == hvd.size():  # no step is sharded
        return
    assert len(messages) == 1, messages
    assert reason in messages[0]
    assert "independent_parameters=True" in messages[0]


# --- verified classes ---

# Options that change the computation. Each is tested with every class that has it.
OPTIONS = [
    {},
    {"foreach": True},
    {"fused": True},
    {"maximize": True},
    {"maximize": True, "foreach": True, "weight_decay": 0.1},
    {"maximize": True, "fused": True, "weight_decay": 0.1},
    {"weight_decay": 0.1},
    {"weight_decay": 0.1, "decoupled_weight_decay": True},
    {"lr": torch.tensor(0.01, dtype=torch.float64)},
    {"amsgrad": True},
    {"amsgrad": True, "foreach": True},
    {"amsgrad": True, "fused": True},
    {"momentum": 0.9, "nesterov": True},
    {"momentum": 0.9, "nesterov": False},
    {"momentum": 0.9, "dampening": 0.1, "foreach": True},
    {"momentum": 0.9, "dampening": 0.1, "fused": True},
    {"momentum": 0.9, "centered": True},
    {"momentum": 0.9, "centered": True, "foreach": True},
    {"lr_decay": 0.1, "initial_accumulator_value": 0.1},
    {"t0": 1},
    {"t0": 1, "foreach": True},
    {"adjust_lr_fn": "match_rms_adamw"},
]


@both_strategies
@pytest.mark.parametrize("kind", sorted(VERIFIED, key=str), ids=lambda kind: kind.__name__)
@pytest.mark.extended
def test_verified_class_matches_one_process_with_all_its_options(kind, strategy):
    known = inspect.signature(kind).parameters.keys()
    for options in (each for each in OPTIONS if each.keys() <= known):
        assert compare(trained(partial(kind, **options)), strategy) == [], options


@both_strategies
@pytest.mark.parametrize("target", ["inner", "optimizer"])
def test_scheduler_is_not_a_patch(target, strategy):
    def script(options):
        training = Training(optim.AdamW, options)
        scheduler = optim.lr_scheduler.OneCycleLR(getattr(training, target), 0.1, total_steps=5)
        for _ in range(4):
            training.run(1)
            scheduler.step()
        return training

    assert compare(script, strategy) == []


# --- other classes ---


def parameters_of(optimizer):
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class Clipping(optim.SGD):
    """Clips by the norm of all gradients, like LAMB."""

    def step(self):
        nn.utils.clip_grad_norm_(parameters_of(self), 0.5)
        super().step()


class Wrapper(optim.Optimizer):
    """Skips ``Optimizer.__init__``, like Lookahead."""

    def __init__(self, groups):
        self.inner = [optim.AdamW(groups)]
        self._optimizer_step_pre_hooks = self._optimizer_step_post_hooks = OrderedDict()
        for name in ("state", "param_groups", "defaults", "zero_grad", "step", "state_dict"):
            setattr(self, name, getattr(self.inner[0], name))


class Counting(optim.SGD):
    """Is independent, but reads the names and counts its steps outside of the parameters' state."""

    def __init__(self, groups):
        super().__init__(groups, lr=0.1, momentum=0.5)
        self.count = 0
        self.sizes = []

    @torch.no_grad()
    def step(self):
        self.count += 1
        self.state.setdefault("count", torch.zeros(1)).add_(1)
        self.sizes.append(len(parameters_of(self)))
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            decay = 0.01 * (self.count + self.state["count"].item() + group["count"])
            for name, parameter in zip(group["param_names"], group["params"], strict=True):
                parameter.mul_(1 - decay if name.endswith("weight") else 1)
        super().step()


@both_strategies
@pytest.mark.parametrize("kind", [Clipping, Counting])
def test_other_class_falls_back(kind, strategy):
    messages = compare(trained(kind), strategy)
    assert_one_notice(messages, f"{kind.__name__} is not one of the verified classes", strategy)


@both_strategies
@pytest.mark.parametrize("declared", [{}, DECLARED], ids=["undeclared", "declared"])
def test_wrapper_falls_back(declared, strategy):
    messages = compare(trained(Wrapper), strategy | declared)
    assert_one_notice(messages, "Wrapper wraps another optimizer", strategy)


def test_fallback_accepts_step_arguments():
    class Scaled(optim.SGD):
        def step(self, closure=None, factor=1.0):
            for parameter in parameters_of(self):
                parameter.grad *= factor
            super().step(closure)

    def script(options):
        training = Training(Scaled, options)
        return training.run(step=partial(training.optimizer.step, factor=3))

    assert_one_notice(compare(script, SHARDED), "Scaled")


def test_closure_may_return_a_tuple():
    training = Training(optim.SGD, SHARDED)
    assert training.optimizer.step(lambda: (training.backward(), "outputs"))[1] == "outputs"


def test_wrapper_without_parameter_groups_is_rejected():
    wrapper = Wrapper([torch.zeros(1)])
    del wrapper.param_groups
    with pytest.raises(hvd.UsageError, match="Wrapper has no param_groups"):
        hvd.DistributedOptimizer(wrapper)


@both_strategies
def test_declared_class_is_split_and_its_copy_stays_declared(strategy):
    assert compare(trained(Counting), strategy | DECLARED) == []
    training = Training(Counting, strategy | DECLARED).run(1)
    if strategy is IN_BACKWARD or hvd.local_size() > 1:
        assert max(training.inner.sizes) < 4
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        copy.deepcopy(training.optimizer)


@both_strategies
def test_falsely_declared_class_falls_back(strategy):
    messages = compare(trained(Clipping), strategy | DECLARED)
    assert_one_notice(messages, "Clipping depended on other parameters", strategy)


@both_strategies
def test_declared_class_that_refers_to_itself_falls_back(strategy):
    class Delegating(optim.SGD):
        def __init__(self, groups):
            super().__init__(groups, lr=0.1, momentum=0.5)
            self.update = self.plain_step

        def plain_step(self):
            super().step()

        def step(self):
            self.update()

    messages = compare(trained(Delegating), strategy | DECLARED)
    assert_one_notice(messages, "Delegating refers to itself", strategy)


def test_declared_class_whose_state_aliases_a_parameter_falls_back():
    class Aliasing(optim.SGD):
        def step(self):
            super().step()
            for parameter in parameters_of(self):
                self.state[parameter].setdefault("values", parameter.data).mul_(0.9)

    assert_one_notice(compare(trained(Aliasing), SHARDED | DECLARED), "shared memory with")


@both_strategies
def test_script_finds_all_parameters_during_a_partial_step(strategy):
    training = Training(optim.AdamW, strategy).run(1)
    seen = set()
    init_group = optim.AdamW._init_group

    def saving_init_group(*args):  # as a signal handler can
        saved = training.optimizer.state_dict()
        seen.add((len(saved["state"]), *(len(group["params"]) for group in saved["param_groups"])))
        return init_group(*args)

    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(optim.AdamW, "_init_group", saving_init_group)
        training.run(1)
    assert seen == {(4, 1, 3)}


@both_strategies
def test_declared_class_that_communicates_falls_back(strategy, world):
    class Communicating(optim.SGD):
        def step(self):
            for parameter in parameters_of(self):
                if parameter.grad is not None:
                    torch.distributed.all_reduce(parameter.grad, torch.distributed.ReduceOp.MAX)
            super().step()

    messages = compare(trained(Communicating), strategy | DECLARED)
    assert_one_notice(messages, "Communicating depended on other parameters or ranks", strategy)


@both_strategies
def test_check_of_a_declaration_draws_no_random_numbers(strategy):
    training = Training(Counting, strategy | DECLARED)
    before = torch.get_rng_state()
    training.run(1)
    assert torch.equal(torch.get_rng_state(), before)


def test_declared_class_whose_global_state_depends_on_the_parameters_is_rejected():
    class Summing(optim.SGD):
        def step(self):
            self.state["total"] = sum(each.grad.sum().item() for each in parameters_of(self))

    if hvd.local_size() > 1:
        with pytest.raises(hvd.MismatchError, match="remove independent_parameters=True"):
            Training(Summing, SHARDED | DECLARED).run(1)


def test_declared_class_whose_state_is_a_tensor_subclass_is_rejected():
    class Quantized(optim.SGD):
        def step(self):
            for parameter in parameters_of(self):
                self.state[parameter]["moment"] = TwoTensor(torch.ones(2), torch.ones(2))

    if hvd.local_size() > 1:
        with pytest.raises(hvd.UsageError, match=r"holds a TwoTensor|on another rank"):
            Training(Quantized, SHARDED | DECLARED).run(1)


def test_parameter_of_a_tensor_subclass_falls_back():
    inner = optim.SGD([nn.Parameter(TwoTensor(torch.ones(2), torch.ones(2)))])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        hvd.DistributedOptimizer(inner, **SHARDED)
    assert ["is a TwoTensor" in str(each.message) for each in caught] == (
        [True] if hvd.rank() == 0 else []
    )


# --- patched and compiled steps ---


def with_clipping(step, optimizer):
    @wraps(step)
    def patched(*args):
        nn.utils.clip_grad_norm_(parameters_of(optimizer), 0.5)
        return step(*args)

    return patched


@both_strategies
@pytest.mark.parametrize("owner", ["instance", "class"])
@pytest.mark.parametrize("steps_before", [None, 0, 2])
def test_patched_step_falls_back_until_the_patch_is_removed(steps_before, owner, strategy):
    def script(options):
        with pytest.MonkeyPatch.context() as patches:

            def patch(optimizer):
                target = optimizer if owner == "instance" else type(optimizer)
                patches.setattr(target, "step", with_clipping(target.step, optimizer))
                return optimizer

            if steps_before is None:  # before wrapping
                training = Training(lambda groups: patch(optim.Adam(groups)), options)
            else:
                training = Training(optim.Adam, options).run(steps_before)
                patch(training.inner)
            training.run(2)
        return training.run(2)

    assert_one_notice(compare(script, strategy), "Adam is patched or compiled", strategy)


@pytest.mark.parametrize("has_closure", [False, True])
def test_patch_on_one_rank_makes_all_ranks_fall_back(has_closure):
    def script(options):
        training = Training(optim.AdamW, options).run(2)
        if hvd.rank() == 1:
            training.inner.step = partial(training.inner.step)
        for _ in range(2):
            if has_closure:
                training.optimizer.step(training.backward)
            else:
                training.run(1)
        return training

    assert_one_notice(compare(script, SHARDED), "another rank has a patched or compiled step")


def test_patched_step_receives_the_closure():
    def script(options):
        training = Training(optim.AdamW, options).run(2)
        step = training.inner.step
        training.inner.step = lambda closure: [step(closure), step(closure)]
        training.optimizer.step(training.backward)
        return training

    assert_one_notice(compare(script, SHARDED), "is patched")


def test_patch_that_removes_itself_gets_averaged_gradients_from_the_closure():
    def script(options):
        training = Training(optim.AdamW, options).run(2)

        def step_once(closure):
            del training.inner.step
            training.inner.step(closure)

        training.inner.step = step_once
        training.optimizer.step(training.backward)
        return training.run(2)

    assert_one_notice(compare(script, SHARDED), "is patched")


@both_strategies
def test_declared_patch_of_the_instance_falls_back(strategy):
    def script(options):
        training = Training(optim.AdamW, options).run(2)
        step = training.inner.step

        def normalizing_step():
            step()
            for parameter in parameters_of(training.inner):
                parameter.data.div_(parameter.data.norm())

        training.inner.step = normalizing_step
        return training.run()

    assert_one_notice(compare(script, strategy | DECLARED), "AdamW is patched", strategy)


@both_strategies
def test_declared_patch_of_the_class_is_called_with_whole_parameters(strategy):
    def script(options):
        training = Training(optim.AdamW, options).run(2)
        step = optim.AdamW.step

        def normalizing_step(self):
            step(self)
            for parameter in parameters_of(self):
                parameter.data.div_(parameter.data.norm())

        with pytest.MonkeyPatch.context() as patches:
            patches.setattr(optim.AdamW, "step", normalizing_step)
            return training.run()

    assert compare(script, strategy | DECLARED) == []


@both_strategies
def test_patch_of_a_private_method_of_the_instance_falls_back(strategy):
    def script(options):
        training = Training(optim.AdamW, options).run(2)
        training.inner._init_group = partial(training.inner._init_group)
        return training.run()

    assert_one_notice(compare(script, strategy), "AdamW is patched", strategy)


@pytest.mark.parametrize(
    ("target", "declared", "reason"),
    [
        ("inner", {}, "is patched or compiled"),
        ("optimizer", {}, "runs inside torch.compile"),
        ("optimizer", DECLARED, None),
    ],
)
def test_compiled_step_matches_one_process(target, declared, reason):
    def script(options):
        training = Training(partial(optim.SGD, lr=0.1, momentum=0.9), options).run(2)
        if options:
            compiled = getattr(training, target)
            compiled.step = torch.compile(compiled.step, backend="eager")
        return training.run(2)

    messages = compare(script, SHARDED | declared)
    if reason:
        assert_one_notice(messages, reason)
    else:
        assert messages == []


# --- step hooks ---


def clip(optimizer, *_):
    nn.utils.clip_grad_norm_(parameters_of(optimizer), 0.5)


def shrink(optimizer, *_):
    for group in optimizer.param_groups:
        group["lr"] *= 0.9


@both_strategies
@pytest.mark.parametrize("hook", ["pre", "post", "global"])
def test_step_hook_runs_once_per_step(hook, strategy):
    def script(options):
        training = Training(partial(optim.SGD, lr=0.1), options).run(2)
        register = {
            "pre": partial(training.optimizer.register_step_pre_hook, clip),
            "post": partial(training.optimizer.register_step_post_hook, shrink),
            "global": partial(register_optimizer_step_post_hook, shrink),
        }
        with register[hook]():
            training.run(2)
        return training.run(1)

    messages = compare(script, strategy)
    if strategy is IN_BACKWARD:
        assert_one_notice(messages, "SGD has step hooks", strategy)
    else:
        assert messages == []


def test_pre_hook_runs_before_the_closure_and_can_replace_it():
    def script(options):
        training = Training(partial(optim.SGD, lr=0.1), options).run(1)
        training.inner.register_step_pre_hook(clip)  # the closure overwrites the gradients

        def replace_closure(_, args, kwargs):
            def closure():
                loss = args[1]()
                clip(training.inner)
                return loss

            return args[:1], {"closure": closure}

        training.optimizer.step(training.backward)
        training.inner.register_step_pre_hook(replace_closure)
        training.optimizer.step(training.backward)
        return training

    assert compare(script, SHARDED) == []


def test_hooks_of_a_declared_subclass_do_not_see_a_part_of_the_parameters():
    optim.SGD([torch.zeros(1)])  # from now on, SGD.step runs the hooks too
    training = Training(Counting, SHARDED | DECLARED)
    sizes = []
    training.inner.register_step_post_hook(lambda each, *_: sizes.append(len(parameters_of(each))))
    training.run(2)
    assert set(sizes) == {4}
