"""alltoall, reducescatter, grouped and sparse operations, join, and object collectives."""

from __future__ import annotations

from collections import Counter, defaultdict

import pytest
import torch
from hora.errors import HoraError, MismatchError, UsageError
from support.operations.rank_values import (
    MOVABLE,
    REDUCIBLE,
    as_bytes,
    reduced,
    same_bits,
    values_of,
)

pytestmark = [pytest.mark.depends_on_size, pytest.mark.depends_on_backend]


@pytest.mark.parametrize("dtype", MOVABLE, ids=str)
def test_alltoall(hvd, dtype):
    n, me = hvd.size(), hvd.rank()
    for row in [(), (3, 2), (0,)]:
        for rows_for in (
            lambda source, target: 2,
            lambda source, target: source + 2 * target,
            lambda source, target: 5000 * (source == 0) * (target == n - 1),
            lambda source, target: 0,
        ):
            splits = [[rows_for(source, target) for target in range(n)] for source in range(n)]
            inputs = [values_of(s, (sum(splits[s]), *row), dtype) for s in range(n)]
            parts = [t.split(splits[s])[me] for s, t in enumerate(inputs)]
            expected = torch.cat([as_bytes(part) for part in parts])
            received, counts = hvd.alltoall(inputs[me], splits=splits[me])
            assert torch.equal(as_bytes(received), expected)
            assert (received.dtype, received.shape[1:]) == (dtype, row)
            assert counts.tolist() == [splits[s][me] for s in range(n)]
            assert len(received) == sum(counts) and counts.dtype == torch.int32


def test_alltoall_without_splits_on_a_transposed_tensor(hvd):
    n, me = hvd.size(), hvd.rank()
    local = (torch.arange(3 * 2 * n) + 1000 * me).reshape(3, 2 * n).t()
    received = hvd.alltoall(local)
    expected = [local[2 * me :][:2] + 1000 * (source - me) for source in range(n)]
    assert torch.equal(received, torch.cat(expected))
    result, counts = hvd.synchronize(hvd.alltoall_async(local))
    assert torch.equal(result, received) and counts.tolist() == [2] * n


@pytest.mark.parametrize("op", ["Average", "Sum", "Min", "Max", "Product"])
@pytest.mark.parametrize("dtype", REDUCIBLE, ids=str)
def test_reducescatter(hvd, dtype, op):
    if dtype is torch.bool and op == "Average":
        pytest.skip("booleans have no average")
    n, me = hvd.size(), hvd.rank()
    for shape in [(n,), (2 * n + 1, 3), (1, 2), (0, 4), (7001, 2)]:
        tensors = [values_of(r, shape, dtype, high=3) for r in range(n)]
        share, remainder = divmod(shape[0], n)
        start = me * share + min(me, remainder)
        expected = reduced(tensors, op)[start : start + share + (me < remainder)]
        result = hvd.reducescatter(tensors[me], op=getattr(hvd, op))
        rtol = 1e-2 if dtype.itemsize == 2 else 1e-6
        torch.testing.assert_close(result.cpu(), expected.cpu(), rtol=rtol, atol=0)
        again = hvd.reducescatter_async(tensors[me], op=getattr(hvd, op)).wait()
        assert same_bits(result, again)


def test_reducescatter_equals_a_block_of_allreduce(hvd):
    torch.manual_seed(hvd.rank())
    local = torch.randn(4 * hvd.size(), 5)
    options = {"op": hvd.Sum, "prescale_factor": 0.3, "postscale_factor": 1.7}
    whole = hvd.allreduce(local, **options)
    share = hvd.reducescatter(local, **options)
    torch.testing.assert_close(share, whole[4 * hvd.rank() :][:4])


def group_of(hvd, rank):
    return [
        values_of(rank, (5, 2)),
        values_of(rank, (3, 4), torch.int64).t(),
        values_of(rank, (4,), torch.bfloat16),
        values_of(rank, (70001,), torch.float64),
    ]


def test_groups(hvd):
    groups = [group_of(hvd, rank) for rank in range(hvd.size())]
    local = groups[hvd.rank()]
    totals = [reduced([g[k] for g in groups], "Sum") for k in range(4)]
    for _ in range(3):  # the third round hits the response cache
        for result, total in zip(
            hvd.grouped_allreduce(local, op=hvd.Sum, name="g"), totals, strict=True
        ):
            torch.testing.assert_close(result, total)
        for k, result in enumerate(hvd.grouped_allgather(local, name="h")):
            assert torch.equal(result, torch.cat([g[k] for g in groups]))
        for result, total in zip(
            hvd.grouped_reducescatter(local, op=hvd.Sum, name="s"), totals, strict=True
        ):
            share, remainder = divmod(len(total), hvd.size())
            start = hvd.rank() * share + min(hvd.rank(), remainder)
            torch.testing.assert_close(result, total[start : start + len(result)])
    results = hvd.grouped_allreduce_(local, op=hvd.Sum)
    assert all(a is b for a, b in zip(results, local, strict=True))
    for result, total in zip(local, totals, strict=True):
        torch.testing.assert_close(result, total)


@pytest.mark.ranks(2)
def test_group_fails_as_a_whole(hvd):
    for _ in range(2):
        tensors = [torch.ones(2), torch.ones(3 + (hvd.rank() == 1))]
        with pytest.raises(MismatchError, match="g"):
            hvd.grouped_allreduce_(tensors, op=hvd.Sum, name="g")
        assert tensors[0].tolist() == [1, 1]
    with pytest.raises(MismatchError):
        hvd.grouped_allreduce([torch.ones(2)] * (1 + hvd.rank()), name="g")
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


def test_sparse(hvd):
    def inputs(rank):
        indices = torch.tensor([[rank, 0, 0], [1, 2, 2]])
        values = torch.tensor([1.0, 2.0, 3.0]) * (rank + 1)
        return torch.sparse_coo_tensor(indices, values, (hvd.size(), 4), check_invariants=True)

    total = sum(inputs(rank).to_dense() for rank in range(hvd.size()))
    local = inputs(hvd.rank())
    for name in (None, "s", "s"):
        assert torch.equal(hvd.allreduce(local, name=name, op=hvd.Sum).to_dense(), total)
    mean = hvd.sparse_allreduce_async(local, name="s", op=hvd.Average)()
    torch.testing.assert_close(mean.to_dense(), total / hvd.size())
    if hvd.size() > 1:
        shapes = r"shapes differ.*0 has \[2, 2\].*1 has \[3, 2\]"
        if local.is_cuda:  # the engine compares them, so that the host need not wait
            shapes = r"disagree on shape.* 0: \[\*, 2, 2\]; .* 1: \[\*, 3, 2\]"
        with pytest.raises(MismatchError, match=shapes):
            hvd.allreduce(torch.zeros(2 + hvd.rank(), 2).to_sparse())
        with pytest.raises(MismatchError, match="mixed"):
            hvd.allreduce(torch.eye(2).to_sparse() if is_last(hvd) else torch.eye(2), name="mixed")


def is_last(hvd):
    return hvd.rank() == hvd.size() - 1


@pytest.mark.ranks(2)
@pytest.mark.parametrize("caching", [False, True])
def test_average_excludes_joined_ranks(hvd, caching):
    for turn in range(3):
        for _ in range(3 * caching):
            hvd.allreduce(torch.ones(2), name="a")
        steps = hvd.rank() + turn
        for step in range(steps):
            left = [r for r in range(hvd.size()) if r + turn > step]
            local = torch.full((2,), float(hvd.rank()))
            assert hvd.allreduce(local, name="a")[0].item() == sum(left) / len(left)
            assert hvd.allreduce(local, op=hvd.Sum)[0].item() == sum(left)
            assert hvd.allreduce(local, op=hvd.Min)[0].item() == min(left)
        last_joined = hvd.join()
        assert hvd.allgather_object(last_joined) == [last_joined] * hvd.size()
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


@pytest.mark.ranks(2)
def test_other_operations_fail_while_a_rank_has_joined(hvd):
    if not is_last(hvd):
        joined = hvd.join()
    else:
        for call in (hvd.allgather, hvd.reducescatter, hvd.alltoall):
            with pytest.raises(HoraError, match="joined"):
                call(torch.ones(hvd.size()))
        with pytest.raises(HoraError, match="joined"):
            hvd.broadcast(torch.ones(1), 0)
        joined = hvd.join()
    assert joined == hvd.size() - 1
    assert hvd.allgather(torch.tensor(joined)).tolist() == [joined] * hvd.size()


@pytest.mark.ranks(3)
def test_join_in_a_set(hvd):
    pair = hvd.add_process_set([0, hvd.size() - 1])
    if pair.included():
        local = torch.tensor([5.0 if is_last(hvd) else 0.0])
        assert hvd.allreduce(local, process_set=pair).item() == 2.5
        if is_last(hvd):
            assert hvd.allreduce(torch.tensor([5.0]), process_set=pair).item() == 5.0
        assert hvd.join(process_set=pair) == hvd.size() - 1
    hvd.remove_process_set(pair)


def test_no_pickle_variable_disables_pickle(hvd, monkeypatch):
    monkeypatch.setenv("HORA_NO_PICKLE", "1")
    assert hvd.broadcast_object(range(3), allow_pickle=True) == range(3)
    monkeypatch.delattr("pickle.loads")
    for call in (hvd.broadcast_object, hvd.allgather_object):
        with pytest.raises(UsageError, match=r"defaultdict.*HORA_NO_PICKLE"):
            call([defaultdict(int)])
    state = hvd.elastic.ObjectState(epoch=hvd.rank(), seen=Counter([hvd.rank()]))
    state.sync()
    assert (state.epoch, list(state.seen.elements())) == (0, [0])


def test_objects(hvd):
    def made(rank):
        return {"rank": rank, "data": "x" * 1000 * rank, "t": torch.full((rank,), rank)}

    objects = [made(rank) for rank in range(hvd.size())]
    for options in ({}, {"allow_pickle": False}):
        for found, sent in zip(
            hvd.allgather_object(objects[hvd.rank()], **options), objects, strict=True
        ):
            assert (found["rank"], found["data"]) == (sent["rank"], sent["data"])
            assert torch.equal(found["t"], sent["t"])
    failing_rank = hvd.size() - 1
    with pytest.raises(UsageError, match=rf"rank {failing_rank} \(TypeError"):
        hvd.allgather_object((n for n in [1]) if hvd.rank() == failing_rank else 1)


def test_metrics_timeline_and_debug_state(hvd, tmp_path):
    before = hvd.metrics()["completed"]
    hvd.start_timeline(tmp_path / "trace.json", mark_cycles=True)
    hvd.allreduce(torch.ones(1), name="traced")
    hvd.stop_timeline()
    with pytest.raises(ValueError, match="timeline"):
        hvd.stop_timeline()
    files = list(tmp_path.iterdir())
    assert len(files) == 1
    assert "traced" in files[0].read_text()
    assert hvd.metrics()["completed"] > before
    state = hvd.debug_state()
    assert (state["rank"], state["size"], state["pending"]) == (hvd.rank(), hvd.size(), [])
    hvd.barrier()
    if hvd.rank() == 0 and hvd.size() > 1:
        handle = hvd.allreduce_async(torch.ones(1), name="late")
        assert [one["name"] for one in hvd.debug_state()["pending"]] == ["late"]
        hvd.barrier()
        handle.wait()
    else:
        hvd.barrier()
        hvd.allreduce(torch.ones(1), name="late")


# --- The Python layer ---


def test_alltoall_sends_only_the_rows_of_the_splits(engine, hvd):
    n = hvd.size()
    for splits in ([1] * n, torch.ones(n, dtype=torch.int64)):
        received, _ = hvd.alltoall(torch.arange(n + 1), splits)
        assert received.tolist() == [hvd.rank()] * n
        assert (engine.calls[-1].splits, len(engine.calls[-1].input)) == ([1] * n, n)


@pytest.mark.once
def test_invalid_splits_are_rejected(hvd):
    n = hvd.size()
    for splits, message in (
        (None, f"{n + 1} rows cannot be split evenly among {n} ranks"),
        ([1] * (n - 1), f"{n} integers >= 0"),
        ([-1] * n, f"{n} integers >= 0"),
        ([2] * n, rf"\[2, .*2\] add up to more than the {n + 1} rows"),
        (torch.ones(n), "must be integers"),
        ([1.0] * n, "must be integers"),
        (3, "must be integers"),
    ):
        with pytest.raises(ValueError, match=f"alltoall 'x': .*{message}"):
            hvd.alltoall(torch.ones(n + 1), splits, name="x")
    with pytest.raises(UsageError, match="0-dim"):
        hvd.alltoall(torch.tensor(1.0))


def test_reducescatter_options(engine, hvd):
    rows = torch.arange(2.0 * hvd.size()).reshape(2, -1).t()
    own = rows[hvd.rank()][None]
    assert torch.equal(hvd.reducescatter_async(rows, op=hvd.Max, prescale_factor=2.0)(), own * 2)
    torch.testing.assert_close(hvd.reducescatter(rows, compression=hvd.Compression.fp16), own)
    assert engine.calls[-1].input.dtype == torch.float16


@pytest.mark.once
def test_reducescatter_rejects_invalid_operands(hvd):
    with pytest.raises(UsageError, match="reducescatter 'x': a 0-dim tensor"):
        hvd.reducescatter(torch.tensor(1.0), name="x")
    with pytest.raises(UsageError, match="Adasum works with allreduce only"):
        hvd.reducescatter(torch.ones(3), op=hvd.Adasum)
    with pytest.raises(UsageError, match="no average"):
        hvd.reducescatter(torch.ones(3, dtype=torch.bool))


@pytest.mark.once
def test_adasum_needs_floats(hvd):
    assert hvd.allreduce(torch.ones(3), op=hvd.Adasum).tolist() == [1, 1, 1]
    for call in (hvd.allreduce, hvd.allreduce_, hvd.allreduce_async):
        with pytest.raises(UsageError, match=r"op=Adasum takes.*not torch\.int64"):
            call(torch.arange(3), op=hvd.Adasum)


def test_groups_are_one_operation(engine, hvd):
    n = hvd.size()
    tensors = [torch.ones(2), torch.arange(6).reshape(2, 3).t(), torch.tensor(2.0)]
    handle = hvd.grouped_allreduce_async_(tensors, op=hvd.Sum)
    assert all(a is b for a, b in zip(handle.wait(), tensors, strict=True))
    assert tensors[2].item() == 2 * n
    assert len(hvd.grouped_allreduce_async(tuple(tensors)).wait()) == 3
    hvd.grouped_allreduce_(hvd.grouped_allreduce(tensors))
    assert [t.shape for t in hvd.grouped_allgather(tensors)] == [(2 * n,), (3 * n, 2), (n,)]
    assert len(hvd.synchronize(hvd.grouped_allgather_async(tensors))) == 3
    assert len(hvd.grouped_reducescatter(tensors[:2])) == 2
    assert len(hvd.grouped_reducescatter_async(tensors[:2]).wait()) == 2
    assert [len(call.input) for call in engine.calls] == [3] * 6 + [2] * 2
    assert hvd.grouped_allreduce([torch.ones(2)], op=hvd.Sum)[0].tolist() == [n, n]


GROUPED = [
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allgather",
    "grouped_reducescatter",
]


@pytest.mark.once
@pytest.mark.parametrize("call", GROUPED)
def test_invalid_groups_are_rejected(hvd, call):
    with pytest.raises(ValueError, match="the list of tensors is empty"):
        getattr(hvd, call)([])
    with pytest.raises(UsageError, match="takes a list of tensors; for one tensor, use"):
        getattr(hvd, call)(torch.ones(3))
    with pytest.raises(UsageError, match="takes a list of tensors, not int"):
        getattr(hvd, call)(3)


@pytest.mark.parametrize("call", ["grouped_allreduce", "grouped_allreduce_"])
def test_error_names_the_invalid_tensor_of_a_group(engine, hvd, call):
    with pytest.raises(UsageError, match=r"grouped_allreduce 'g', tensor 1 of.*meta"):
        getattr(hvd, call)([torch.ones(1), torch.ones(1, device="meta")], name="g")
    assert engine.calls == []


def test_compression(engine, hvd):
    tensor = torch.full((3,), 1e-3, dtype=torch.float64)
    result = hvd.allreduce(tensor, compression=hvd.Compression.bf16)
    assert engine.calls[-1].input.dtype == torch.bfloat16
    assert torch.equal(result, tensor.bfloat16().double())
    hvd.grouped_allreduce([tensor, torch.arange(3)], compression=hvd.Compression.fp16)
    assert [t.dtype for t in engine.calls[-1].input] == [torch.float16, torch.int64]
    assert hvd.Compression.fp16.compress(tensor.half())[0].dtype == torch.float16
    assert hvd.Compression.none.compress(tensor) == (tensor, None)


def test_custom_compressor(engine, hvd):
    class Halved(hvd.Compressor):
        @staticmethod
        def compress(tensor):
            return tensor[::2], tensor.shape

        @staticmethod
        def decompress(tensor, ctx):
            return tensor.repeat_interleave(2).reshape(ctx)

    assert hvd.allreduce(torch.ones(4), op=hvd.Sum, compression=Halved).tolist() == [hvd.size()] * 4
    with pytest.raises(NotImplementedError):
        hvd.allreduce(torch.ones(4), compression=hvd.Compressor)


def sparse(dtype=torch.float32):
    indices = torch.tensor([[0, 2, 2], [1, 0, 0]])
    return torch.sparse_coo_tensor(indices, torch.tensor([1, 2, 3], dtype=dtype), (4, 2))


def test_sparse_tensors(engine, hvd):
    tensor = sparse()
    total = tensor.to_dense() * hvd.size()
    handle = hvd.sparse_allreduce_async(tensor, name="s", op=hvd.Sum)
    result = handle()
    assert result is hvd.synchronize(handle)
    assert result.is_coalesced()
    assert torch.equal(result.to_dense(), total)
    assert engine.names == ["s"]  # indices, values and shape are one operation
    assert torch.equal(hvd.allreduce(tensor).to_dense(), total / hvd.size())
    assert torch.equal(hvd.allreduce_async(tensor, op=hvd.Sum).wait().to_dense(), total)
    scaled = hvd.allreduce(tensor, op=hvd.Sum, prescale_factor=0.5, postscale_factor=4.0)
    assert torch.equal(scaled.to_dense(), total * 2)
    assert hvd.allreduce_(tensor, op=hvd.Sum) is tensor
    assert torch.equal(tensor.to_dense(), total)
    hybrid = torch.sparse_coo_tensor([[1, 1]], torch.ones(2, 5), (3, 5))
    assert torch.equal(hvd.allreduce(hybrid).to_dense(), hybrid.to_dense())
    assert hvd.allreduce(torch.sparse_coo_tensor(size=(2, 2))).to_dense().sum() == 0
    whole = hvd.allreduce(sparse(torch.int64))
    assert whole.dtype == torch.int64
    assert torch.equal(whole.to_dense(), sparse(torch.int64).to_dense())


@pytest.mark.once
def test_invalid_sparse_operations_are_rejected(hvd):
    with pytest.raises(UsageError, match=r"sparse allreduce 's': op=Max needs a dense tensor"):
        hvd.allreduce(sparse(), op=hvd.Max, name="s")
    with pytest.raises(UsageError, match="takes a sparse COO tensor"):
        hvd.sparse_allreduce_async(torch.ones(2), "s")


def test_join_restarts_the_numbering(engine, hvd, monkeypatch):
    for hooks in ("before_join_hooks", "during_join_hooks"):  # earlier tests have used Gossip
        monkeypatch.setattr(f"hora.torch.operations.barriers.{hooks}", [])
    hvd.allreduce_(torch.ones(1))
    hvd.allreduce_(torch.ones(1))
    assert {hvd.join(), hvd.join(device=0)} <= set(range(hvd.size()))
    hvd.allreduce_(torch.ones(1))
    numbers = [name.rsplit(".", 1)[-1] for name in engine.names if "loss_scales" not in name]
    assert numbers == ["0", "1", "noname", "noname", "0"]
