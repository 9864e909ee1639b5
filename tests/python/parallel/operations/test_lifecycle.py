"""Joining and leaving the group."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch
from hora.errors import HoraError, NotInitializedError, ShutDownError
from torch.distributed import TCPStore


@pytest.mark.depends_on_backend
@pytest.mark.cpu_only("each iteration would create a new communicator")
def test_init_and_shutdown_100_times(hvd):
    for turn in range(100):
        hvd.shutdown()
        assert not hvd.is_initialized()
        hvd.init()
        hvd.init()
        assert hvd.allreduce(torch.tensor([turn]), op=hvd.Sum).item() == turn * hvd.size()


@pytest.mark.depends_on_size
def test_shutdown_twice(hvd):
    hvd.shutdown()
    hvd.shutdown()
    with pytest.raises(NotInitializedError, match=r"hvd\.init\(\)"):
        hvd.allreduce(torch.ones(1))
    hvd.init()


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
def test_shutdown_fails_pending_operations(hvd):
    # Rank 0 waits for what the others will never submit.
    handle = hvd.allreduce_async(torch.ones(1), name="never") if hvd.rank() == 0 else None
    hvd.barrier()
    hvd.shutdown()
    if handle is not None:
        with pytest.raises(ShutDownError):
            handle.wait(timeout=30)
    hvd.init()


@pytest.fixture(scope="module")
def store(group):
    """A store that synchronizes the ranks while hora is shut down. All ranks are on one host."""

    def join(port, is_master):
        limit = timedelta(seconds=30)
        return TCPStore(
            "127.0.0.1", port, is_master=is_master, wait_for_workers=False, timeout=limit
        )

    own = join(0, True) if group.rank() == 0 else None
    port = group.broadcast_object(own and own.port, 0)
    return own or join(port, False)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
@pytest.mark.parametrize("failing", ["first", "last"])
def test_failed_init_can_be_retried(hvd, store, monkeypatch, failing):
    size = hvd.size()
    failing_rank = 0 if failing == "first" else size - 1
    is_failing = hvd.rank() == failing_rank
    hvd.shutdown()
    with monkeypatch.context() as environment:
        if is_failing:
            environment.setenv("HORA_TREE_FAN_OUT", "nonsense")
        else:
            environment.setenv("HORA_START_TIMEOUT_SECONDS", "1")
        # On the other ranks, the error may instead come from rank 0 timing out first.
        cause = "HORA_TREE_FAN_OUT" if is_failing else rf"rank (0|{failing_rank})\b|missing"
        with pytest.raises(HoraError, match=cause):
            hvd.init()
        assert not hvd.is_initialized()
    if store.add(f"{failing}/failed", 1) == size:
        store.set(f"{failing}/all", "failed")
    store.wait([f"{failing}/all"])
    hvd.init()
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


def test_debug_state(engine, hvd):
    rank, size = hvd.rank(), hvd.size()
    hvd.add_process_set([1])
    hvd.allreduce_async(torch.ones(1), name=f"only on {rank}")
    state = hvd.debug_state()
    assert isinstance(state, dict) and (state["rank"], state["size"]) == (rank, size)
    assert state["process_sets"] == {0: [*range(size)], 1: [1]}
    (pending,) = state["pending"]
    seconds = pending["seconds"]
    assert pending == dict(process_set=0, kind="allreduce", name=f"only on {rank}", seconds=seconds)
    lines = str(state).splitlines()
    assert lines[0] == f"hora: rank {rank} of {size}" and "  process set 1: ranks 1" in lines
    assert f"{seconds:12.3f} s  allreduce 'only on {rank}'" in lines
    assert repr(state) == str(state)
    hvd.barrier()
    hvd.shutdown()
    assert hvd.debug_state() == {"initialized": False}
    assert repr(hvd.debug_state()) == "hora: not initialized"
    hvd.init()
