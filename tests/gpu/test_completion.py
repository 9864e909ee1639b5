"""An operation that no exception can revoke succeeds only once the GPU has finished it.

The GPU of the last rank stops before an allreduce. That rank launches it, and then aborts.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from hora import _core
from hora.errors import PeerFailedError, WaitTimeoutError
from hora.torch.distributed.collectives import backend_of
from support.jobs.waiting import wait_until

pytestmark = pytest.mark.ranks(2)


def abort_after_launch(simulator, start, abort) -> None:
    batches = _core.metrics()["batches"]
    with simulator.held(torch.cuda.current_stream()):
        handle = start()
        wait_until(lambda: _core.metrics()["batches"] > batches, "the launch")
        time.sleep(0.2)  # gives an operation that does not wait for the GPU the time to return
        abort()
        with pytest.raises(PeerFailedError):
            handle.wait()


def test_group_raises_instead_of_returning_unreduced_values(hvd, simulator, tmp_path, monkeypatch):
    monkeypatch.setattr(dist, "is_nccl_available", lambda: False)  # selects the engine's NCCL
    store = f"file://{hvd.broadcast_object(str(tmp_path), 0)}/store"
    dist.init_process_group("hora", init_method=store, rank=hvd.rank(), world_size=hvd.size())
    try:
        values = torch.ones(4, device="cuda")
        dist.all_reduce(values)
        if hvd.rank() == hvd.size() - 1:
            number = backend_of(dist.group.WORLD).number
            abort_after_launch(
                simulator,
                lambda: dist.all_reduce(values, async_op=True),
                lambda: _core.abort_group(number, "rank has failed"),
            )
        else:
            with pytest.raises(PeerFailedError, match="rank has failed"):
                dist.all_reduce(values)
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize("reason", ["variable", "init in a thread", "earlier failure"])
def test_thread_raises_instead_of_reading_unreduced_values(
    hvd, simulator, restart, monkeypatch, reason
):
    hvd.shutdown()
    with monkeypatch.context() as patch, ThreadPoolExecutor(1) as thread:
        patch.setenv("HORA_GPU_ASYNC_COMPLETION", "0" if reason == "variable" else "1")
        thread.submit(hvd.init).result() if reason == "init in a thread" else hvd.init()
        device = hvd.set_device()
        values = hvd.allreduce_(torch.ones(4, device=device))
        if reason == "earlier failure":
            fail_a_group()
        hvd.barrier()

        def reduce_and_read():
            torch.cuda.set_device(device)
            return hvd.allreduce_(values, name="aborted").tolist()

        if hvd.rank() == hvd.size() - 1:
            abort_after_launch(
                simulator,
                lambda: hvd.allreduce_async_(values, name="aborted"),
                lambda: _core.abort("rank has failed"),
            )
        else:
            assert isinstance(thread.submit(reduce_and_read).exception(), PeerFailedError)


def test_launches_do_not_wait_for_earlier_operations(hvd, simulator, restart, monkeypatch):
    hvd.shutdown()
    with monkeypatch.context() as patch:
        patch.setenv("HORA_GPU_ASYNC_COMPLETION", "0")
        hvd.init()
    device = hvd.set_device()
    hvd.allreduce(torch.ones(1, device=device))
    buckets = [[torch.ones(8 << 2 * n, device=device) for _ in range(2)] for n in range(5)]
    handles = []
    before = simulator.count_work()["nccl_calls"]
    with simulator.held(torch.cuda.current_stream()):
        for bucket in buckets:  # each one also makes the fusion buffer grow
            handles.append(hvd.grouped_allreduce_async_(bucket, op=hvd.Sum))
            wait_until(
                lambda: simulator.count_work()["nccl_calls"] == before + len(handles), "the launch"
            )
        with pytest.raises(WaitTimeoutError):
            handles[0].wait(timeout=0.05)
        hvd.barrier()
    handles[-1].wait()
    assert all(handle.poll() for handle in handles)
    assert all(tensor.eq(hvd.size()).all() for bucket in buckets for tensor in bucket)


def fail_a_group() -> None:
    """Catches the failure of another group, after which hora no longer interrupts the script."""
    dist.init_process_group("hora", store=dist.HashStore(), rank=0, world_size=1)
    _core.abort_group(backend_of(dist.group.WORLD).number, "earlier failure")
    with pytest.raises(PeerFailedError, match="earlier failure"):
        dist.all_reduce(torch.ones(1))
    dist.destroy_process_group()
