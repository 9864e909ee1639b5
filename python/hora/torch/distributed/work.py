"""The ``Work`` objects that process group operations return, and their futures."""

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

_NO_TIMEOUT = timedelta(0)
_INLINE_WAIT_S = 0.0003
_MAX_INLINE_NUMEL = 1 << 15


class Operation(Protocol):
    """The part of an engine handle's interface that ``Work`` uses."""

    def wait(self, timeout: float | None = None) -> Any:
        """Blocks until the operation completes, and raises its error, if any."""

    def completed(self) -> bool:
        """Returns whether ``wait`` would return without blocking."""

    def source(self) -> int:
        """Returns the sender's rank for a receive."""


class Work(TorchWork):
    """One operation, or several that were started together."""

    def __init__(
        self,
        completions: CompletionThread,
        handles: Sequence[Operation],
        outputs: list[torch.Tensor],
        finish: Callable[[], None] | None = None,
        number: int = 0,
    ) -> None:
        """Creates the work for ``handles``. ``number`` is its sequence number in the group.

        ``finish`` runs once, after the handles, to copy results into ``outputs`` where necessary.
        """
        super().__init__()
        self._number = number
        self._is_registered = False
        self._completions = completions
        self._handles = handles
        self._outputs = outputs
        self._finish = finish
        if finish is not None:
            self._lock = threading.Lock()
        self._future: torch.futures.Future[list[torch.Tensor]] | None = None
        if number and outputs and outputs[0].is_cpu:
            completions.track(self)

    def wait(self, timeout: timedelta = _NO_TIMEOUT) -> bool:
        """Blocks until the outputs are ready. Raises the operation's error, if any."""
        self._wait_and_finish(timeout.total_seconds() if timeout > _NO_TIMEOUT else None)
        if self._is_registered:
            self._is_registered = False
            for output in self._outputs:
                torch.ops._c10d_functional.wait_tensor(output)  # unregisters the work
        return True

    def _wait_and_finish(self, limit: float | None) -> None:
        for handle in self._handles:
            handle.wait(limit)
        self._completions.pending.pop(id(self), None)
        if self._finish is not None:
            with self._lock:
                if self._finish is not None:
                    self._finish()
                    self._finish = None

    def register(self) -> None:
        """Registers the work, so that compiled functions wait for it before using its outputs."""
        self._is_registered = True
        for output in self._outputs:
            _register_work(output, self)

    @classmethod
    def combine(cls, completions: CompletionThread, works: Sequence[Work]) -> Work:
        """Returns a work that completes when all of ``works`` have completed."""

        def finish() -> None:
            for work in works:
                work.wait()

        handles = [handle for work in works for handle in work._handles]
        outputs = [output for work in works for output in work._outputs]
        return cls(completions, handles, outputs, finish, works[-1]._number)

    def into(self, output: torch.Tensor, result: torch.Tensor) -> Work:
        """Returns a work that waits for this one and then copies ``result`` into ``output``."""

        def finish() -> None:
            self.wait()
            fill(output, result)

        return type(self)(self._completions, self._handles, [output], finish, self._number)

    def synchronize(self) -> None:
        """Calls ``wait()``."""
        self.wait()

    def is_completed(self) -> bool:
        """Returns whether the operation has completed. If so, the outputs are ready."""
        is_done = all(handle.completed() for handle in self._handles)
        if is_done:
            with suppress(RuntimeError):  # wait() raises the error later
                self._wait_and_finish(None)
        return is_done

    def is_done_within(self, seconds: float | None) -> bool:
        """Makes progress for up to ``seconds``; returns whether the operation completed."""
        try:
            for handle in self._handles:
                handle.wait(seconds)
        except WaitTimeoutError:
            return False
        except HoraError:  # wait() raises the error later
            pass
        return True

    def is_success(self) -> bool:
        """Returns whether the operation has completed without an error."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> Any:
        """Returns the error of a completed operation, or None."""
        try:
            if self.is_completed():
                self.wait()
        except RuntimeError as error:
            return error
        return None

    def result(self) -> list[torch.Tensor]:
        """Returns the output tensors."""
        return self._outputs

    def source_rank(self) -> int:
        """Returns the sender's rank for a receive."""
        return self._handles[0].source()

    _source_rank = source_rank

    def _get_sequence_number(self) -> int:
        return self._number

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        """Returns a future for the outputs. A group's futures complete in order of creation."""
        if self._future is None:
            self._future = self._completions.future_of(self)
        return self._future


class CompletionThread:
    """Completes the futures of ``Work`` objects on a thread that starts on first use."""

    def __init__(self, size: int, *, is_on_one_host: bool = False) -> None:
        # On one host without a spare core, communication cannot overlap with computation.
        self.prefers_inline = is_on_one_host and len(os.sched_getaffinity(0)) <= size
        self._tasks: queue.SimpleQueue[tuple[Work, torch.futures.Future[Any]] | None] = (
            queue.SimpleQueue()
        )
        self._thread: threading.Thread | None = None
        self._is_busy = False
        self.last_error: Exception | None = None  # the last error that was set on a future
        self.pending: dict[int, Work] = {}  # collectives not yet waited for, by id(), oldest first

    def track(self, work: Work) -> None:
        """Tracks ``work`` for the next barrier, until it completes or is waited for."""
        with suppress(RuntimeError):  # another thread changed the dict during iteration
            while (oldest := next(iter(self.pending.values()), None)) and oldest.is_completed():
                self.pending.pop(id(oldest), None)
        self.pending[id(work)] = work

    def future_of(self, work: Work) -> torch.futures.Future[list[torch.Tensor]]:
        """Returns a future for ``work``. Blocks only briefly.

        If the other ranks are ready, the calling thread runs the operation itself: on busy cores,
        waking another thread takes longer than the operation.
        """
        outputs = work.result()
        devices = {str(output.device) for output in outputs if output.is_cuda}
        future: torch.futures.Future[Any] = torch.futures.Future(devices=[*devices])
        is_quick = (
            self.prefers_inline or sum(output.numel() for output in outputs) <= _MAX_INLINE_NUMEL
        )
        is_next = self._tasks.empty() and not self._is_busy
        # A callback on the completion thread may wait for this future.
        in_callback = threading.current_thread() is self._thread
        if not (in_callback or (is_next and is_quick and work.is_done_within(_INLINE_WAIT_S))):
            self._enqueue(work, future)
        elif _complete(work, future):
            return future
        # PyTorch's C++ code treats an exception set from Python as a result, which crashes DDP. An
        # exception raised by a callback is propagated correctly.
        return future.then(lambda done: done.value()) if is_in_backward() else future

    def _enqueue(self, work: Work, future: torch.futures.Future[Any]) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="hora-futures", daemon=True)
            self._thread.start()
        self._tasks.put((work, future))

    def close(self) -> None:
        """Stops the thread. Call this after the engine has completed all operations."""
        self.pending.clear()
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
    """Returns whether the caller runs inside a backward pass, as DDP's bucket hooks do."""
    return torch._C._current_graph_task_id() != -1


def _complete(work: Work, future: torch.futures.Future[Any]) -> bool:
    """Waits for ``work``, completes ``future``, and returns whether the work succeeded."""
    try:
        work.wait()
    except Exception as error:
        work._completions.last_error = error
        future.set_exception(error)
        return False
    future.set_result(work.result())
    return True


def fill(output: torch.Tensor, result: torch.Tensor) -> None:
    """Copies ``result`` into ``output`` without recording the copy in autograd."""
    with torch.inference_mode() if output.is_inference() else torch.no_grad():
        output.copy_(result.reshape(output.shape))
