"""What an operation of a process group returns: ``wait()``, or a future for callbacks."""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Protocol

import torch
from torch._C._distributed_c10d import Work as TorchWork
from torch._C._distributed_c10d import _register_work

from hora.errors import HoraError, WaitTimeoutError
from hora.torch.distributed.error_translation import in_job

__all__ = ["Finisher", "Work", "fill", "is_in_backward"]

_NO_TIMEOUT = timedelta(0)
_MOMENT_S = 0.0003
_FEW_ELEMENTS = 1 << 15


class Operation(Protocol):
    """What a work waits for: a handle of the engine, or what stands for one."""

    def wait(self, timeout: float | None = None) -> Any:
        """Blocks until it is done; raises its error."""

    def completed(self) -> bool:
        """Whether ``wait`` would not block."""

    def source(self) -> int:
        """From whom a message came."""


class Work(TorchWork):
    """One operation, or several that were started together."""

    def __init__(
        self,
        finisher: Finisher,
        handles: Sequence[Operation],
        outputs: list[torch.Tensor],
        finish: Callable[[], None] | None = None,
        number: int = 0,
    ) -> None:
        """``finish`` puts results into ``outputs``, once, where the engine has not done so.

        ``number`` counts the collectives of the group.
        """
        super().__init__()
        self._number = number
        self._is_registered = False
        self._finisher = finisher
        self._handles = handles
        self._outputs = outputs
        self._finish = finish
        if finish is not None:
            self._lock = threading.Lock()
        self._future: torch.futures.Future[list[torch.Tensor]] | None = None
        if number and outputs and outputs[0].is_cpu:
            finisher.keep(self)

    def wait(self, timeout: timedelta = _NO_TIMEOUT) -> bool:
        """Blocks until the results are there; raises what went wrong."""
        self._take(timeout.total_seconds() if timeout > _NO_TIMEOUT else None)
        if self._is_registered:
            self._is_registered = False
            for output in self._outputs:
                torch.ops._c10d_functional.wait_tensor(output)  # which forgets it
        return True

    def _take(self, limit: float | None) -> None:
        try:
            for handle in self._handles:
                handle.wait(limit)
        except HoraError as error:
            raise in_job(error, self._finisher.ranks) from None
        self._finisher.open.pop(id(self), None)
        if self._finish is not None:
            with self._lock:
                if self._finish is not None:
                    self._finish()
                    self._finish = None

    def register(self) -> None:
        """Lets compiled functions that take the outputs wait for this."""
        self._is_registered = True
        for output in self._outputs:
            _register_work(output, self)

    @classmethod
    def of_several(cls, finisher: Finisher, works: Sequence[Work]) -> Work:
        """One that is done when all of these are."""

        def finish() -> None:
            for work in works:
                work.wait()

        handles = [handle for work in works for handle in work._handles]
        outputs = [one for work in works for one in work._outputs]
        return cls(finisher, handles, outputs, finish, works[-1]._number)

    def into(self, output: torch.Tensor, result: torch.Tensor) -> Work:
        """The same operation, after which ``output`` gets what it has left in ``result``."""

        def finish() -> None:
            self.wait()
            fill(output, result)

        return type(self)(self._finisher, self._handles, [output], finish, self._number)

    def synchronize(self) -> None:
        """The same as ``wait()``."""
        self.wait()

    def is_completed(self) -> bool:
        """Whether ``wait()`` would not block; results are in place then."""
        is_over = all(handle.completed() for handle in self._handles)
        if is_over:
            with suppress(RuntimeError):  # whoever waits hears of it
                self._take(None)
        return is_over

    def is_done_within(self, seconds: float | None) -> bool:
        """Works on it for so long."""
        try:
            for handle in self._handles:
                handle.wait(seconds)
        except WaitTimeoutError:
            return False
        except HoraError:  # whoever waits hears of it
            pass
        return True

    def is_success(self) -> bool:
        """Whether it is over, without an error."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> Any:
        """What ``wait()`` would raise, of an operation that is over."""
        try:
            if self.is_completed():
                self.wait()
        except RuntimeError as error:
            return error
        return None

    def result(self) -> list[torch.Tensor]:
        """The tensors that hold the results."""
        return self._outputs

    def source_rank(self) -> int:
        """From whom a message came."""
        return self._handles[0].source()

    _source_rank = source_rank

    def _get_sequence_number(self) -> int:
        return self._number

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """Is completed by a thread of the group, in the order in which futures were asked for."""
        if self._future is None:
            self._future = self._finisher.future_of(self)
        return self._future


class Finisher:
    """Sees to works for which no caller waits. Its thread begins with the first future."""

    def __init__(self, ranks: Sequence[int], *, is_on_one_host: bool = False) -> None:
        """``ranks`` are the group's numbers in the job."""
        self.ranks = ranks
        # No line and no other core can move the bytes while the caller computes.
        self.works_at_once = is_on_one_host and len(os.sched_getaffinity(0)) <= len(ranks)
        self._tasks: queue.SimpleQueue[tuple[Work, torch.futures.Future[Any]] | None] = (
            queue.SimpleQueue()
        )
        self._thread: threading.Thread | None = None
        self._is_busy = False
        self.open: dict[int, Work] = {}  # collectives that nobody has waited for, by id, in order

    def keep(self, work: Work) -> None:
        """Keeps it for the next barrier, unless somebody waits for it before, or it is done."""
        with suppress(RuntimeError):  # another thread has changed them just now
            while (oldest := next(iter(self.open.values()), None)) and oldest.is_completed():
                self.open.pop(id(oldest), None)
        self.open[id(work)] = work

    def future_of(self, work: Work) -> torch.futures.Future[list[torch.Tensor]]:
        """Blocks for a moment at most.

        Where the other ranks are there as well, this thread does the work: on busy cores, to wake
        another one for it takes longer than the operation.
        """
        outputs = work.result()
        devices = {str(one.device) for one in outputs if one.is_cuda}
        future: torch.futures.Future[Any] = torch.futures.Future(devices=[*devices])
        is_quick = self.works_at_once or sum(one.numel() for one in outputs) <= _FEW_ELEMENTS
        is_next = self._tasks.empty() and not self._is_busy
        in_callback = threading.current_thread() is self._thread  # which may wait for this one
        if not (in_callback or (is_next and is_quick and work.is_done_within(_MOMENT_S))):
            self._hand_over(work, future)
        elif _complete(work, future):
            return future
        # To C++, an exception that Python has set is a result, and DDP crashes on it. It does know
        # one that a callback raises.
        return future.then(lambda done: done.value()) if is_in_backward() else future

    def _hand_over(self, work: Work, future: torch.futures.Future[Any]) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="hora-futures", daemon=True)
            self._thread.start()
        self._tasks.put((work, future))

    def close(self) -> None:
        """Called when the engine has ended all operations."""
        self.open.clear()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._tasks.put(None)
            self._thread.join()
            self._thread = None

    def _run(self) -> None:
        while (task := self._tasks.get()) is not None:
            self._is_busy = True
            _complete(*task)
            self._is_busy = False
            del task


def is_in_backward() -> bool:
    """Whether autograd has called, as it does for DDP's buckets."""
    return torch._C._current_graph_task_id() != -1


def _complete(work: Work, future: torch.futures.Future[Any]) -> bool:
    """Whether it has a result then, and no error."""
    try:
        work.wait()
    except Exception as error:
        future.set_exception(error)
        return False
    future.set_result(work.result())
    return True


def fill(output: torch.Tensor, result: torch.Tensor) -> None:
    """Puts a result where the caller wants it, behind autograd's back."""
    with torch.inference_mode() if output.is_inference() else torch.no_grad():
        output.copy_(result.reshape(output.shape))
