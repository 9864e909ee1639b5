"""The options, errors and warnings of wrap_optimizer. test_ordinary_loops.py has more loops."""

from __future__ import annotations

import copy
import gc
import sys
import weakref
from contextlib import nullcontext

import pytest
import torch
from hora.errors import DivergenceWarning
from support.training import wrapped_loops
from support.training.loop_comparison import Run, batch, compare, gradients, make_model, sgd
from support.training.training_loops import COUNT
from torch import nn
from torch.testing import assert_close

pytestmark = [
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning", "error::hora.errors.DivergenceWarning"),
]
CPU = pytest.mark.cpu_only("the option needs CPU parameters")
SEVERAL = pytest.mark.ranks(2)


@pytest.fixture(params=[True, False], ids=["overlap", "no overlap"])
def overlap(request):
    return request.param


def test_random_loops_equal_one_process(hvd):
    wrapped_loops.check_seeds(COUNT // (5 if torch.get_default_device().type == "cpu" else 20))


@CPU
@pytest.mark.parametrize("is_dense", [False, True])
def test_sparse_gradients_accumulate(hvd, overlap, is_dense):
    def loop(run):
        run.model = nn.Embedding(8, 2, sparse=True)
        _optimizer = run.optimizer(sparse_as_dense=is_dense)
        for step in range(2):
            run.loss(step, lambda x, _: run.model((4 + 3 * x).long())).backward()
            run.seen.append(run.model.weight.grad.to_dense())

    compare(hvd, loop, overlap=overlap)


@SEVERAL
@pytest.mark.parametrize("codec", ["FP16", "BF16", "Int8", "Int4", "OneBit", "TopK"])
def test_discarded_pass_leaves_nothing_in_the_residuals(hvd, codec, overlap):
    """The reference is a DistributedOptimizer that never sees the discarded passes."""
    model = nn.Linear(128, 128, bias=False)
    options = {"compression": hvd.TopK(share=0.1) if codec == "TopK" else getattr(hvd, codec)()}
    optimizer = hvd.wrap_optimizer(sgd(model), model, overlap=overlap, **options)
    expected = copy.deepcopy(model)
    reference = hvd.DistributedOptimizer(sgd(expected), **options)
    for step, x in enumerate(torch.randn(4, 8, 128)):
        model(100 * x).square().mean().backward()
        for module, each in ((model, optimizer), (expected, reference)):
            (module if step % 2 else each).zero_grad()
            module(x).square().mean().backward()
            each.step()
    assert_close(model.weight, expected.weight)


def test_call_copies_weights_buffers_and_state_of_the_first_rank(hvd):
    def build(rank):
        torch.manual_seed(rank)
        model = nn.Sequential(nn.LazyLinear(4), nn.Linear(4, 4))
        model.register_buffer("noise", torch.randn(3))
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1 + rank)
        if rank == 0:
            model(batch(0)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
        return model, optimizer

    model, optimizer = build(hvd.rank())
    optimizer = hvd.wrap_optimizer(optimizer, model)
    assert isinstance(optimizer, hvd.DistributedOptimizer)
    model(batch(0))
    assert_close([model.state_dict(), optimizer.state_dict()], [x.state_dict() for x in build(0)])
    hvd.broadcast_optimizer_state(optimizer, 0)
    assert gradients(model) == [None] * 4


@SEVERAL
def test_process_set_leaves_other_ranks_local(hvd):
    last = hvd.add_process_set([hvd.size() - 1])
    model = make_model(seed=hvd.rank())
    expected = copy.deepcopy(model)
    optimizers = hvd.wrap_optimizer(sgd(model), model, process_set=last), sgd(expected)
    for module, optimizer in zip((model, expected), optimizers, strict=True):
        module(batch(hvd.rank())).sum().backward()
        optimizer.step()
    hvd.remove_process_set(last)
    assert_close(model.state_dict(), expected.state_dict())


def test_restore_continues_a_declared_accumulation(hvd, overlap):
    def loop(run):
        optimizer = run.optimizer(backward_passes_per_step=2)
        run.loss(0).backward()
        if run.is_distributed:
            state = hvd.elastic.TorchState(run.model, optimizer)
            state.commit()
            run.train(optimizer, passes=2)
            state.restore()
            run.seen = []
        run.loss(1).backward()
        run.clip()
        optimizer.step()

    compare(hvd, loop, overlap=overlap)


def test_dropped_optimizer_is_freed_and_stops_communicating(hvd):
    run = Run(hvd, {"overlap": True})
    optimizer = run.optimizer()
    run.train(optimizer)
    reference = weakref.ref(optimizer)
    del optimizer
    assert reference() is None
    if hvd.rank() == 0:
        run.loss(0).backward()


@SEVERAL
@pytest.mark.parametrize("others", [0, 1])
def test_pass_on_one_rank_raises_on_all(hvd, overlap, others):
    gc.collect()  # a single optimizer takes another path
    run = Run(hvd, {"overlap": overlap})
    optimizer, *_unused = run.optimizer(), *(Run(hvd, {}).optimizer() for _ in range(others))
    run.train(optimizer)
    with pytest.raises(hvd.UsageError, match=r"more backward passes on rank 0 than.*no_sync\(\)"):
        run.train(optimizer, passes=2 if hvd.rank() == 0 else 1)


def accumulate_and_log(run, optimizer, logged_parameters, uses_no_sync):
    for index in range(2):
        is_local = uses_no_sync and index == 0 and run.is_distributed
        with optimizer.no_sync() if is_local else nullcontext():
            run.loss(index).backward()
        sum(each.grad.norm().item() for each in logged_parameters())
    optimizer.step()


@SEVERAL
@pytest.mark.parametrize("uses_no_sync", [True, False], ids=["no_sync", "passes per step"])
def test_read_of_param_groups_on_one_rank_is_named_on_all(hvd, overlap, uses_no_sync):
    run = Run(hvd, {"overlap": overlap})
    optimizer = run.optimizer(backward_passes_per_step=1 if uses_no_sync else 2)

    def logged_parameters():
        return optimizer.param_groups[0]["params"] if hvd.rank() == 0 else []

    expected = r"^optimizer.param_groups: .* collective. The read on rank 0 .* model.parameters\(\)"
    with pytest.raises(hvd.UsageError, match=expected):
        accumulate_and_log(run, optimizer, logged_parameters, uses_no_sync)


@pytest.mark.parametrize("reads", ["the model on one rank", "param_groups on all ranks"])
def test_permitted_reads_during_accumulation_do_not_change_the_result(hvd, reads):
    def loop(run):
        def logged_parameters():
            if reads == "param_groups on all ranks":
                return optimizer.param_groups[0]["params"]
            return run.model.parameters() if hvd.rank() == 0 else []

        optimizer = run.optimizer()
        accumulate_and_log(run, optimizer, logged_parameters, uses_no_sync=True)

    compare(hvd, loop)


@SEVERAL
@pytest.mark.parametrize("case", ["too few", "earlier step", "no_sync", "clipped"])
def test_empty_pass_that_cannot_replace_a_missing_one_raises_on_all(hvd, case):
    run = Run(hvd, {})
    optimizer = run.optimizer()
    if hvd.rank() != 0:
        with optimizer.no_sync() if case == "no_sync" else nullcontext():
            torch.ones(2, requires_grad=True).sum().backward()
    if case == "earlier step":
        run.train(optimizer)
    further = 2 if case == "too few" else 1

    def take_step():
        for index in range(1 + further * (hvd.rank() == 0)):
            run.loss(index).backward()
        run.clip() if case == "clipped" else None
        optimizer.step()

    with pytest.raises(hvd.UsageError, match="more backward passes on rank 0 than"):
        take_step()


@SEVERAL
def test_pass_that_only_one_rank_discards_raises_on_all(hvd, overlap):
    run = Run(hvd, {"overlap": overlap})
    optimizer = run.optimizer()
    run.loss(0).backward()
    if hvd.rank() == 0:
        optimizer.zero_grad()
    with pytest.raises(hvd.UsageError, match=r"has discarded.*no_sync\(\)"):
        run.loss(1).backward()


@SEVERAL
def test_steps_of_different_optimizers_raise(hvd):
    run = Run(hvd, {})
    optimizers = [run.optimizer(layer) for layer in run.model]
    with pytest.raises(hvd.UsageError, match="calls of different optimizers"):
        optimizers[hvd.rank() % 2].step()


@SEVERAL
def test_optimizer_that_a_rank_has_dropped_matters_only_if_a_pass_reaches_it(hvd):
    run = Run(hvd, {"overlap": False})
    dropped = run.optimizer(backward_passes_per_step=2)
    run.loss(0).backward()
    if hvd.rank() == 1:
        del dropped
    compare(hvd, lambda each: each.train(each.optimizer(backward_passes_per_step=3), passes=3))
    other = Run(hvd, {"overlap": False})
    _optimizer = other.optimizer()
    with pytest.raises(hvd.UsageError, match="an optimizer that is missing on rank 1"):
        (run.loss(0) + other.loss(0)).backward()


def test_weight_after_the_pass_raises(hvd):
    run = Run(hvd, {})
    optimizer = run.optimizer()
    run.loss(0).backward()
    optimizer.set_weight(1 + hvd.rank())
    with pytest.raises(hvd.UsageError, match="call it before the step's first backward pass"):
        optimizer.step()


def test_clipping_an_incomplete_accumulation_warns(hvd):
    run = Run(hvd, {})
    expected = r"^wrap_optimizer: .* fewer passes than .* call optimizer.synchronize\(\) first$"
    with pytest.warns(RuntimeWarning, match=expected):
        run.train(run.optimizer(backward_passes_per_step=2))


def assign_gradients(run, step):
    parameters = list(run.model.parameters())
    for parameter, gradient in zip(
        parameters, torch.autograd.grad(run.loss(step), parameters), strict=True
    ):
        parameter.grad = gradient


@pytest.mark.once
def test_clipping_runs_no_code_of_hora(hvd):
    """BertAdam clips each tensor separately, and another thread may clip an unrelated model."""
    run = Run(hvd, {})
    _optimizer = run.optimizer()
    assign_gradients(run, 0)
    gc.collect()  # the finalizers of earlier tests must not run below
    modules, previous = set(), sys.getprofile()
    sys.setprofile(lambda frame, *_: modules.add(frame.f_globals.get("__name__", "")))
    try:
        for parameter in run.model.parameters():
            nn.utils.clip_grad_norm_(parameter, 1e-3)
            nn.utils.clip_grad_value_(parameter, 1e-3)
    finally:
        sys.setprofile(previous)
    assert "torch.nn.utils.clip_grad" in modules
    assert [name for name in modules if name.startswith("hora.")] == []


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("case", ["synchronize", "own average", "no effect", "discarded"])
def test_clipping_assigned_gradients_matches_one_process(hvd, case):
    def loop(run):
        optimizer = run.optimizer()
        for step in range(2):
            assign_gradients(run, step)
            for parameter in run.model.parameters():
                parameter.grad.mul_(2)
                if run.is_distributed and case == "own average":
                    hvd.allreduce_(parameter.grad)
            if run.is_distributed and case == "synchronize":
                optimizer.synchronize()
            nn.utils.clip_grad_norm_(run.model.parameters(), 1e9 if case == "no effect" else 0.1)
            if case == "discarded":
                run.model.zero_grad()
                run.loss(step).backward()
            optimizer.step()

    compare(hvd, loop)


@SEVERAL
@pytest.mark.torch_version
@pytest.mark.parametrize("case", ["freed", "freed later", "frozen"])
def test_plain_optimizer_of_a_formerly_wrapped_model_warns_once(hvd, case):
    run = Run(hvd, {})
    plain = sgd(run.model[:2])
    wrapped = run.optimizer(run.model[2])
    run.train(wrapped)
    if case == "freed later":
        run.train(plain)  # the wrapper still averages the gradients
    if case == "frozen":
        run.model[2].requires_grad_(False)
    else:
        del wrapped
    with pytest.warns(RuntimeWarning, match=r"this SGD is not wrapped.*= hvd.wrap_opt") as caught:
        run.train(plain)
    assert len(caught) == 1


@pytest.mark.once
@pytest.mark.torch_version
def test_profiler_records_the_python_stack_of_a_step(hvd):
    run = Run(hvd, {})
    optimizer = run.optimizer()
    activities = [torch.profiler.ProfilerActivity.CPU]
    with torch.profiler.profile(activities=activities, with_stack=True) as profile:
        run.train(optimizer)
    counts = {event.key: event.count for event in profile.key_averages()}
    assert counts["Optimizer.step#SGD.step"] == 3


def test_other_optimizers_after_a_wrapped_one_do_not_warn(hvd):
    run = Run(hvd, {})
    run.train(run.optimizer())
    run.train(run.optimizer())
    optimizer = hvd.DistributedOptimizer(sgd(run.model))
    run.loss(0).backward()
    optimizer.step()
    run.model = copy.deepcopy(run.model)
    run.train(sgd(run.model))


@SEVERAL
@pytest.mark.torch_version
@pytest.mark.parametrize("first_steps", [0, 1], ids=["no data", "less data"])
@pytest.mark.parametrize("call", ["wrap_optimizer", "DistributedOptimizer"])
def test_ranks_continue_with_one_loss_scale_after_join(hvd, call, first_steps):
    gc.collect()  # a rank without data looks for its only unused scaler

    def loop(run):
        def train(steps):
            for step in steps:
                optimizer.zero_grad()
                scaler.scale(run.loss(step) * (torch.inf if step == 1 else 1)).backward()
                scaler.step(optimizer)
                scaler.update()

        if run.is_distributed and call == "DistributedOptimizer":
            hvd.broadcast_parameters(run.model, 0)
            optimizer = hvd.DistributedOptimizer(sgd(run.model), run.model.named_parameters())
        else:
            optimizer = run.optimizer()
        scaler = torch.amp.GradScaler(torch.get_default_device().type, growth_interval=3)
        ranks = run.ranks
        train(range(first_steps))
        if 1 in ranks:
            run.ranks = [1]
            train([1, 2, 3])
        if run.is_distributed:
            last = hvd.join()
            hvd.broadcast_parameters(run.model, last)
            hvd.broadcast_optimizer_state(optimizer, last)
        run.ranks = ranks
        for step in (4, 5):
            train([step])
            run.seen.append([scaler.state_dict(), gradients(run.model)])

    compare(hvd, loop)


@SEVERAL
def test_rank_that_cannot_match_its_scalers_after_join_warns(hvd):
    run = Run(hvd, {})
    optimizer = run.optimizer()
    scaler, _other = (torch.amp.GradScaler(torch.get_default_device().type) for _ in range(2))
    if hvd.rank() == 0:
        scaler.scale(run.loss(0) * torch.inf).backward()
        scaler.step(optimizer)
        scaler.update()
    expected = pytest.warns(RuntimeWarning, match=r"scaler\.load_state_dict")
    with nullcontext() if hvd.rank() == 0 else expected:
        hvd.join()


@CPU
def test_warning_of_distributed_optimizer_names_the_call(hvd):
    run = Run(hvd, {})
    with pytest.warns(RuntimeWarning, match="hvd.wrap_optimizer"):
        run.train(hvd.DistributedOptimizer(sgd(run.model), check_replicas=False))


def test_options_that_break_the_rule_are_rejected_with_the_reason(hvd, servers):
    model = make_model(seed=hvd.rank())
    local = hvd.LocalSGD(every=2), hvd.Gossip(), hvd.ParameterServer()
    operators = hvd.Sum, hvd.Min, hvd.Max, hvd.Product, hvd.Adasum
    for options, reason in [
        *(({"op": op}, "only an average") for op in operators),
        *(({"algorithm": each}, "never averages") for each in local),
        ({"algorithm": hvd.PowerSGD()}, "once per step"),
        ({"step_in_backward": True}, "frees the gradients"),
        ({"named_parameters": []}, "Remove named_parameters"),
    ]:
        with pytest.raises(hvd.UsageError, match=reason):
            hvd.wrap_optimizer(sgd(model), model, **options)
    with pytest.raises(hvd.UsageError, match="Pass the model itself"):
        hvd.wrap_optimizer(sgd(model), model.named_parameters())
    with pytest.raises(hvd.UsageError, match="only an average"):
        hvd.wrap_optimizer(sgd(model), model).op = hvd.Sum


def test_misspelled_option_names_the_call_and_the_option(hvd):
    with pytest.raises(TypeError, match=r"^wrap_optimizer\(\) .* Did you mean 'overlap'"):
        Run(hvd, {"overlaps": True}).optimizer()


@SEVERAL
def test_divergence_warning_names_the_call(hvd):
    run = Run(hvd, {})
    optimizer = run.optimizer()
    run.model[0].bias.data += hvd.rank()
    with pytest.warns(DivergenceWarning, match="^wrap_optimizer: the ranks train different"):
        run.train(optimizer)


@SEVERAL
def test_different_optimizers_get_no_advice_that_the_call_rejects(hvd):
    run = Run(hvd, {"overlap": False})
    optimizer = run.optimizer(run.model[hvd.rank() % 2])
    with pytest.raises(hvd.MismatchError, match="optimizers differ") as error:
        optimizer.step()
    assert "named_parameters" not in str(error.value)


@SEVERAL
def test_step_that_one_rank_skips_names_the_gradient_norm(hvd):
    run = Run(hvd, {})
    optimizer = run.optimizer()
    run.loss(0).backward()
    with pytest.raises(hvd.UsageError, match=r"NaN loss.* decide by the gradient norm"):
        run.train(optimizer) if hvd.rank() == 1 else optimizer.step()


@pytest.mark.cpu_only("reading GPU gradients would make the host wait")
def test_step_averages_a_write_that_no_version_counter_shows(hvd):
    def loop(run):
        optimizer = run.optimizer()
        run.loss(0).backward()
        run.model[1].weight.grad.data[2, 1] += run.loss(1).item()
        optimizer.step()

    compare(hvd, loop)


@SEVERAL
def test_different_models_raise(hvd):
    model = make_model(seed=hvd.rank())[: 3 if hvd.rank() == 0 else 2]
    with pytest.raises(hvd.MismatchError, match=r"rank 0 has '2\.bias', which rank 1 lacks"):
        hvd.wrap_optimizer(sgd(model), model)


def test_step_raises_if_the_result_of_the_call_was_discarded(hvd):
    model = make_model(seed=hvd.rank())
    optimizer = sgd(model)
    hvd.wrap_optimizer(optimizer, model)
    model(batch(hvd.rank())).sum().backward()
    with pytest.raises(hvd.UsageError, match="discarded the result of wrap_optimizer"):
        optimizer.step()
    hvd.wrap_optimizer(optimizer, model).step()
