"""``data_parallel`` on GPUs gives the results of one process, and never makes the host wait."""

from __future__ import annotations

import copy
from collections import Counter

import pytest
import torch
from support.operations.gpu_operators import GpuOperators
from support.training import divided_programs
from torch import nn
from torch.utils.checkpoint import checkpoint

pytestmark = pytest.mark.ranks(2)


@pytest.fixture
def global_seed():
    """Is equal on all ranks, which run the same script on the same batches."""
    return 0


def count_waits(simulator, function, *arguments):
    before = simulator.count_work()
    function(*arguments)
    return (simulator.count_work() - before)["host_waits"]


def next_call(hvd):
    torch.cuda.synchronize()
    hvd.data_parallel(torch.neg)(torch.ones(4))


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.filterwarnings("ignore:data_parallel. every row")
def test_random_programs_equal_one_process(hvd):
    for seed in range(16):
        divided_programs.check_seed(seed, "cuda")
    for seed in range(6):
        divided_programs.check_padded_seed(seed, "cuda")
        divided_programs.check_seed_with_masks(seed, "cuda")
    next_call(hvd)


@pytest.mark.parametrize(("options", "reads"), [({}, 0), ({"mask": "mask", "pieces": 1}, 1)])
def test_step_waits_only_for_a_mask(hvd, simulator, options, reads):
    model = nn.Linear(1, 4).cuda()
    model.register_buffer("scale", torch.ones(4, device="cuda"))
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model, check_replicas=False)

    @hvd.data_parallel(shares="auto", **options)
    def call(mask, inputs):
        rows = nn.functional.dropout(model(inputs))
        loss = hvd.batch_mean(rows.mean(), mask.sum())
        return rows, loss * 2, hvd.Samples({"row": each} for each in rows)

    def step(mask, inputs):
        rows, loss, samples = call(mask, inputs)
        (rows.sum() + loss + samples[0]["row"].sum()).backward()
        optimizer.step()

    mask = (torch.arange(9) < torch.tensor([2, 9, 4, 1, 7])[:, None]).cuda()
    inputs = torch.ones(5, 1, device="cuda", requires_grad=True)
    assert [count_waits(simulator, step, mask, inputs) for _ in range(5)][2:] == [reads] * 3
    next_call(hvd)


def test_several_masks_and_their_labels_need_one_wait(hvd, simulator):
    mask = (torch.arange(9) < torch.tensor([2, 9, 4, 1, 7])[:, None]).cuda()
    labels = torch.where(mask.flip(0), 1, -100)
    call = hvd.data_parallel(
        lambda mask, ids, labels: ids.sum(1) + labels.clamp(min=0).sum(1),
        mask=["mask", lambda mask, ids, labels: labels != -100],
        padded=[["ids"], ["labels"]],
    )
    waits = [count_waits(simulator, call, mask, mask.long(), labels) for _ in range(5)]
    assert waits[2:] == [1] * 3
    next_call(hvd)


@pytest.mark.ranks(1)
def test_reading_a_small_mask_launches_no_kernel_and_one_rank_reads_none(hvd, simulator):
    def work(**options):
        call = hvd.data_parallel(lambda mask, ids: ids.sum(1), **options)
        call(mask, ids)
        call(mask, ids)
        with GpuOperators() as operators:
            waits = count_waits(simulator, call, mask, ids)
        return Counter(each.overload for each in operators.kernels), waits

    ids = torch.ones(8, 16, dtype=torch.int64, device="cuda")
    mask = ids != 0
    kernels, waits = work(mask="mask", padded=["ids"])
    assert waits == (hvd.size() > 1)
    if hvd.size() > 1:
        assert kernels == work()[0]
    next_call(hvd)


def test_large_mask_and_labels_are_checked_like_small_ones(hvd):
    lengths = torch.tensor([2, 9000, 4000, 1, 7, 30, 300, 50])
    mask = (torch.arange(10_000) < lengths[:, None]).long().cuda()
    call = hvd.data_parallel(lambda mask, labels: mask.sum(1), mask="mask", padded=["labels"])
    assert torch.equal(call(mask, mask * 101 - 100).cpu(), lengths)
    with pytest.raises(hvd.UsageError, match="data_parallel: labels has both -100 and other"):
        call(mask, mask.flip(0) * 101 - 100)


def test_cut_labels_raise_at_once_or_without_a_mask_on_the_gpu_in_the_next_call(hvd):
    mask = torch.arange(9) < torch.tensor([2, 8, 4, 1])[:, None]
    labels = torch.where(mask.flip(0), 1, -100).cuda()
    call = hvd.data_parallel(lambda mask, labels: labels.amax(1), mask="mask", padded=["labels"])
    with pytest.raises(hvd.UsageError, match="data_parallel: labels has both -100 and other"):
        call(mask.cuda(), labels)
    call(mask, labels)
    with pytest.raises(hvd.UsageError, match="in an earlier call, labels has both -100 and other"):
        next_call(hvd)
    next_call(hvd)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_training_skips_a_batch_whose_backward_pass_fails_on_one_rank(hvd, is_wrapped):
    def run_out_of_memory(_):
        raise torch.OutOfMemoryError("out of memory")

    def forward(rows, fails):
        hidden = model[0](rows)
        if fails and hvd.rank() == 1:
            hidden.register_hook(run_out_of_memory)
        return model[1](hidden)

    single = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 2))
    model, inputs = copy.deepcopy(single).cuda(), torch.randn(5, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.wrap_optimizer(optimizer, model) if is_wrapped else optimizer
    with pytest.raises(torch.OutOfMemoryError):
        hvd.data_parallel(forward)(inputs.cuda(), True).sum().backward()
    hvd.data_parallel(forward)(inputs.cuda(), False).sum().backward()
    single(inputs).sum().backward()
    for actual, expected in zip(model.parameters(), single.parameters(), strict=True):
        torch.testing.assert_close(actual.grad.cpu(), expected.grad)
    optimizer.step()
    next_call(hvd)


def test_mask_gives_each_rank_one_piece_by_default(hvd):
    shapes = []
    mask = (torch.arange(400) < torch.tensor([400, 9, 200, 30, 12, 60, 20, 14])[:, None]).cuda()
    for pieces in None, 4:
        shapes.clear()
        hvd.data_parallel(lambda mask: shapes.append(mask.shape), mask="mask", pieces=pieces)(mask)
        assert (max(hvd.allgather_object(len(shapes))) == 1) == (pieces is None)


@pytest.mark.ranks(1)
def test_mask_gives_batches_of_one_shape_few_shapes_in_one_piece(hvd):
    @hvd.data_parallel(mask="mask")
    def call(mask):
        shapes.append(tuple(mask.shape))
        return mask.sum(1)

    shapes, rows = [], 16 * hvd.size()
    generator = torch.Generator().manual_seed(0)
    batches = torch.empty(40, rows).log_normal_(4, 0.7, generator=generator).clamp(1, 250).long()
    for lengths in batches:
        assert torch.equal(call((torch.arange(250) < lengths[:, None]).cuda()).cpu(), lengths)
    assert len(shapes) == len(batches)
    if hvd.size() == 1:
        assert set(shapes) == {(rows, 250)}
    else:
        assert len(set(shapes)) <= 10
        assert sum(size * width for size, width in shapes) < 0.7 * len(batches) * 16 * 250


@pytest.mark.parametrize("shares", [None, "unequal"])
def test_mask_with_little_padding_keeps_the_shapes_of_a_call_without_it(hvd, shares):
    shares, shapes = shares and [7] + [6] * (hvd.size() - 1), []
    mask = (torch.arange(250) < 250 - torch.arange(13 * hvd.size())[:, None] % 20).cuda()
    mask[-1, 9:] = False
    for options in {}, {"mask": "mask"}:
        hvd.data_parallel(lambda mask: shapes.append(mask.shape), shares=shares, **options)(mask)
    assert shapes[1:] == shapes[:1]


def test_single_number_that_differs_raises_in_the_call_after_its_use(hvd):
    call = hvd.data_parallel(lambda x: (x.mean(), hvd.batch_sum(x.sum()) / 2))
    local, whole = call(torch.arange(8.0, device="cuda"))
    assert type(whole + 1) is torch.Tensor and whole.item() == 14
    next_call(hvd)
    if hvd.rank() == 1:
        local.item()
    with pytest.raises(hvd.UsageError, match=r"(?s)earlier call, result\[0\].*@hvd\.data_parallel"):
        next_call(hvd)


@pytest.mark.parametrize("waiting", ["end", "batch_mean", "SyncBatchNorm"])
def test_error_on_one_rank_raises_on_all_ranks(hvd, waiting):
    layers = {
        "end": torch.sin,
        "batch_mean": lambda x: x - hvd.batch_mean(x.mean(0), len(x)),
        "SyncBatchNorm": hvd.SyncBatchNorm(2).cuda(),
    }

    @hvd.data_parallel
    def call(inputs, fails):
        if fails and hvd.rank() == 1:
            raise torch.cuda.OutOfMemoryError("planned")
        return layers[waiting](inputs)

    inputs = torch.randn(8, 2).cuda()
    with pytest.raises(torch.cuda.OutOfMemoryError, match="planned"):
        call(inputs, fails=True)
    assert call(inputs, fails=False).shape == (8, 2)


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_each_rank_and_call_has_its_own_dropout_also_in_a_checkpoint(hvd, is_reentrant):
    torch.manual_seed(0)
    dropout, masks = hvd.data_parallel(nn.Dropout()), []
    for _ in range(2):
        inputs = torch.ones(hvd.size(), 64, device="cuda", requires_grad=True)
        outputs = checkpoint(dropout, inputs, use_reentrant=is_reentrant)
        outputs.sum().backward()
        torch.testing.assert_close(inputs.grad, outputs)
        masks += map(tuple, outputs.tolist())
    assert len(set(masks)) == len(masks)
    assert len(set(hvd.allgather_object(torch.rand((), device="cuda").item()))) == 1


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_total_in_a_checkpoint_inside_the_call_raises(hvd, is_reentrant):
    def layer(rows):
        return (rows - hvd.batch_mean(rows.mean(), len(rows))).sin()

    call = hvd.data_parallel(lambda x: checkpoint(layer, x, use_reentrant=is_reentrant))
    loss = call(torch.randn(8).cuda().requires_grad_()).sum()
    with pytest.raises(hvd.UsageError, match="outside the checkpointed function"):
        loss.backward()
