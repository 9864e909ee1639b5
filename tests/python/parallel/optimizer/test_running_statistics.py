"""The step of wrap_optimizer averages the running statistics of normalization layers."""

from __future__ import annotations

import copy
import pickle
import sys
import weakref

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.testing import assert_close

pytestmark = [
    pytest.mark.torch_api,
    pytest.mark.ranks(2),
    pytest.mark.filterwarnings("error::RuntimeWarning", "error::hora.errors.DivergenceWarning"),
]
EXACT = {"rtol": 0, "atol": 0}


def make_model(norm=None):
    return nn.Sequential(nn.Conv1d(3, 3, 1), norm or nn.BatchNorm1d(3), nn.Conv1d(3, 3, 1))


def wrap(hvd, model, part=None, **options):
    optimizer = torch.optim.SGD((part or model).parameters(), lr=0.1)
    return hvd.wrap_optimizer(optimizer, model, **options)


def loss_of(model, rank, step=0):
    inputs = (torch.arange(24.0).view(2, 3, 4) * (1 + rank) + step).sin() + rank
    return model(inputs.to(next(model.parameters()).dtype)).square().mean()


def buffers_of(model):
    return {name: buffer.detach().cpu().clone() for name, buffer in model.named_buffers()}


def mean_of(buffers, weights):
    """Returns the weighted mean of several ranks' buffers, and the maximum of their counters."""
    pairs = [(each, weight) for each, weight in zip(buffers, weights, strict=True) if weight]
    return {
        name: (sum(each[name].double() * w for each, w in pairs) / sum(weights)).to(first.dtype)
        if first.is_floating_point()
        else max(each[name] for each, _ in pairs)
        for name, first in buffers[0].items()
    }


def check_call(hvd, model, call):
    """Asserts that the call replaces different buffers with their mean, bitwise on all ranks."""
    before = hvd.allgather_object(buffers_of(model))
    assert any(not torch.equal(before[0][name], before[1][name]) for name in before[0])
    call()
    assert_close(buffers_of(model), mean_of(before, [1] * hvd.size()))
    assert_close(buffers_of(model), hvd.broadcast_object(buffers_of(model)), **EXACT)


def check_training(hvd, model, optimizer):
    for step in range(2):
        optimizer.zero_grad()
        loss_of(model, hvd.rank(), step).backward()
        check_call(hvd, model, optimizer.step)


LAYERS = {
    "BatchNorm": lambda: nn.BatchNorm1d(3),
    "cumulative average": lambda: nn.BatchNorm1d(3, momentum=None, affine=False),
    "InstanceNorm": lambda: nn.InstanceNorm1d(3, track_running_stats=True),
    "lazy": nn.LazyBatchNorm1d,
    "partly untracked": lambda: nn.Sequential(nn.InstanceNorm1d(3), nn.BatchNorm1d(3)),
}


@pytest.mark.parametrize("kind", LAYERS)
def test_step_averages_the_statistics(hvd, kind):
    model = make_model(LAYERS[kind]())
    check_training(hvd, model, wrap(hvd, model))


@pytest.mark.depends_on_size
def test_weighted_running_mean_is_that_of_one_process(hvd):
    model = nn.BatchNorm1d(3, momentum=None)
    expected = copy.deepcopy(model)
    optimizer = wrap(hvd, model)
    sizes = [2 + 3 * rank for rank in range(hvd.size())]
    optimizer.set_weight(sizes[hvd.rank()])
    for inputs in torch.arange(9.0 * sum(sizes)).sin().view(3, -1, 3):
        model(inputs.split(sizes)[hvd.rank()]).square().mean().backward()
        optimizer.step()
        expected(inputs)
    assert_close(model.running_mean, expected.running_mean)
    assert model.num_batches_tracked == 3


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.float16], ids=str)
def test_buffers_that_a_conversion_has_replaced_are_averaged(hvd, dtype):
    model = make_model()
    optimizer = wrap(hvd, model)
    check_training(hvd, model, optimizer)
    check_training(hvd, model.to(dtype), optimizer)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("weight", [None, 0.3], ids=["unweighted", "weighted"])
def test_equal_statistics_keep_their_bits(hvd, weight):
    """An average in the dtype of the buffers would round them, with weights or on three ranks."""
    ranks = hvd.add_process_set([0, 1, 2]) if hvd.size() > 3 else hvd.global_process_set
    dtypes = torch.float16, torch.bfloat16, torch.float32, torch.float64
    frozen = nn.ModuleList(nn.BatchNorm1d(500, affine=False, dtype=dtype) for dtype in dtypes)
    model = nn.ModuleList([make_model(hvd.SyncBatchNorm(3, process_set=ranks)), frozen])
    for layer in frozen:
        layer.running_mean.normal_()[:2] = torch.tensor([-0.0, 1e-42])
        layer.running_var.uniform_(0, 6e4)[0] = torch.inf
        layer.num_batches_tracked.fill_(2**30 + 1)
    optimizer = wrap(hvd, model, process_set=ranks)
    for step in range(3 if ranks.included() else 0):
        if weight is not None:
            optimizer.set_weight(weight * (hvd.rank() + step))
        loss_of(model[0], hvd.rank(), step).backward()
        before = buffers_of(model)
        optimizer.step()
        for name, buffer in buffers_of(model).items():
            assert torch.equal(*(x.view(-1).view(torch.uint8) for x in (buffer, before[name]))), (
                name
            )
    if ranks is not hvd.global_process_set:
        hvd.remove_process_set(ranks)


def test_other_buffers_stay_per_rank(hvd):
    model = make_model()
    model.register_buffer("running_mean", torch.zeros(3))
    model[1].register_buffer("seen", torch.zeros(3))
    optimizer = wrap(hvd, model)
    others = [model.running_mean.fill_(hvd.rank()), model[1].seen.fill_(hvd.rank())]
    loss_of(model, hvd.rank()).backward()
    optimizer.step()
    assert torch.cat(others).tolist() == [hvd.rank()] * 6


@pytest.mark.parametrize("is_horovod", [False, True], ids=["option", "DistributedOptimizer"])
def test_statistics_can_stay_per_rank(hvd, is_horovod):
    model = make_model()
    optimizer = wrap(hvd, model, average_running_stats=False)
    if is_horovod:
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    loss_of(model, hvd.rank()).backward()
    before = buffers_of(model)
    optimizer.step()
    assert_close(buffers_of(model), before, **EXACT)


def test_layer_that_one_rank_uses_gets_one_count(hvd):
    model = make_model()
    optimizer = wrap(hvd, model)
    loss_of(model if hvd.rank() == 1 else model[0], hvd.rank()).backward()
    check_call(hvd, model, optimizer.step)
    assert model[1].num_batches_tracked == 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("has_pass", [False, True], ids=["no data", "repeated sample"])
def test_rank_with_the_weight_0_takes_the_statistics_of_the_others(hvd, has_pass, dtype):
    model = make_model().to(dtype)
    optimizer = wrap(hvd, model)
    weights = list(range(hvd.size()))
    optimizer.set_weight(hvd.rank())
    if hvd.rank() == 0:
        model[1].running_var.fill_(torch.nan)
    before = hvd.allgather_object(buffers_of(forwarded(model, hvd.rank())))
    if hvd.rank() or has_pass:
        loss_of(model, hvd.rank()).backward()
    optimizer.step()
    assert_close(buffers_of(model), mean_of(before, weights))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_rank_with_non_finite_statistics_takes_those_of_the_others(hvd, value, dtype):
    model = make_model().to(dtype)
    optimizer = wrap(hvd, model)
    weights = list(range(1, hvd.size() + 1))
    optimizer.set_weight(weights[hvd.rank()])
    loss_of(model, hvd.rank()).backward()
    if hvd.rank() == 0:
        model[1].running_mean[0] = value
    before = hvd.allgather_object(buffers_of(model))
    optimizer.step()
    assert_close(buffers_of(model), mean_of(before, [0, *weights[1:]]))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("is_frozen", [False, True])
def test_permanently_infinite_variance_does_not_stop_the_averaging(hvd, is_frozen, dtype):
    model = make_model(nn.Sequential(nn.BatchNorm1d(3), nn.BatchNorm1d(3))).to(dtype)
    model[1][0].train(not is_frozen).running_var[0] = torch.inf
    optimizer = wrap(hvd, model)
    loss_of(model, hvd.rank()).backward()
    optimizer.step()
    check_training(hvd, model, optimizer)
    if hvd.rank() == 0:
        model[1][1].running_var[0] = torch.nan
    loss_of(model, hvd.rank()).backward()
    optimizer.step()
    assert model[1][1].running_var.isfinite().all()


def test_overflow_in_the_forward_pass_of_one_rank_leaves_a_finite_model(hvd):
    model = nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = wrap(hvd, model)
    device = torch.get_default_device().type
    scaler = torch.amp.GradScaler(device, init_scale=256.0)
    for step in range(3):
        inputs = torch.randn(16, 8)
        if (step, hvd.rank()) == (1, 1):
            inputs[0, 0] = 1e6
        optimizer.zero_grad()
        with torch.autocast(device, torch.float16):
            loss = model(inputs).float().square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 128
    assert model.eval()(torch.randn(4, 8)).isfinite().all()


def forwarded(model, rank):
    loss_of(model := copy.deepcopy(model), rank)
    return model


def test_step_without_any_weight_keeps_the_statistics(hvd):
    model = make_model()
    optimizer = wrap(hvd, model)
    before = buffers_of(model)
    optimizer.set_weight(0)
    optimizer.step()
    assert_close(buffers_of(model), before, **EXACT)


def test_step_that_a_scaler_skips_averages_the_statistics(hvd):
    model = make_model()
    optimizer = wrap(hvd, model)
    scaler = torch.amp.GradScaler(torch.get_default_device().type)
    for factor in (torch.inf, 1):
        optimizer.zero_grad()
        scaler.scale(loss_of(model, hvd.rank()) * factor).backward()
        check_call(hvd, model, lambda: scaler.step(optimizer))
        scaler.update()
    assert scaler.get_scale() == 2**15


def test_step_with_a_closure_averages_the_statistics(hvd):
    model = make_model()
    optimizer = wrap(hvd, model)
    before = hvd.allgather_object(buffers_of(forwarded(model, hvd.rank())))
    optimizer.step(lambda: loss_of(model, hvd.rank()).backward())
    assert_close(buffers_of(model), mean_of(before, [1] * hvd.size()))


def test_second_step_of_sam_averages_the_statistics(hvd):
    class TwoSteps(torch.optim.SGD):
        def second_step(self):
            self.step()

    model = make_model()
    optimizer = hvd.wrap_optimizer(TwoSteps(model.parameters(), lr=0.1), model)
    loss_of(model, hvd.rank()).backward()
    check_call(hvd, model, lambda: optimizer.second_step())  # noqa: PLW0108


def test_each_of_several_optimizers_averages_and_keeps_a_graph_valid(hvd):
    """As in a GAN, a graph that has saved the statistics is still needed after a step."""
    model = make_model()
    first, last = wrap(hvd, model, model[:2]), wrap(hvd, model, model[2])
    later_loss = loss_of(model[:2], hvd.rank())
    loss_of(model[1:], hvd.rank()).backward()
    check_call(hvd, model, last.step)
    later_loss.backward()
    loss_of(model, hvd.rank(), step=1)
    check_call(hvd, model, first.step)


@pytest.mark.depends_on_size
def test_ranks_in_join_are_left_out(hvd):
    model = make_model().double()
    optimizer = wrap(hvd, model)
    check_training(hvd, model, optimizer)
    before = hvd.allgather_object(buffers_of(forwarded(model, hvd.rank())))
    if hvd.rank():
        loss_of(model, hvd.rank()).backward()
        optimizer.step()
    hvd.broadcast_parameters(model, hvd.join())
    assert_close(buffers_of(model), mean_of(before, [0] + [1] * (hvd.size() - 1)))
    check_training(hvd, model, optimizer)


@pytest.mark.parametrize("joins", [False, True], ids=["next step", "join"])
def test_step_that_has_raised_leaves_no_old_statistics(hvd, joins):
    model = make_model()
    optimizer = wrap(hvd, model)
    loss_of(model, hvd.rank()).backward()
    with pytest.raises(hvd.UsageError, match="more backward passes"):
        loss_of(model, 0).backward() if hvd.rank() == 0 else optimizer.step()
    if joins:
        hvd.join()
    check_training(hvd, model, optimizer)


def test_copy_of_the_optimizer_averages_the_copy_of_the_model(hvd):
    model = make_model()
    optimizer = wrap(hvd, model)
    for duplicate in (copy.deepcopy, lambda pair: pickle.loads(pickle.dumps(pair))):
        model, optimizer = duplicate((model, optimizer))
        check_training(hvd, model, optimizer)


def test_pickled_state_without_layers_still_trains(hvd):
    """Release 0.6 has written such states."""
    model = make_model()
    optimizer = wrap(hvd, model)
    model, state = copy.deepcopy((model, optimizer.__getstate__()))
    del state["normalization"]
    optimizer = type(optimizer).__new__(type(optimizer))
    optimizer.__setstate__(state)
    loss_of(model, hvd.rank()).backward()
    optimizer.step()
    assert_close(model[0].weight, hvd.broadcast(model[0].weight.detach(), 0))


def test_restored_state_continues_with_the_committed_statistics(hvd):
    model = make_model()
    optimizer = wrap(hvd, model)
    state = hvd.elastic.TorchState(model, optimizer)
    state.commit()
    check_training(hvd, model, optimizer)
    expected = buffers_of(model)
    state.restore()
    check_training(hvd, model, optimizer)
    assert_close(buffers_of(model), expected, **EXACT)


def test_layers_are_matched_by_name_and_found_with_new_parameters(hvd):
    names = ["a", "b"] if hvd.rank() else ["b", "a"]
    layers = nn.ModuleDict({name: nn.BatchNorm1d(3) for name in names})
    optimizer = wrap(hvd, layers)
    check_training(hvd, nn.Sequential(layers["a"], layers["b"]), optimizer)
    layers["c"] = nn.BatchNorm1d(3)
    optimizer.add_param_group({"params": layers["c"].parameters()})
    check_training(hvd, nn.Sequential(layers["c"], layers["a"], layers["b"]), optimizer)


@pytest.mark.cpu_only("tests how the layers are found")
@pytest.mark.filterwarnings("ignore:.*torch.jit", "ignore::torch.jit.TracerWarning")
@pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="PyTorch has removed torch.jit.trace")
def test_traced_model_has_its_statistics_averaged(hvd):
    model = torch.jit.trace(make_model(), torch.randn(2, 3, 4), check_trace=False)
    check_training(hvd, model, wrap(hvd, model))


def test_statistics_from_inference_mode_can_be_written(hvd):
    model = nn.ModuleList([make_model(), nn.BatchNorm1d(3, affine=False)])
    optimizer = wrap(hvd, model)
    with torch.inference_mode():
        model[1].running_mean = torch.full((3,), float(hvd.rank()))
    loss_of(model[0], hvd.rank()).backward()
    check_call(hvd, model, optimizer.step)


def test_model_that_holds_its_optimizer_is_freed_at_once(hvd):
    model = make_model()
    model.optimizer = wrap(hvd, model)
    reference = weakref.ref(model.optimizer)
    del model
    assert reference() is None


@pytest.mark.parametrize("case", ["trained", "before the first step", "the layer itself"])
def test_optimizer_keeps_no_module_or_buffer_alive(hvd, case):
    norm = nn.SyncBatchNorm(3) if case == "before the first step" else nn.BatchNorm1d(3)
    model = norm if case == "the layer itself" else make_model(norm)
    for module in model.modules():
        module.register_buffer("cache", torch.zeros(3))
    optimizer = wrap(hvd, model)
    if case != "before the first step":
        check_training(hvd, model, optimizer)
    references = [weakref.ref(each) for each in (*model.modules(), *model.buffers())]
    storages = [StorageWeakRef(each.cache.untyped_storage()) for each in model.modules()]
    del model, module, norm
    assert [each() for each in references] == [None] * len(references)
    assert all(each.expired() for each in storages)
    optimizer.step()


def test_parts_of_a_temporary_container_are_averaged_and_searched(hvd):
    first, second = make_model(), make_model()
    optimizer = wrap(hvd, nn.ModuleList([first, nn.ModuleList([second])]))
    check_training(hvd, nn.Sequential(first, second), optimizer)
    second.append(nn.BatchNorm1d(3))
    optimizer.add_param_group({"params": second[-1].parameters()})
    check_training(hvd, nn.Sequential(first, second), optimizer)


def test_layer_that_has_taken_over_the_buffers_of_a_freed_one_is_averaged(hvd):
    model = make_model()
    optimizer = wrap(hvd, model)
    model[1] = copy.copy(model[1])
    check_training(hvd, model, optimizer)


def test_ranks_may_free_a_layer_at_different_times(hvd):
    model = make_model(nn.Sequential(nn.BatchNorm1d(3), nn.BatchNorm1d(3)))
    optimizer = wrap(hvd, model)
    check_training(hvd, model, optimizer)
    _kept = model[1][0] if hvd.rank() == 0 else None
    model[1][0] = nn.Identity()
    check_training(hvd, model, optimizer)
    optimizer.add_param_group({"params": nn.Parameter(torch.ones(1))})  # repeats the search
    check_training(hvd, model, optimizer)


@pytest.mark.parametrize("keeps", ["the head", "a changed head", "the container"])
def test_new_head_is_found_whatever_rank_0_keeps_of_a_temporary_container(hvd, keeps):
    body, head = make_model(), make_model()
    container = nn.ModuleList([body, head])
    optimizer = wrap(hvd, container)
    check_training(hvd, nn.Sequential(body, head), optimizer)
    if keeps == "a changed head":
        head[1] = nn.Identity()
    _kept = None if hvd.rank() else container if keeps == "the container" else head
    del container, head
    body.append(nn.BatchNorm1d(3))
    optimizer.add_param_group({"params": body[-1].parameters()})
    check_training(hvd, body, optimizer)


def test_new_layer_is_found_in_a_part_without_new_parameters(hvd):
    body, head = make_model(), make_model()
    optimizer = wrap(hvd, nn.ModuleList([body, head]))
    body.append(nn.BatchNorm1d(3, affine=False))
    head.append(nn.BatchNorm1d(3))
    optimizer.add_param_group({"params": head[-1].parameters()})
    check_training(hvd, nn.Sequential(body, head), optimizer)


@pytest.mark.parametrize("is_option", [False, True], ids=["layers", "option"])
def test_ranks_with_different_statistics_raise(hvd, is_option):
    model = make_model(nn.Sequential(nn.BatchNorm1d(3), nn.BatchNorm1d(3)))
    optimizer = wrap(hvd, model, average_running_stats=not (is_option and hvd.rank() == 1))
    if hvd.rank() == 1:
        model[1][0].running_mean = model[1][0].running_var = None
    loss_of(model, hvd.rank()).backward()
    with pytest.raises(
        hvd.MismatchError, match=r"running statistics.*rank 1.*average_running_stats"
    ):
        optimizer.step()
    hvd.join()  # completes the exchange that only some ranks have started


@pytest.mark.once
def test_steady_step_runs_no_python_per_layer(hvd):
    def count_lines(layers):
        def trace(frame, _event, _argument):
            nonlocal lines
            lines += frame.f_code.co_filename.endswith("running_statistics.py")
            return trace

        model = make_model(nn.Sequential(*(nn.BatchNorm1d(3) for _ in range(layers))))
        optimizer = wrap(hvd, model)
        check_training(hvd, model, optimizer)
        loss_of(model, hvd.rank()).backward()
        lines, previous = 0, sys.gettrace()
        sys.settrace(trace)
        try:
            optimizer.step()
        finally:
            sys.settrace(previous)
        return lines

    assert count_lines(1) == count_lines(8) > 0


def test_statistics_are_averaged_if_a_layer_refers_to_its_parent(hvd):
    model = make_model()
    model[1].parent = model
    optimizer = wrap(hvd, model)
    loss_of(model, hvd.rank()).backward()
    local = hvd.allgather_object(buffers_of(model))
    optimizer.step()
    assert_close(buffers_of(model), mean_of(local, [1] * hvd.size()))
