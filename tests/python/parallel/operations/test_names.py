"""Matching of operations across ranks, by name and by order."""

from __future__ import annotations

import random

import pytest
import torch
from hora.errors import UsageError, WaitTimeoutError


@pytest.mark.depends_on_size
def test_ranks_may_submit_in_any_order(hvd):
    for round_ in range(5):
        order = list(range(100))
        random.Random(1000 * round_ + hvd.rank()).shuffle(order)
        handles = {
            k: hvd.allreduce_async(torch.full((k,), 1.0), op=hvd.Sum, name=f"t{k}") for k in order
        }
        random.Random(hvd.rank()).shuffle(order)
        for k in order:
            assert torch.equal(handles[k].wait(), torch.full((k,), float(hvd.size())))


@pytest.mark.depends_on_size
def test_kinds_and_dtypes_mixed(hvd):
    order = list(range(40))
    random.Random(hvd.rank()).shuffle(order)
    handles = {}
    for k in order:
        if k % 4 == 0:
            handles[k] = hvd.allgather_async(torch.tensor([hvd.rank()] * k), name=f"g{k}")
        elif k % 4 == 1:
            handles[k] = hvd.broadcast_async(
                torch.tensor([hvd.rank() + k]), k % hvd.size(), name=f"b{k}"
            )
        else:
            dtype = torch.float64 if k % 4 == 2 else torch.int16
            handles[k] = hvd.allreduce_async(
                torch.full((k,), 2, dtype=dtype), op=hvd.Sum, name=f"r{k}"
            )
    for k, handle in handles.items():
        result = handle.wait()
        if k % 4 == 0:
            assert len(result) == k * hvd.size()
        elif k % 4 == 1:
            assert result.item() == k % hvd.size() + k
        else:
            assert result.tolist() == [2 * hvd.size()] * k


@pytest.mark.depends_on_size
def test_unnamed_operations_match_in_order(hvd):
    handles = [hvd.allreduce_async(torch.tensor([float(k)])) for k in range(600)]
    random.Random(hvd.rank()).shuffle(handles_order := list(range(600)))
    for k in handles_order:
        assert hvd.synchronize(handles[k]).item() == k


@pytest.mark.depends_on_size
def test_call_rejected_on_one_rank_keeps_the_ranks_in_step(hvd):
    for bad in (3.0, torch.ones(1).expand(2), torch.eye(2, device="cpu").to_sparse_csr()):
        if hvd.rank() == 0:
            with pytest.raises(UsageError):
                hvd.allreduce_(bad)
            with pytest.raises(UsageError, match="root_rank=None"):
                hvd.broadcast_(torch.ones(1), None)
            with pytest.raises(UsageError):
                hvd.broadcast(torch.ones(1), 99)  # rejected by the engine
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()
        assert hvd.broadcast_(torch.tensor([hvd.rank()]), 0).item() == 0


def test_a_name_may_be_used_again_with_another_shape(hvd):
    for length in (4, 4, 9, 9, 4):
        assert len(hvd.allreduce(torch.ones(length), name="changing")) == length


@pytest.mark.depends_on_size
def test_a_handle_waits_with_a_timeout(hvd):
    if hvd.rank() == 0:
        handle = hvd.allreduce_async(torch.ones(1), name="late")
        if hvd.size() > 1:
            assert not hvd.poll(handle) and not handle.done()
            assert repr(handle) == "<Handle 'late' pending>"
            with pytest.raises(WaitTimeoutError):
                handle.wait(timeout=0.05)
        hvd.barrier()
    else:
        hvd.barrier()
        handle = hvd.allreduce_async(torch.ones(1), name="late")
    assert handle.wait(timeout=30).item() == 1
    assert hvd.synchronize(handle) is handle.wait()
    assert hvd.poll(handle)


@pytest.mark.ranks(2)
def test_name_in_use_is_rejected_immediately(hvd):
    if hvd.rank() == 0:
        handle = hvd.allreduce_async(torch.ones(1), name="twice")
        with pytest.raises(ValueError, match="twice"):
            hvd.allreduce_async(torch.ones(1), name="twice")
        hvd.barrier()
    else:
        hvd.barrier()
        handle = hvd.allreduce_async(torch.ones(1), name="twice")
    assert handle.wait().item() == 1


def test_empty_name_matches_no_name(hvd):
    name = None if hvd.rank() else ""
    handles = [hvd.allreduce_async(torch.tensor(k), op=hvd.Sum, name=name) for k in (1, 2)]
    assert [handle.wait().item() for handle in handles] == [hvd.size(), 2 * hvd.size()]
    rank = torch.tensor([hvd.rank()])
    assert hvd.allgather(rank, name=name).tolist() == list(range(hvd.size()))
    for allow_pickle in (True, False):
        assert hvd.broadcast_object(rank, name=name, allow_pickle=allow_pickle).item() == 0
    # Unnamed operations have no error feedback, and the ranks must agree on that.
    options = {"name": name, "compression": hvd.Int4(inside_hosts=True, min_numel=1)}
    ones = torch.ones(256)
    torch.testing.assert_close(hvd.allreduce(ones, **options), ones, atol=0.01, rtol=0)
    torch.testing.assert_close(hvd.grouped_allreduce([ones], **options), [ones], atol=0.01, rtol=0)
