"""Unusual uses of DistributedOptimizer either work or raise an error that names the cause."""

from __future__ import annotations

import pickle
from functools import partial
from statistics import fmean

import pytest
import torch
from hora.errors import MismatchError, UsageError
from support.operations.rank_values import same_bits, seeded
from support.training.networks import network
from torch import nn
from torch.utils.checkpoint import checkpoint

WIDTHS = 4, 4, 2


def loss_of(model, hvd):
    generator = seeded(hvd.rank())
    inputs, targets = torch.randn(8, 4, generator=generator), torch.randn(8, 2, generator=generator)
    return nn.functional.mse_loss(model(inputs), targets)


def take_steps(model, optimizer, hvd, count=3):
    for _ in range(count):
        optimizer.zero_grad()
        loss_of(model, hvd).backward()
        optimizer.step()


def wrapped(hvd, model, **options):
    return hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)


# --- the same parameters on all ranks ---


@pytest.mark.ranks(2)
def test_reordered_parameters_are_rejected(hvd):
    parameters = [nn.Parameter(torch.full((3,), float(i))) for i in range(4)]
    if hvd.rank() == 1:
        parameters[1], parameters[2] = parameters[2], parameters[1]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=0.1))
    sum((p * p).sum() for p in parameters).backward()
    with pytest.raises(MismatchError, match="the same parameters in another order"):
        optimizer.step()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_parameters_with_equal_first_values_are_distinguished(hvd, dtype):
    """Embeddings whose first row is padding start with the same values."""
    first, second = torch.zeros(8, 6, dtype=dtype), torch.zeros(8, 6, dtype=dtype)
    second[-1, -1] = 1
    weights = [nn.Parameter(first), nn.Parameter(second)][:: 1 if hvd.rank() == 0 else -1]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, lr=0.1))
    (weights[0].sum() + weights[1].sum()).backward()
    with pytest.raises(MismatchError, match="the same parameters in another order"):
        optimizer.step()


@pytest.mark.ranks(2)
def test_reordered_optimizers_are_rejected(hvd):
    models = [network(WIDTHS), nn.Linear(4, 2)]
    order = models if hvd.rank() == 0 else models[::-1]
    made = {id(model): wrapped(hvd, model) for model in order}
    loss_of(models[0], hvd).backward()
    with pytest.raises(MismatchError, match=r"rank 1 has .*group0.param0 \(4, 4\).* rank 0 has"):
        made[id(models[0])].step()
    hvd.barrier()


@pytest.mark.ranks(2)
def test_reordering_is_detected_despite_a_rank_local_parameter(hvd):
    """The local parameter, such as an expert, has the same values as a shared one."""
    parameters = [nn.Parameter(torch.full((3,), float(i))) for i in range(3)]
    own = hvd.add_process_set([1])
    expert = torch.optim.SGD([nn.Parameter(torch.zeros(3))], lr=0.1)
    experts = [hvd.DistributedOptimizer(expert, process_set=own)] if own.included() else []
    order = parameters[::-1] if experts else parameters
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(order, lr=0.1))
    sum(p.sum() for p in parameters).backward()
    with pytest.raises(MismatchError, match="the same parameters in another order"):
        optimizer.step()
    hvd.remove_process_set(own)


def test_named_parameters_may_be_in_any_order(hvd):
    model = network(WIDTHS)
    named = list(model.named_parameters())
    if hvd.rank() == 1:
        named.reverse()
    inner = torch.optim.SGD([parameter for _, parameter in named], lr=0.1)
    take_steps(model, hvd.DistributedOptimizer(inner, named), hvd)
    values = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    assert same_bits(hvd.broadcast(values, 0), values)


@pytest.mark.ranks(2)
def test_ranks_outside_the_process_set_have_a_state_dict(hvd):
    first = hvd.add_process_set([0])
    optimizer = wrapped(hvd, network(WIDTHS), process_set=first)
    assert optimizer.state_dict().keys() == {"state", "param_groups"}
    hvd.remove_process_set(first)


# --- replaced parameters ---


def test_replaced_added_and_removed_parameters_are_tracked(hvd):
    old = nn.Parameter(torch.zeros(3))
    kept = nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([old, kept], lr=1.0))
    mean = (hvd.size() + 1) / 2

    def step(*parameters):
        optimizer.zero_grad()
        sum(p.sum() * (hvd.rank() + 1.0) for p in parameters).backward()
        optimizer.step()

    step(old, kept)
    new = nn.Parameter(torch.zeros(5))
    another = nn.Parameter(torch.zeros(4))
    optimizer.param_groups[0]["params"][0] = new
    step(new, kept)
    assert new.tolist() == [-mean] * 5
    assert old.tolist() == [-mean] * 3
    optimizer.param_groups[0]["params"].append(another)
    step(new, kept, another)
    assert another.tolist() == [-mean] * 4
    del optimizer.param_groups[0]["params"][1]
    step(new, another)
    assert (new.tolist(), kept.tolist()) == ([-3 * mean] * 5, [-3 * mean] * 2)


@pytest.mark.parametrize("option", ["overlap", "step_in_backward"])
def test_parameter_can_be_replaced_between_backward_and_step(hvd, option):
    """Gaussian splatting adds points this way. Rank 0 has no gradient for the old parameter."""
    old = nn.Parameter(torch.zeros(3))
    kept = nn.Parameter(torch.zeros(2))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([old, kept], lr=1.0), **{option: True})
    seen = (old, kept) if hvd.rank() else (kept,)
    sum(parameter.sum() * (hvd.rank() + 1.0) for parameter in seen).backward()
    new = nn.Parameter(torch.zeros(5))
    optimizer.param_groups[0]["params"][0] = new
    optimizer.step()
    assert new.tolist() == [0.0] * 5
    assert kept.tolist() == [-(hvd.size() + 1) / 2] * 2


ALGORITHMS = {
    "Adasum": lambda hvd: {"op": hvd.Adasum},
    "in backward": lambda hvd: {"step_in_backward": True},
    "LocalSGD": lambda hvd: {"algorithm": hvd.LocalSGD(every=1)},
    "Gossip": lambda hvd: {"algorithm": hvd.Gossip("full")},
    "PowerSGD": lambda hvd: {"algorithm": hvd.PowerSGD(rank=1, min_rate=1)},
    "ShardedUpdate": lambda hvd: {"algorithm": hvd.ShardedUpdate()},
    "TopK": lambda hvd: {"compression": hvd.TopK(share=0.1, min_numel=1, inside_hosts=True)},
}


def pairwise_mean(values):
    """Returns Adasum's result for parallel gradients: each level of its tree averages pairs."""
    while len(values) > 1:
        values = [fmean(values[start : start + 2]) for start in range(0, len(values), 2)]
    return values[0]


@pytest.mark.parametrize("was_frozen", [False, True])
@pytest.mark.parametrize("name", [name for name in ALGORITHMS if name != "TopK"])
def test_every_algorithm_tracks_a_replaced_parameter(hvd, name, was_frozen):
    """Without zero_grad(), the optimizer first notices the replacement in step()."""
    old, kept, new = (nn.Parameter(torch.zeros(rows, 4)) for rows in (3, 4, 5))
    if name == "ShardedUpdate" and old.is_cuda:
        pytest.skip("on the CPU only: ShardedUpdate needs CPU memory")
    old.requires_grad_(not was_frozen)
    sgd = torch.optim.SGD([old, kept], lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, **ALGORITHMS[name](hvd))
    for first in (old, new, new):
        optimizer.param_groups[0]["params"][0] = first
        first.grad = kept.grad = None
        ((first.sum() + kept.sum()) * (hvd.rank() + 1.0)).backward()
        optimizer.step()
    combine = pairwise_mean if name == "Adasum" else fmean
    mean = combine([rank + 1.0 for rank in range(hvd.size())])
    torch.testing.assert_close(new.detach(), torch.full((5, 4), -2 * mean))
    torch.testing.assert_close(kept.detach(), torch.full((4, 4), -3 * mean))
    pickle.loads(pickle.dumps(optimizer))


@pytest.mark.parametrize("name", ["PowerSGD", "TopK"])
def test_new_parameter_does_not_inherit_the_residual(hvd, name):
    old, new = (nn.Parameter(torch.zeros(8, 8)) for _ in range(2))
    sgd = torch.optim.SGD([old], lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, **ALGORITHMS[name](hvd))
    old.grad = torch.randn(8, 8, generator=seeded(hvd.rank()))
    optimizer.step()
    optimizer.param_groups[0]["params"][0] = new
    for _ in range(2):
        new.grad = torch.zeros(8, 8)
        optimizer.step()
    assert not new.any()


# --- the wrapped optimizer ---


class Noisy(torch.optim.SGD):
    noise_multiplier = 1.0

    def step(self, closure=None, scale=1.0):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.grad.mul_(scale * self.noise_multiplier)
        return super().step(closure)


def test_attributes_and_options_reach_the_wrapped_optimizer(hvd):
    weight = nn.Parameter(torch.zeros(2))
    inner = Noisy([weight], lr=1.0)
    optimizer = hvd.DistributedOptimizer(inner)
    optimizer.noise_multiplier = 0.5
    assert (inner.noise_multiplier, optimizer.noise_multiplier) == (0.5, 0.5)
    del optimizer.noise_multiplier
    optimizer.noise_multiplier = 0.25
    weight.sum().backward()
    optimizer.step(scale=8.0)
    assert weight.tolist() == [-2.0, -2.0]
    optimizer.step(None, 0.5)
    assert weight.tolist() == [-2.25, -2.25]


def test_wrapper_is_an_instance_of_the_wrapped_class(hvd):
    optimizer = hvd.DistributedOptimizer(Noisy(network(WIDTHS).parameters(), lr=1.0))
    assert isinstance(optimizer, Noisy)
    assert isinstance(optimizer, hvd.DistributedOptimizer)
    assert not isinstance(optimizer, torch.optim.Adam)
    assert "horovod" in str(optimizer.__class__)  # Lightning checks for this
    assert optimizer.__class__.__name__ == "Noisy"
    copied = pickle.loads(pickle.dumps(optimizer))
    assert type(copied) is type(optimizer)
    assert isinstance(copied, Noisy)


def test_optimizer_can_be_rebuilt_from_the_wrappers_dict(hvd):
    """Lightning before 2.0 builds its wrapper from ``__dict__`` and the base of ``__class__``."""
    model = network(WIDTHS)
    optimizer = wrapped(hvd, model)

    class Rebuilt:
        def __init__(self, source):
            self.__dict__ = {name: source.__dict__[name] for name in source.__dict__}
            base = source.__class__.__bases__[0]
            self.__class__ = type(f"Made{base.__name__}", (type(self), base), {})

        def step(self):
            optimizer.step()

    made = Rebuilt(optimizer)
    assert isinstance(made, torch.optim.SGD)
    assert made.param_groups is optimizer.param_groups
    assert made.state is optimizer.state
    take_steps(model, made, hvd)
    assert "lr: 0.1" in repr(made)


class SharpnessAware(torch.optim.Optimizer):
    """SAM in both published forms: two half steps, or one step with a closure."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})
        self.base = torch.optim.SGD(self.param_groups, lr=lr)
        self.param_groups = self.base.param_groups

    def first_step(self):
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["old"] = parameter.detach().clone()
            parameter.data.add_(parameter.grad, alpha=0.05)
        self.zero_grad()

    def second_step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data.copy_(self.state[parameter]["old"])
        self.base.step()
        self.zero_grad()

    def step(self, closure=None):
        self.first_step()
        closure()
        self.second_step()


@pytest.mark.parametrize("with_closure", [False, True])
def test_sharpness_aware_minimization_matches_one_process(hvd, with_closure):
    model = network(WIDTHS)
    reference = network(WIDTHS)
    optimizer = hvd.DistributedOptimizer(SharpnessAware(model.parameters(), lr=0.1))
    reference_optimizer = SharpnessAware(reference.parameters(), lr=0.1)

    def reference_backward():
        """Computes the gradients of the mean loss over all ranks."""
        for rank in range(hvd.size()):
            generator = seeded(rank)
            inputs = torch.randn(8, 4, generator=generator)
            targets = torch.randn(8, 2, generator=generator)
            (nn.functional.mse_loss(reference(inputs), targets) / hvd.size()).backward()

    for _ in range(3):
        loss_of(model, hvd).backward()
        if with_closure:
            optimizer.step(lambda: loss_of(model, hvd).backward())
        else:
            optimizer.first_step()
            loss_of(model, hvd).backward()
            optimizer.second_step()
        reference_backward()
        reference_optimizer.first_step()
        reference_backward()
        reference_optimizer.second_step()
    for actual, expected in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(actual, expected)


# --- errors that name the cause ---


def form_gpu_buckets(optimizer):
    """Takes the first step on a GPU, whose hooks send nothing before that."""
    if optimizer.param_groups[0]["params"][0].is_cuda:
        optimizer.step()
        optimizer.zero_grad()


def test_error_names_a_second_optimizer_that_sums(hvd):
    model = network(WIDTHS)
    first, second = (wrapped(hvd, model, op=hvd.Sum) for _ in range(2))
    loss_of(model, hvd).backward()
    with pytest.raises(UsageError, match="belongs to two distributed optimizers"):
        first.step()
    second.step()


@pytest.mark.usefixtures("racing_script")
def test_error_names_reentrant_checkpointing(hvd):
    layer = nn.Linear(4, 4)
    optimizer = wrapped(hvd, layer, overlap=True, gradient_as_bucket_view=True)
    form_gpu_buckets(optimizer)
    inputs = torch.ones(2, 4, requires_grad=True)
    hidden = checkpoint(layer, inputs, use_reentrant=True)
    with pytest.raises(UsageError, match="pass use_reentrant=False"):
        checkpoint(layer, hidden, use_reentrant=True).sum().backward()
    with pytest.raises(UsageError, match="was changed between"):
        optimizer.synchronize()


@pytest.mark.usefixtures("racing_script")
def test_error_names_a_hook_registered_late(hvd):
    model = network(WIDTHS)
    optimizer = wrapped(hvd, model, overlap=True, gradient_as_bucket_view=True)
    form_gpu_buckets(optimizer)

    def halve(parameter):
        parameter.grad.mul_(0.5)

    next(model.parameters()).register_post_accumulate_grad_hook(halve)
    loss_of(model, hvd).backward()
    with pytest.raises(UsageError, match="register hooks before you call DistributedOptimizer"):
        optimizer.step()


@pytest.mark.parametrize("is_in_place", [False, True])
@pytest.mark.usefixtures("racing_script")
def test_message_names_ddp(hvd, tmp_path, is_in_place):
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1
    )
    try:
        model = nn.parallel.DistributedDataParallel(network(WIDTHS))
        optimizer = wrapped(hvd, model, overlap=is_in_place, gradient_as_bucket_view=is_in_place)
        form_gpu_buckets(optimizer)
        loss_of(model, hvd).backward()
        cause = "the model is in DistributedDataParallel"
        with pytest.raises(UsageError, match=cause) if is_in_place else pytest.warns(match=cause):
            optimizer.step()
    finally:
        torch.distributed.destroy_process_group()


# --- Horovod's own class, as libraries extend it ---


@pytest.mark.parametrize("is_extended", [False, True])
def test_horovod_methods_can_be_copied_into_another_class(hvd, is_extended):
    from hora.horovod.optimizer import _DistributedOptimizer

    reduced = []

    def count(self, parameter):
        reduced.append(self._parameter_names[parameter])
        return _DistributedOptimizer._allreduce_grad_async(self, parameter)

    methods = dict(_DistributedOptimizer.__dict__)
    if is_extended:
        methods["_allreduce_grad_async"] = count
    models = network(WIDTHS), network(WIDTHS)
    kind = type("SGD", (torch.optim.SGD,), methods)
    groups = torch.optim.SGD(models[0].parameters(), lr=0.1).param_groups
    take_steps(models[0], kind(groups, models[0].named_parameters()), hvd)
    take_steps(models[1], wrapped(hvd, models[1]), hvd)
    for actual, expected in zip(models[0].parameters(), models[1].parameters(), strict=True):
        torch.testing.assert_close(actual, expected)
    names = [name for name, _ in models[0].named_parameters()]
    assert sorted(reduced) == sorted(names * 3 if is_extended and hvd.size() > 1 else [])


def test_subclass_can_replace_horovods_hooks(hvd, monkeypatch):
    """The subclass reduces gradients in its own hooks, with the held optimizer's options."""
    from hora.horovod import optimizer as horovod

    class Scheduler(horovod._DistributedOptimizer):
        def __init__(self, held):
            self._held = held
            for parameter in self.param_groups[0]["params"]:
                node = parameter.expand_as(parameter).grad_fn.next_functions[0][0]
                node.register_hook(partial(self._send, parameter))
                self._grad_accs.append(node)

        def __getattr__(self, name):
            return getattr(self._held, name)

        def _send(self, parameter, *_):
            assert self.op == hvd.Average
            payload, context = self._compression.compress(parameter.grad)
            name = self._parameter_names[parameter]
            factor = self.gradient_predivide_factor
            handle = hvd.allreduce_async_(
                payload, name=name, op=self.op, prescale_factor=1 / factor, postscale_factor=factor
            )
            self._handles[parameter] = handle, context

        def step(self):
            for parameter, (handle, context) in self._handles.items():
                parameter.grad.set_(self._compression.decompress(hvd.synchronize(handle), context))
            self._handles.clear()
            super(self._held.__class__, self._held).step()

    models = network(WIDTHS), network(WIDTHS)
    inner = torch.optim.SGD(models[0].parameters(), lr=0.1)
    assert isinstance(horovod.DistributedOptimizer(inner), hvd.DistributedOptimizer)
    monkeypatch.setattr(horovod._DistributedOptimizer, "_register_hooks", lambda self: None)
    held = horovod.DistributedOptimizer(
        inner, models[0].named_parameters(), gradient_predivide_factor=2.0
    )
    take_steps(models[0], Scheduler(held), hvd)
    take_steps(models[1], wrapped(hvd, models[1]), hvd)
    for actual, expected in zip(models[0].parameters(), models[1].parameters(), strict=True):
        torch.testing.assert_close(actual, expected)


def test_options_are_readable_as_attributes(hvd):
    model = network(WIDTHS)
    optimizer = wrapped(hvd, model)
    options = optimizer.op, optimizer.gradient_predivide_factor, optimizer.sparse_as_dense
    assert options == (hvd.Average, 1.0, False)
