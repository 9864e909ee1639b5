"""``data_parallel`` with ``mask`` and with ``shares="auto"``."""

from __future__ import annotations

import pytest
import torch
from hora.torch.divided.balancing import speeds
from support.operations.recorder import Recorder
from torch import nn
from torch.utils.checkpoint import checkpoint

pytestmark = [pytest.mark.cpu_only("tests/gpu has its own cases"), pytest.mark.torch_version]

LONG = [400, 12, 30, 200, 9, 25, 60, 14, 110, 20, 16, 40]


def mask_of(lengths, width=None):
    return (torch.arange(width or max(lengths)) < torch.tensor(lengths)[:, None]).long()


def shapes_of(hvd, mask, **options):
    """Returns the shapes of each rank's pieces."""
    shapes = []

    @hvd.data_parallel(mask="mask", padded=["ids"], **options)
    def call(ids, mask, labels):
        assert ids.shape == mask.shape and ids.is_contiguous() and labels.shape[1] == 7
        shapes.append(tuple(ids.shape))
        return mask.sum(1)

    assert torch.equal(call(mask, mask, torch.ones(len(mask), 7)), mask.sum(1))
    return hvd.allgather_object(shapes)


@pytest.mark.depends_on_size
def test_pieces_have_little_padding_and_short_rows_get_one_piece(hvd):
    by_rank = shapes_of(hvd, mask_of(LONG, 512))
    assert sum(rows * width for shapes in by_rank for rows, width in shapes) < 1.5 * sum(LONG)
    assert {len(each) for each in shapes_of(hvd, mask_of(LONG), pieces=1)} == {1}
    assert {len(each) for each in shapes_of(hvd, mask_of([8, 9, 7, 8] * 2))} == {1}


@pytest.mark.ranks(2)
def test_padding_on_the_left_stays_and_equal_rows_get_equal_parts(hvd):
    mask = mask_of([5, 9, 2] * hvd.size()).flip(1)
    with pytest.warns(UserWarning, match="removes no padding"):
        assert shapes_of(hvd, mask) == [[(3, 9)]] * hvd.size()


@pytest.mark.depends_on_size
@pytest.mark.parametrize("lengths", [LONG, [6] * 8])
def test_result_per_position_is_padded_again_only_if_it_is_named(hvd, lengths):
    mask = mask_of(lengths, 512)
    function = lambda mask: {"states": mask[..., None] * 2.0, "count": mask.sum(1)}  # noqa: E731
    result = hvd.data_parallel(function, mask="mask")(mask)
    assert result["count"].tolist() == lengths
    with pytest.raises(hvd.UsageError, match=r"padded_results=\['states'\]"):
        result["states"].sum()
    result = hvd.data_parallel(function, mask="mask", padded_results=["states"])(mask)
    torch.testing.assert_close(result, function(mask))


@pytest.mark.skipif(torch.__version__ < "2.8", reason="saved tensors do not show their hooks")
@pytest.mark.parametrize("is_checkpointed", [False, True])
def test_all_pieces_share_one_dense_gradient_of_an_embedding(hvd, is_checkpointed):
    def function(ids):
        return (embedding(ids).sin() * (ids > 0)[..., None]).sum(1)

    embedding = nn.Embedding(50, 2, padding_idx=3).double()
    ids = torch.randint(1, 50, (len(LONG), max(LONG))) * mask_of(LONG)
    expected = torch.autograd.grad(function(ids).square().sum(), embedding.weight)
    call = (
        (lambda ids: checkpoint(function, ids, use_reentrant=False))
        if is_checkpointed
        else function
    )
    loss = hvd.data_parallel(call, mask="ids", pieces=4)(ids).square().sum()
    for _ in range(2):
        with Recorder() as recorder:
            found = torch.autograd.grad(loss, embedding.weight, retain_graph=True)
        torch.testing.assert_close(found, expected)
        count = recorder.operators.count(torch.ops.aten.embedding_dense_backward.default)
        assert (max(hvd.allgather_object(count)) == 1) != is_checkpointed


def test_lengths_and_positions_in_other_dimensions(hvd):
    lengths = torch.tensor(LONG)
    frames = torch.rand(len(LONG), 3, 400) * mask_of(LONG)[:, None]
    options = {"padded": {"frames": 2}, "padded_results": True, "out_dims": 1}
    call = hvd.data_parallel(lambda frames, _: frames.sum(1).T, mask=lambda _, x: x, **options)
    torch.testing.assert_close(call(frames, lengths), frames.sum(1).T)


def test_call_that_omits_its_mask_is_divided_by_count(hvd):
    call = hvd.data_parallel(lambda ids, mask=None: ids * 2, mask="mask", padded=["ids"])
    assert call(torch.ones(4, 3)).unique() == 2 and call(torch.ones(4, 3), None).shape == (4, 3)


@pytest.mark.depends_on_size
def test_total_can_only_be_returned_unless_there_is_one_piece(hvd):
    def function(mask):
        return 2 * hvd.batch_sum(mask.sum())

    with pytest.raises(hvd.UsageError, match=r"batch_sum can only be returned.*pieces=1"):
        hvd.data_parallel(function, mask="mask")(mask_of([3] * 8))  # even for one piece
    assert hvd.data_parallel(function, mask="mask", pieces=1)(mask_of(LONG)) == 2 * sum(LONG)


@pytest.mark.parametrize("kind", ["module", "function"])
def test_batch_norm_in_training_mode_is_an_error(hvd, kind):
    class Model(nn.Sequential):
        def forward(self, mask):
            return self[0](mask.float().sum(1, keepdim=True))

    model = Model(nn.BatchNorm1d(1))
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    call = hvd.data_parallel(model if kind == "module" else model.forward, mask="mask")
    with pytest.raises(hvd.UsageError, match=r"BatchNorm layer '0' is in training mode"):
        call(mask_of(LONG))
    model(mask_of(LONG)).sum().backward()  # outside the call, the layer still works
    optimizer.step()
    model.eval()
    torch.testing.assert_close(call(mask_of(LONG)), model(mask_of(LONG)))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mask": "attention"}, "neither a parameter nor a key.*ids, mask"),
        ({"mask": "mask", "padded": ["ids"]}, r"padded names ids.* the 400 positions of mask"),
        ({"mask": lambda *_: torch.ones(3, 2), "padded": ["mask"]}, r"shape \[12, positions\]"),
        ({"mask": lambda *_: LONG, "padded": ["ids"]}, "lengths from 9 to 400.* have 5 positions"),
        ({"mask": "mask", "padded_results": True}, "does not have one value per position"),
    ],
)
def test_options_that_contradict_the_call_are_rejected(hvd, options, message):
    with pytest.raises(hvd.UsageError, match=message):
        hvd.data_parallel(lambda ids, mask: ids, **options)(torch.ones(12, 5), mask_of(LONG))


@pytest.mark.ranks(2)
@pytest.mark.depends_on_size
def test_auto_shares_follow_a_slow_rank_and_change_only_between_steps(hvd, monkeypatch):
    work = []

    class Clock:
        def lap(self, _device):
            seconds = sum(work)
            work.clear()
            return seconds or None

    monkeypatch.setattr(speeds, "OwnTime", Clock)
    monkeypatch.setattr(speeds, "_speeds", [])
    model, slowdown = nn.Linear(1, 1), 1
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)

    @hvd.data_parallel(shares="auto")
    def call(inputs):
        work.append(len(inputs) * slowdown)
        return model(inputs), torch.full((len(inputs),), len(inputs))

    def last_part_after(steps):
        for _ in range(steps):
            results = [call(torch.ones(60 * hvd.size(), 1)) for _ in range(2)]
            assert torch.equal(results[0][1], results[1][1])
            sum(outputs.sum() for outputs, _ in results).backward()
            optimizer.step()
        return int(results[0][1][-1])

    assert last_part_after(10) == 60
    slowdown = 3 if hvd.rank() == hvd.size() - 1 else 1
    last_part_after(10)  # the shares settle
    assert last_part_after(1) == pytest.approx(60 * hvd.size() / (3 * hvd.size() - 2), rel=0.05)
    slowdown = 1
    assert last_part_after(30) == 60
