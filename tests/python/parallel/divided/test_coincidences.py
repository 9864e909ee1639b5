"""Sizes that coincide with the rows of a part raise in wrong programs, and in no right one."""

from __future__ import annotations

import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence

pytestmark = [
    pytest.mark.cpu_only("the checks read only shapes"),
    pytest.mark.ranks(1),
    pytest.mark.depends_on_size,
]

CASES = 12  # for each program


@pytest.fixture
def global_seed():
    """Is equal on all ranks, which run the same script on the same batches."""
    return 0


class Layer(nn.Module):
    """A recurrent or attention layer with one input and one result."""

    def __init__(self, draw, *, batch_first):
        super().__init__()
        kind = draw.choice([nn.LSTM, nn.GRU, nn.MultiheadAttention])
        self.inner = kind(2, 2, batch_first=batch_first, dtype=torch.float64)

    def forward(self, x, keys=None):
        if isinstance(self.inner, nn.MultiheadAttention):
            return self.inner(x, *[x if keys is None else keys] * 2)[0]
        return self.inner(x)[0]


class Program(nn.Module):
    def __init__(self, draw, function):
        super().__init__()
        self.rows_first, self.time_first = (Layer(draw, batch_first=x) for x in (True, False))
        self.gru = nn.GRU(2, 2, dtype=torch.float64)
        self.attention = nn.MultiheadAttention(2, 1, dtype=torch.float64)
        self.shared = torch.randn(draw.randint(1, 4), draw.randint(1, 4), 2, dtype=torch.float64)
        self.function = function

    def forward(self, x, lengths):
        return self.function(self, x, lengths)


def flattened(model, x, _lengths):
    sequences = x.reshape(-1, x.shape[2], 2).transpose(0, 1)
    return model.time_first(sequences).transpose(0, 1).reshape(x.shape)


def packed(model, x, lengths):
    steps = pack_padded_sequence(x[:, :, 0], lengths, batch_first=True, enforce_sorted=False)
    return model.gru(steps)[1][0]


def row_by_row(model, x, lengths):
    """Uses one layer in two loops, so that a further row shifts the calls of the second."""
    first = [model.time_first(row[:, 0]).sum() for row in x]
    second = [model.time_first(row[:n, 0]).sum() for row, n in zip(x, lengths, strict=True)]
    return torch.stack(first) + torch.stack(second)


# Each gets x of the shape [rows, time, channels, 2].
RIGHT = {
    "batch first": lambda model, x, _: model.rows_first(x[:, :, 0]),
    "transposed": lambda model, x, _: model.time_first(x[:, :, 0].transpose(0, 1))[-1],
    "flattened rows": flattened,
    "packed": packed,
    "row by row": row_by_row,
    "shared sequence": lambda model, x, _: x * model.time_first(model.shared).sum(),
    "rows as queries": lambda model, x, _: model.attention(x[:, 0, 0], *[model.shared[0]] * 2)[0],
    "one step at a time": lambda model, x, _: sum(
        model.gru(y[None])[0][0] for y in x[:, :, 0].unbind(1)
    ),
}
# Each gets x of the shape [time, batch, channels, 2].
WRONG = {
    "time first": lambda model, x, _: model.time_first(x[:, :, 0]),
    "transposed": lambda model, x, _: model.rows_first(x[:, :, 0].transpose(0, 1)).transpose(0, 1),
    "one sequence": lambda model, x, _: model.time_first(x[:, 0, 0]),
    "second use": lambda model, x, _: model.gru(model.shared)[0].sum() * model.gru(x[:, :, 0])[0],
}


def cases(hvd, name, function):
    """Yields models and batches, of whose small sizes many equal the rows of a part."""
    draw = random.Random(name)
    for _ in range(CASES):
        part = draw.randint(1, 4)
        rows = max(2, part * hvd.size() + draw.choice([0, 0, 0, 1, -1]))
        time, channels = (draw.choice([part, part + 1, draw.randint(1, 8)]) for _ in range(2))
        lengths = torch.tensor([draw.randint(max(1, time - 1), time) for _ in range(rows)])
        yield Program(draw, function), torch.randn(rows, time, channels, 2).double(), lengths


@pytest.mark.parametrize("name", RIGHT)
def test_right_use_of_a_sequence_layer_is_exact(hvd, name):
    for model, *batch in cases(hvd, name, RIGHT[name]):
        torch.testing.assert_close(hvd.data_parallel(model)(*batch), model(*batch))


def test_right_use_of_a_sequence_layer_is_exact_with_mask_and_with_samples(hvd):
    def of_samples(model, samples):
        return torch.stack([model.time_first(each).sum() for each in samples])

    for model, x, lengths in cases(hvd, "mask", packed):
        call = hvd.data_parallel(model, mask="lengths", padded=["x"])
        torch.testing.assert_close(call(x, lengths), model(x, lengths))
        samples = hvd.Samples(row[:n] for row, n in zip(x, lengths, strict=True))
        found = hvd.data_parallel(of_samples)(model, samples)
        torch.testing.assert_close(found, of_samples(model, samples))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", WRONG)
def test_divided_time_raises(hvd, name):
    for model, *batch in cases(hvd, name, WRONG[name]):
        with pytest.raises(hvd.UsageError, match="time instead of the batch"):
            hvd.data_parallel(model)(*batch)


def bone_lengths(x, edges):
    return torch.stack([x[:, first] - x[:, second] for first, second in edges], 1)


def until_large(x, edges):
    return x * next((first for first, second in edges if second > 1), 1)


# Each reads a list with as many items as the batch has rows.
CONSTANTS = {
    "edges": bone_lengths,
    "early exit": until_large,
    "first items": lambda x, items: x * sum(each[0] for each in items[: len(items) // 2]),
    "table": lambda x, items: torch.tensor([items[int(row[0]) % len(items)][0] for row in x]),
    "unread": lambda x, items: x * len(items),
}


@pytest.mark.parametrize("name", CONSTANTS)
def test_constant_list_with_one_item_per_row_is_exact(hvd, name):
    torch.compiler.reset()
    draw, function = random.Random(name), CONSTANTS[name]
    for rows in [draw.randint(1, 3 * hvd.size()) for _ in range(CASES)]:
        items = draw.choice([list, tuple])(draw.sample(range(3), 2) for _ in range(rows))
        x = torch.randint(0, 2, (rows, 3))
        assert torch.equal(hvd.data_parallel(function)(x, items), function(x, items))


@pytest.mark.parametrize("length", [2, 3, 4])
def test_crop_box_with_one_item_per_row_is_exact(hvd, length):
    def crop(count, images, box):
        return images[:, sum(box[each] for each in range(count)) :]

    torch.compiler.reset()
    images, box = torch.randn(length, 9), (1, 2, 0, 3)[:length]
    for function in (partial(crop, count) for count in range(length + 1)):
        assert torch.equal(hvd.data_parallel(function)(images, box), function(images, box))
