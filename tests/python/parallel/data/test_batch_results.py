"""``sum``, ``mean`` and ``gather`` of a wrapped loader give the results of the whole batch."""

from __future__ import annotations

import itertools
import math
from collections import UserDict, namedtuple

import numpy
import pytest
import torch
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("loaders yield CPU tensors"),
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]

BATCHES = [list(range(1, 13)), list(range(13, 20)), [20]]  # equal parts, unequal ones, and repeats


def with_whole_batches(hvd):
    loader = hvd.wrap_loader(DataLoader(range(21), batch_sampler=BATCHES))
    for part, batch in zip(loader, BATCHES, strict=True):
        yield loader, part, torch.tensor(batch)


def assert_same(found, expected):
    assert type(found) is type(expected)
    torch.testing.assert_close(found, expected)


SUMS = {
    "int": lambda batch: int(batch.sum()),
    "int above 2**53": lambda batch: sum(-(2**59) + 1 - 2 * each for each in batch.tolist()),
    "float": lambda batch: batch.sum().item() / 3,
    "int on some ranks": lambda batch: sum(0.5 for each in batch if each % 12 == 1),
    "tensor": lambda batch: (batch % 2 == 0).sum(),
    "int64 above 2**53": lambda batch: (batch + 2**58).sum(),
    "bfloat16": lambda batch: batch.sum().bfloat16(),
    "transposed": lambda batch: torch.bincount(batch % 6, minlength=6).double().view(2, 3).T,
    "array": lambda batch: numpy.bincount(batch % 3, minlength=3),
    "NumPy integer": lambda batch: batch.numpy().sum(),
    "NumPy float": lambda batch: batch.double().numpy().sum(),
}
MEANS = {
    "float": lambda batch: batch.double().mean().item(),
    "tensor": lambda batch: batch.float().mean(),
    "float16 near its limit": lambda batch: torch.tensor(60_000.0).half(),
    "vector": lambda batch: torch.stack([batch, -batch]).double().mean(1),
    "NumPy float": lambda batch: batch.float().numpy().mean(),
}


@pytest.mark.depends_on_size
@pytest.mark.parametrize(("call", "kinds"), [("sum", SUMS), ("mean", MEANS)], ids=["sum", "mean"])
def test_sum_and_mean_are_those_of_the_whole_batch(hvd, call, kinds):
    for loader, part, batch in with_whole_batches(hvd):
        for function in kinds.values():
            found, expected = getattr(loader, call)(function(part)), function(batch)
            assert_same(found, expected)
            assert not isinstance(expected, int) or found == expected


KINDS = [
    int,
    float,
    numpy.int32,
    numpy.float32,
    numpy.array,
    torch.tensor,
    lambda number: torch.tensor([number], dtype=torch.bfloat16),
    lambda number: torch.tensor(number, dtype=torch.float64),
]


@pytest.mark.ranks(2)
def test_single_numbers_combine_whatever_their_type_on_each_rank(hvd):
    loader = hvd.wrap_loader(DataLoader(range(hvd.size()), hvd.size()))
    next(iter(loader))
    for first, other in itertools.product(KINDS, KINDS):
        own = other(3) if hvd.rank() else first(-2)
        total, mean = loader.sum(own), loader.mean(own, 3 if hvd.rank() else 1)
        assert total == 3 * hvd.size() - 5 and numpy.shape(total) == numpy.shape(own)
        assert float(mean) == pytest.approx(3 - 5 / (3 * hvd.size() - 2), rel=0.01)
        assert isinstance(total, torch.Tensor) == isinstance(own, torch.Tensor)
    for zero in 0, numpy.int64(0), torch.tensor(0):  # an integer must not truncate the result
        assert loader.sum(torch.tensor(0.25) if hvd.rank() else zero) == (hvd.size() - 1) / 4


@pytest.mark.ranks(2)
def test_error_of_different_shapes_describes_the_values_of_the_script(hvd):
    loader, _, _ = next(with_whole_batches(hvd))
    message = r"single number on rank 0, but torch\.float32 of shape \[3\] on cpu on rank 1"
    with pytest.raises(hvd.MismatchError, match=message):
        loader.sum(torch.ones(3) if hvd.rank() else 0)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("kind", [int, numpy.float32, torch.as_tensor])
def test_mean_with_a_count_is_that_of_the_terms_of_the_whole_batch(hvd, kind):
    for loader, part, batch in with_whole_batches(hvd):
        own, terms = (each[each % 9 == 2].double() for each in (part, batch))
        for function in torch.mean, lambda x: x.mean().item(), lambda x: x.expand(2, -1).mean(1):
            found, expected = loader.mean(function(own), kind(len(own))), function(terms)
            torch.testing.assert_close(found, expected, equal_nan=True)
    assert_same(loader.mean(torch.tensor([1, 2]), 0.5), torch.tensor([1.0, 2.0]))


def test_small_integers_do_not_overflow_and_their_mean_is_a_float(hvd):
    loader, _, _ = next(with_whole_batches(hvd))
    size = hvd.size()
    assert_same(loader.sum(torch.tensor(200, dtype=torch.uint8)), torch.tensor(200 * size))
    assert_same(loader.sum(torch.tensor([True, False])), torch.tensor([size, 0]))
    assert_same(loader.sum(numpy.uint32(2**32 - 1)), numpy.int64((2**32 - 1) * size))
    assert_same(loader.sum(True), size)
    assert_same(loader.sum(numpy.arange(2.0)[::-1]), numpy.array([size, 0.0]))
    assert_same(loader.mean(torch.tensor(3)), torch.tensor(3.0))
    assert_same(loader.mean(numpy.array([3])), numpy.array([3.0]))
    assert_same(loader.mean(3), 3.0)


def test_value_stays_and_a_repeated_sample_does_not_count_even_if_it_is_nan(hvd):
    for loader, _, _ in with_whole_batches(hvd):
        number = 2.0 if loader.part_size else math.nan
        value = torch.tensor(number, requires_grad=True)
        mean = loader.mean(value)
        assert (mean.item(), mean.requires_grad, loader.mean(number)) == (2, False, 2)
        assert value.item() == pytest.approx(number, nan_ok=True)


def test_invalid_values_are_rejected_with_the_remedy(hvd):
    with pytest.raises(hvd.UsageError, match=r"mean: .* Call it inside the loop"):
        hvd.wrap_loader(DataLoader(range(4))).mean(1.0)
    loader, part, _ = next(with_whole_batches(hvd))
    for value in [1, 2], None, numpy.array(["text"]):
        with pytest.raises(hvd.UsageError, match=r"sum: value is a .* Pass an int, a float"):
            loader.sum(value)
    for count in -1, math.nan, torch.ones(2), "3":
        with pytest.raises(hvd.UsageError, match=r"mean: count .* Pass"):
            loader.mean(1.0, count)
    with pytest.raises(hvd.UsageError, match="exceeds 64 bits"):
        loader.sum(2**64)
    with pytest.raises(hvd.UsageError, match=r"rows\['loss'\] has the type float.* loader\.mean"):
        loader.gather({"labels": part, "loss": 0.5})


def test_attribute_of_the_original_has_precedence_over_the_methods(hvd):
    class Normalizing(DataLoader):
        mean = 0.5

    original = Normalizing(range(8), 8)
    original.sum = 3
    loader = hvd.wrap_loader(original)
    assert (loader.mean, loader.sum) == (0.5, 3)


@pytest.mark.depends_on_size
def test_several_fields_and_mappings_are_gathered_field_by_field(hvd):
    for loader, part, batch in with_whole_batches(hvd):
        found = loader.gather(part, -part.numpy(), part.tolist())
        assert_same(found, (batch, -batch.numpy(), batch.tolist()))
        fields = [("labels", part), ("outputs", {"scores": part / 2}), (0, -part)]
        own = UserDict(fields[:: -1 if hvd.rank() else 1])
        found = loader.gather(rows=own)
        assert_same(found, {"labels": batch, "outputs": {"scores": batch / 2}, 0: -batch})
        assert list(found) == list(own)


def test_tensors_of_any_dtype_and_layout_are_sent_as_one_group_of_one_dtype(hvd, engine):
    def fields_of(rows):
        table = rows[:, None] * torch.arange(3)
        return rows > 13, table[:, 1], (table * 1j).conj(), table.T.half().T, table[:, :0]

    for loader, part, batch in with_whole_batches(hvd):
        before = len(engine.calls)
        found = loader.gather(*fields_of(part), {"last": part.bfloat16()})
        assert_same(found, (*fields_of(batch), {"last": batch.bfloat16()}))
        (call,) = engine.calls[before:]
        assert {each.dtype for each in call.input} == {torch.uint8}


@pytest.mark.ranks(2)
def test_dicts_with_different_keys_raise_on_all_ranks(hvd):
    loader, part, _ = next(with_whole_batches(hvd))
    with pytest.raises(hvd.MismatchError, match="keys 'a', 'b' on rank 0, but 'a' on rank 1"):
        loader.gather(dict.fromkeys("a" if hvd.rank() else "ab", part))


@pytest.mark.parametrize("size", [1, 2, 4])
@pytest.mark.parametrize("kind", [tuple, list])
def test_sequence_of_fields_causes_a_warning_and_one_of_rows_does_not(hvd, size, kind):
    loader = hvd.wrap_loader(DataLoader(range(size * hvd.size()), size * hvd.size()))
    for part in loader:
        ragged = loader.gather(kind(torch.zeros(int(each)) for each in part))
        assert [len(row) for row in ragged] == list(range(size * hvd.size()))
        assert len(loader.gather(kind(torch.eye(size)))) == size * hvd.size()
        for scores in torch.ones(3, size), numpy.ones((3, size)):  # a selection of rows
            assert len(loader.gather(list(scores))) == 3 * hvd.size()
        boxes = [torch.tensor([0.0] * size) for _ in range(3)]  # several for each sample
        assert len(loader.gather(boxes)) == 3 * hvd.size()
        pairs = [(part / 2, part), (part, list(map(str, part)))]
        pairs += [(part, part)] * (size != 2 and kind is tuple)
        pairs += [(torch.ones(size, 2), torch.ones(size, 3))] * (size != 2)
        for pair in pairs:
            with pytest.warns(RuntimeWarning, match=r"2 fields.*gather\(scores, labels\)"):
                assert len(loader.gather(kind(pair))) == 2 * hvd.size()


Pair = namedtuple("Pair", "start end")


@pytest.mark.depends_on_size
def test_namedtuple_is_gathered_field_by_field_and_keeps_its_type(hvd):
    for loader, part, batch in with_whole_batches(hvd):
        found = loader.gather({"span": Pair(part, (-part).tolist())})["span"]
        assert_same(found, Pair(batch, (-batch).tolist()))


@pytest.mark.depends_on_size
def test_list_of_views_sends_and_returns_only_the_elements_of_each_row(hvd, engine):
    for loader, part, batch in with_whole_batches(hvd):
        table = part[:, None].float().repeat(1, 4096)
        before = len(engine.calls)
        rows = loader.gather([row[:2048] for row in table.requires_grad_()])
        assert_same(torch.stack(rows), batch[:, None].float().repeat(1, 2048))
        assert sum(x.nbytes for call in engine.calls[before:] for x in call.input) < table.nbytes
        assert {row.untyped_storage().nbytes() for row in rows} == {2048 * 4}


def test_tensors_of_any_kind_inside_objects_keep_their_type_and_values(hvd):
    def rows_of(samples):
        tables = [each * torch.eye(3) for each in samples]
        return [(x.to_sparse(), x.T[1:], (x * 1j).conj(), x[:0], x[0, 0].bool()) for x in tables]

    for loader, part, batch in with_whole_batches(hvd):
        assert_same(loader.gather(rows_of(part)), rows_of(batch))


@pytest.mark.ranks(2)
def test_object_that_one_rank_cannot_serialize_raises_on_all_ranks(hvd):
    loader, _, _ = next(with_whole_batches(hvd))
    with pytest.raises(hvd.UsageError, match=r"serialize the object of rank 1 \(.*generator"):
        loader.gather([(each for each in ()) if hvd.rank() == 1 else None])


def test_contiguous_rows_are_sent_without_a_copy(hvd, engine):
    loader, part, _ = next(with_whole_batches(hvd))
    scores = torch.ones(len(part), 5)
    loader.gather(scores, part)
    assert engine.calls[-1].input[0].data_ptr() == scores.data_ptr()


def test_results_without_a_gradient_accept_any_change_in_place(hvd):
    loader, part, _ = next(with_whole_batches(hvd))
    weight = torch.ones((), requires_grad=True)
    with torch.no_grad():
        results = [*loader.gather(part * weight, part)[:1], loader.gather([part * weight])[-1]]
        results += [call(x) for call in (loader.sum, loader.mean) for x in (weight, part * weight)]
        results.append(loader.mean(part * weight, 2))
    for each in results:
        assert each.add_(weight).requires_grad


@pytest.mark.ranks(2)
def test_error_of_a_squeezed_part_names_squeeze_and_not_padding(hvd):
    loader = hvd.wrap_loader(DataLoader(torch.ones(hvd.size() + 1, 4, 1), hvd.size() + 1))
    for part in loader:
        with pytest.raises(hvd.MismatchError, match=r"dimensions differ\. squeeze\(\)") as error:
            loader.gather(part.squeeze())
        assert "pads" not in str(error.value)
