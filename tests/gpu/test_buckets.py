"""DistributedOptimizer reduces each bucket of GPU gradients as one operation."""

from __future__ import annotations

import pytest
import torch
from hora.errors import MismatchError, UsageError
from support.jobs.waiting import wait_until
from torch import nn

WIDTH = 64
LAYER_MIB = 4 * WIDTH * WIDTH / 2**20


def layers(count: int) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(count))).cuda()


def wrap(hvd, model, parameters=None, layers_per_bucket=2, **options):
    return hvd.DistributedOptimizer(
        torch.optim.SGD(parameters or model.parameters(), lr=0.0),
        model.named_parameters(),
        check_replicas=False,
        bucket_cap_mb=layers_per_bucket * LAYER_MIB,
        **options,
    )


def backward_of_rank(hvd, parameters) -> None:
    sum((parameter * hvd.rank()).sum() for parameter in parameters).backward()


def assert_averaged(hvd, parameters) -> None:
    for parameter in parameters:
        torch.testing.assert_close(parameter.grad, torch.full_like(parameter, (hvd.size() - 1) / 2))


def calls_of(simulator, function) -> int:
    before = simulator.count_work()
    function()
    return (simulator.count_work() - before)["nccl_calls"]


def train_step(hvd, optimizer, used) -> None:
    used = list(used)
    optimizer.zero_grad()
    backward_of_rank(hvd, used)
    optimizer.step()
    assert_averaged(hvd, used)


def layers_per_call(hvd, simulator, optimizer, used) -> tuple[list[float], list[float]]:
    """Takes a step. Returns the sorted sizes of the calls of backward(), and of those of step()."""
    used = list(used)
    first = len(simulator.allreduce_counts())
    optimizer.zero_grad()
    backward_of_rank(hvd, used)
    wait_until(lambda: not hvd.debug_state()["pending"], "the buckets of the backward pass")
    middle = len(simulator.allreduce_counts())
    optimizer.step()
    assert_averaged(hvd, used)
    sizes = [count / WIDTH**2 for count in simulator.allreduce_counts()]
    return sorted(sizes[first:middle]), sorted(sizes[middle:])


@pytest.mark.ranks(2)
def test_first_step_of_each_group_of_ranks_agrees_before_it_sends(hvd, simulator):
    model = layers(5)
    optimizer = wrap(hvd, model, layers_per_bucket=2 if hvd.rank() else 1)  # the largest applies
    for _ in range(2):
        assert layers_per_call(hvd, simulator, optimizer, model.parameters()) == ([], [1, 2, 2])
        hvd.join()  # no rank has missed the agreement, so the buckets stay
        assert layers_per_call(hvd, simulator, optimizer, model.parameters()) == ([1, 2, 2], [])
        hvd.shutdown()
        hvd.init()


@pytest.mark.ranks(2)
def test_only_trainable_parameters_count(hvd, simulator):
    model = layers(8)
    optimizer = wrap(hvd, model)
    for trained in model[::2], model, model[1:7], model[1::2]:
        model.requires_grad_(False)
        parameters = list(trained.requires_grad_().parameters())
        train_step(hvd, optimizer, parameters)
        expected = [2] * (len(trained) // 2)
        assert layers_per_call(hvd, simulator, optimizer, parameters) == (expected, [])
        assert all((each.grad is not None) == each.requires_grad for each in model.parameters())


@pytest.mark.ranks(2)
def test_unused_parameters_delay_no_other_gradient(hvd, simulator):
    model = layers(6)
    parameters = list(model.parameters())
    optimizer = wrap(hvd, model)
    optimizer.step()  # shows no order
    train_step(hvd, optimizer, parameters[::2])
    assert layers_per_call(hvd, simulator, optimizer, parameters[::2]) == ([1, 2], [1, 2])
    train_step(hvd, optimizer, parameters)
    assert layers_per_call(hvd, simulator, optimizer, parameters) == ([2, 2, 2], [])


@pytest.mark.ranks(2)
def test_parameters_that_only_some_ranks_use_delay_no_other_gradient(hvd, simulator):
    model = layers(4)
    parameters = list(model.parameters())
    optimizer = wrap(hvd, model)
    train_step(hvd, optimizer, parameters if hvd.rank() else parameters[::2])
    assert layers_per_call(hvd, simulator, optimizer, parameters[::2]) == ([2], [2])


@pytest.mark.ranks(2)
def test_bucket_has_one_dtype(hvd, simulator):
    model = layers(8)
    optimizer = wrap(hvd, model)
    train_step(hvd, optimizer, model.parameters())
    model[::2].bfloat16()
    train_step(hvd, optimizer, model.parameters())
    assert layers_per_call(hvd, simulator, optimizer, model.parameters()) == ([2, 2, 4], [])


@pytest.mark.ranks(2)
@pytest.mark.parametrize("has_weight", [False, True])
def test_gradient_that_reaches_the_cap_needs_no_fusion_buffer(hvd, simulator, has_weight):
    def bytes_outside_pytorch() -> int:
        free, total = torch.cuda.mem_get_info()
        return total - free - torch.cuda.memory_reserved()

    hvd.shutdown()  # frees the fusion buffer
    hvd.init()
    model = layers(2).insert(1, nn.Embedding(16 * WIDTH, WIDTH, device="cuda"))
    optimizer = wrap(hvd, model, layers_per_bucket=16)
    if has_weight:
        optimizer.set_weight(2)
    before = bytes_outside_pytorch()
    train_step(hvd, optimizer, model.parameters())
    assert layers_per_call(hvd, simulator, optimizer, model.parameters()) == ([2, 16], [])
    assert bytes_outside_pytorch() - before < model[1].weight.nbytes


@pytest.mark.ranks(2)
@pytest.mark.parametrize("case", ["moved", "lazy"])
def test_parameters_that_reach_the_gpu_later_get_buckets(hvd, simulator, case):
    lazy = (nn.LazyLinear(WIDTH, bias=False, device="cuda") for _ in range(4))
    model = nn.Sequential(*lazy) if case == "lazy" else layers(4).cpu()
    optimizer = wrap(hvd, model)
    model.cuda()(torch.ones(WIDTH, device="cuda"))
    train_step(hvd, optimizer, model.parameters())
    assert layers_per_call(hvd, simulator, optimizer, model.parameters()) == ([2, 2], [])
    for device, expected in ("cpu", [2]), ("cuda", [2, 2]):
        model[::2].to(device)
        train_step(hvd, optimizer, model.parameters())
        assert layers_per_call(hvd, simulator, optimizer, model.parameters()) == (expected, [])


@pytest.mark.parametrize("earlier_steps", [0, 1])
def test_member_may_be_replaced_between_backward_and_step(hvd, earlier_steps):
    model = layers(4)
    parameters = list(model.parameters())
    inner = torch.optim.SGD(parameters, lr=0.0)
    held = inner.param_groups[0]["params"]
    optimizer = hvd.DistributedOptimizer(inner, bucket_cap_mb=2 * LAYER_MIB)
    for _ in range(earlier_steps):
        train_step(hvd, optimizer, parameters)
    optimizer.zero_grad()
    backward_of_rank(hvd, parameters if hvd.rank() else parameters[2:])
    held[0] = parameters[0] = nn.Parameter(torch.ones(3, device="cuda"))
    held[0].grad = torch.full_like(held[0], hvd.rank())
    optimizer.step()
    assert_averaged(hvd, parameters)
    train_step(hvd, optimizer, parameters)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("first_trained", [1, 2])
def test_ranks_that_train_different_parameters_get_an_error(hvd, first_trained):
    model = layers(2)
    optimizer = wrap(hvd, model)
    model[first_trained:].requires_grad_(False)
    train_step(hvd, optimizer, model[:first_trained].parameters())
    own = model.requires_grad_(False)[hvd.rank() % 2].requires_grad_()
    with pytest.raises(MismatchError, match=r"rank 0 trains '0\.weight', .* missing on rank 1"):
        train_step(hvd, optimizer, own.parameters())
    train_step(hvd, optimizer, model.requires_grad_().parameters())


@pytest.mark.ranks(2)
@pytest.mark.parametrize("others", [[[0, 3], [2, 1]], [[0, 1]], []], ids=str)
def test_ranks_with_different_groups_get_an_error(hvd, restart, others):
    model = layers(4)
    indices = others if hvd.rank() else [[0, 1], [2, 3]]
    optimizer = wrap(hvd, model, groups=[[model[i].weight for i in each] for each in indices])
    with pytest.raises(MismatchError, match=r"different groups: .*0 has .*2\.weight, 3\.weight"):
        train_step(hvd, optimizer, model.parameters())
    hvd.barrier()


@pytest.mark.ranks(2)
def test_ranks_that_freeze_different_members_of_a_group_get_an_error(hvd):
    model = layers(2)
    optimizer = wrap(hvd, model, groups=1)
    train_step(hvd, optimizer, model.parameters())
    own = model.requires_grad_(False)[hvd.rank() % 2].requires_grad_()
    with pytest.raises(MismatchError, match="frozen different members of this group"):
        train_step(hvd, optimizer, own.parameters())


@pytest.mark.ranks(2)
def test_added_parameters_with_different_shapes_get_an_error(hvd):
    model = layers(2)
    optimizer = wrap(hvd, model)
    train_step(hvd, optimizer, model.parameters())
    added = nn.Parameter(torch.ones(1 + hvd.rank(), device="cuda"))
    optimizer.add_param_group({"params": [added]})
    with pytest.raises(MismatchError, match=r"group1\.param0.*shape"):
        train_step(hvd, optimizer, [*model.parameters(), added])


@pytest.mark.ranks(3)  # the order of two operands does not matter
def test_first_step_has_the_bits_of_later_steps_with_and_without_overlap(hvd):
    results = []
    for overlap in True, False:
        model = layers(5)
        optimizer = wrap(hvd, model, overlap=overlap)
        torch.manual_seed(hvd.rank())
        inputs = torch.randn(WIDTH).cuda()
        for _ in range(2):
            optimizer.zero_grad()
            nn.Sequential(*(model[index] for index in (3, 0, 4, 1, 2)))(inputs).sum().backward()
            optimizer.step()
            results.append(torch.stack([each.grad for each in model.parameters()]))
    assert all(torch.equal(each, results[0]) for each in results)


def test_first_step_follows_the_stream_of_the_backward_pass(hvd):
    model = layers(2)
    optimizer = wrap(hvd, model)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda._sleep(5_000_000)
        backward_of_rank(hvd, model.parameters())
    optimizer.step()
    assert_averaged(hvd, model.parameters())


@pytest.mark.ranks(2)
@pytest.mark.parametrize("overlap", [True, False])
def test_buckets_are_not_merged_if_a_rank_is_late(hvd, simulator, overlap):
    model = layers(12)
    optimizer = wrap(hvd, model, overlap=overlap)

    def step() -> None:
        optimizer.zero_grad()
        if hvd.rank() == 0:  # the others have submitted all buckets before this rank starts
            hvd.barrier()
        backward_of_rank(hvd, model.parameters())
        if hvd.rank() != 0:
            hvd.barrier()
        optimizer.step()

    step()
    assert calls_of(simulator, step) == 6
    assert_averaged(hvd, model.parameters())


def test_ranks_may_order_and_use_the_parameters_differently(hvd):
    model = layers(5)
    parameters = list(model.parameters())
    optimizer = wrap(hvd, model, parameters[::-1] if hvd.rank() % 2 else parameters)
    for used_by_rank_0 in (parameters, parameters[:3], parameters[4:]):
        optimizer.zero_grad()
        backward_of_rank(hvd, parameters if hvd.rank() else used_by_rank_0)
        optimizer.step()
        assert_averaged(hvd, parameters)


@pytest.mark.parametrize("earlier_steps", [0, 1])
@pytest.mark.parametrize("is_trainable_later", [True, False])
def test_member_may_be_frozen_or_unfrozen_between_backward_and_step(
    hvd, is_trainable_later, earlier_steps
):
    model = layers(2)
    changed, other = model.parameters()
    optimizer = wrap(hvd, model)
    for _ in range(earlier_steps):
        train_step(hvd, optimizer, model.parameters())
    optimizer.zero_grad()
    changed.requires_grad_(not is_trainable_later)
    if hvd.rank() != 0:  # rank 0 has no data, and contributes zeros
        backward_of_rank(hvd, model.parameters())
    changed.requires_grad_(is_trainable_later)
    optimizer.step()
    assert_averaged(hvd, [other])
    if is_trainable_later:
        assert not changed.grad.any()
    elif hvd.size() > 1:
        assert_averaged(hvd, [changed])


@pytest.mark.ranks(2)
def test_added_parameters_get_buckets_also_on_a_rank_that_has_joined(hvd, simulator):
    model = layers(4)
    parameters = list(model.parameters())
    optimizer = wrap(hvd, model, parameters[:1], layers_per_bucket=4)

    def step() -> None:
        optimizer.zero_grad()
        backward_of_rank(hvd, parameters)
        optimizer.step()

    step()
    optimizer.add_param_group({"params": parameters[1:]})
    if hvd.rank() != 0:
        step()
    hvd.join()
    step()
    assert calls_of(simulator, step) == 1
    assert_averaged(hvd, parameters)


def test_bucket_follows_the_streams_of_all_its_gradients(hvd):
    model = layers(2)
    optimizer = wrap(hvd, model)
    train_step(hvd, optimizer, model.parameters())
    optimizer.zero_grad()

    class Lagging(torch.autograd.Function):
        @staticmethod
        def forward(_context, weight):
            return weight.clone()

        @staticmethod
        def backward(_context, gradient):
            torch.cuda._sleep(5_000_000)
            return gradient.clone()

    streams = [torch.cuda.Stream() for _ in model]
    losses = []
    for layer, stream in zip(model, streams, strict=True):
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            losses.append((Lagging.apply(layer.weight) * hvd.rank()).sum())
    for stream in streams:
        torch.cuda.current_stream().wait_stream(stream)
    sum(losses).backward()
    optimizer.step()
    assert_averaged(hvd, model.parameters())


@pytest.mark.ranks(2)
@pytest.mark.depends_on_backend
def test_step_follows_a_bucket_that_ends_after_it_has_released_others(hvd):
    """The engine recycles CUDA events, so the last bucket can get the event of an earlier one.

    Between hosts with TLS, buckets of this size are slow enough for that in many of the steps.
    """
    model = nn.ParameterList(torch.ones(1 << 19, device="cuda") for _ in range(3))
    optimizer = wrap(hvd, model, layers_per_bucket=1)
    for _ in range(24):
        optimizer.zero_grad()
        backward_of_rank(hvd, model.parameters())
        optimizer.step()
    assert_averaged(hvd, model.parameters())


@pytest.mark.ranks(2)
def test_buckets_start_during_a_backward_pass_through_sync_batch_norm(hvd, simulator):
    """The calls of PyTorch's own SyncBatchNorm would delay the buckets until the GPU is idle."""
    model = nn.Sequential(*layers(3), hvd.SyncBatchNorm(WIDTH).cuda())
    optimizer = wrap(hvd, model, layers_per_bucket=1)
    batch = torch.ones(4, WIDTH, device="cuda")
    for _ in range(2):
        model(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    loss = model(batch).sum()

    def rest_of_step() -> None:
        loss.backward()
        optimizer.step()

    with simulator.held(torch.cuda.current_stream()):
        assert calls_of(simulator, rest_of_step) == 4 + 1  # the buckets, and the statistics
        hvd.barrier()


@pytest.mark.parametrize("cap", [0, -1, float("nan"), "25", None])
def test_invalid_bucket_size_is_rejected(hvd, cap):
    with pytest.raises(UsageError, match=r"bucket_cap_mb=.* must be a positive number of MiB"):
        hvd.DistributedOptimizer(torch.optim.SGD(layers(1).parameters(), 0.1), bucket_cap_mb=cap)
