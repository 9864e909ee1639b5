"""Rank 0 makes a blocking call whose transfer has begun, while the last rank is stopped.

Usage: stopped_peer_job.py CASE ELEMENTS. The last rank continues only after rank 0 has returned
from its call or has run its signal handler, so a call that does neither never ends.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path

from hora import _core
from hora.errors import WaitTimeoutError
from support.jobs import bare as hvd
from support.jobs.waiting import wait_until


class Job:
    """The last rank submits the allreduce "x" and stops, so the ranks agree on "x" without it."""

    def __init__(self, elements: int) -> None:
        hvd.init()
        self.last = hvd.size() - 1
        self.tensor = hvd.ones(elements)
        self._pid = int(hvd.broadcast_(hvd.full(1, os.getpid()), self.last, "pid").tolist()[0])
        self.handle = None if hvd.rank() == 0 else self.submit()
        hvd.allreduce_(hvd.ones(1), "submitted")
        if hvd.rank() == self.last:
            os.kill(os.getpid(), signal.SIGSTOP)
        if hvd.rank() == 0:
            status = Path(f"/proc/{self._pid}/status")
            wait_until(lambda: "(stopped)" in status.read_text(), "the last rank to stop")

    def submit(self) -> _core.Handle:
        return hvd.allreduce_async_(self.tensor, "x", hvd.Sum)

    def resume(self) -> None:
        os.kill(self._pid, signal.SIGCONT)

    def check_result(self) -> None:
        assert set(self.tensor.values) == {hvd.size()}


def signal_soon(handler: Callable[[], object]) -> None:
    signal.signal(signal.SIGTERM, lambda *_: handler())
    threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGTERM)).start()


def timeout(job: Job) -> None:
    handle = job.submit()
    for seconds in (0.3, 0.01):
        try:
            handle.wait(timeout=seconds)
        except WaitTimeoutError:
            continue
        raise AssertionError("the operation has finished without the last rank")
    job.resume()
    wait_until(handle.done, "the operation to finish without a waiter")
    job.check_result()


def handler_calls_hora(job: Job) -> None:
    def handler() -> None:
        job.resume()
        assert hvd.allreduce_(hvd.ones(1), "next").tolist() == [hvd.size()]

    signal_soon(handler)
    job.submit().wait()
    job.check_result()


def handler_raises(job: Job) -> None:
    """The script drops the tensor and the handle, which the transfer still uses."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores SIGINT
    signal_soon(lambda: signal.raise_signal(signal.SIGINT))
    try:
        job.submit().wait()
    except KeyboardInterrupt:
        del job.tensor
    unrelated = hvd.full(int(sys.argv[2]), -1)
    job.resume()
    hvd.allreduce_(hvd.ones(1), "next")
    hvd.shutdown()
    assert set(unrelated.values) == {-1}


def handler_exits_in_shutdown(job: Job) -> None:
    signal_soon(sys.exit)
    handle = job.submit()
    try:
        hvd.shutdown()
    except SystemExit:
        assert handle.done()
        job.resume()
    else:
        raise AssertionError("the handler has not ended the shutdown")


def run_peer(job: Job, case: str) -> None:
    assert job.handle is not None
    try:
        job.handle.wait()
    except hvd.HoraError:
        if case == "handler_exits_in_shutdown":
            return
        raise
    job.check_result()
    if case in ("handler_calls_hora", "handler_raises"):
        hvd.allreduce_(hvd.ones(1), "next")


def main(case: str, elements: int) -> None:
    job = Job(elements)
    if hvd.rank() != 0:
        return run_peer(job, case)
    globals()[case](job)
    return print("rank 0 has finished")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
