"""The ``Work`` objects that process group operations return, and their futures."""

from __future__ import annotations

import copy
import queue
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import timedelta
from typing import Any

import torch
from torch._C._distributed_c10d import Work as TorchWork

from hora import _core
from hora.errors import HoraError, StallError, WaitTimeoutError
from hora.membership.root_cause import record_wrapped_error
from hora.torch.distributed import flight_recorder
from hora.torch.distributed.dist_errors import add_dist_class
from hora.torch.distributed.methods import METHODS, gloo_value, tensors_in
from hora.torch.distributed.output_copy import OutputCopy, use_stream

Tensors = list[torch.Tensor]
_INLINE_WAIT_S = 0.0003
_BACKGROUND_WAIT_S = 60.0
_MAX_INLINE_NUMEL = 1 << 15
_SUCCESS = 0  # PyTorch's WorkResult.SUCCESS
_POLL_INTERVAL_S = 0.05
_IDLE_POLLS = 20  # a thread that still polls needs no wakeup for the next work


class _CpuFuture(torch.futures.Future[int]):
    """A future without the Python code of PyTorch's wrappers. Its argument lists no device."""

    __init__ = torch._C.Future.__init__
    set_result = torch._C.Future.set_result


class Work(TorchWork):
    """The base class of hora's works. Subclasses implement ``_wait`` and ``_poll``."""

    method = ""  # the process group method that started the work
    _number = 0
    _is_waited = False
    _future: torch.futures.Future[Tensors] | None = None
    _result_future: torch.futures.Future[int] | None = None
    _unset_results: Any = ()  # a list with _result_future, until one thread pops and completes it
    observer: Callable[[], None] | None = None  # called once, when a caller sees the completion
    after_wait: Callable[[], None] | None = None  # called once, at the end of a successful ``wait``

    def __init__(self, completions: CompletionThread, outputs: Tensors) -> None:
        TorchWork.__init__(self)
        self._completions = completions
        self._outputs = outputs

    def _wait(self, limit_s: float | None) -> None:
        """Blocks until the outputs are written. Raises the operation's error, if any."""
        raise NotImplementedError

    def _poll(self) -> bool:
        """Returns whether the operation has completed, also on the GPU. Never blocks."""
        raise NotImplementedError

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        """Blocks until the outputs are ready. Raises the operation's error, if any.

        For CUDA tensors, the current stream waits instead of the host. A ``timeout`` of zero means
        none. After ``WaitTimeoutError`` the operation is still pending.
        """
        try:
            self._wait(_limit_of(timeout) if timeout else None)
        except WaitTimeoutError:
            raise
        except Exception:
            self._notify()
            raise
        self._is_waited = True
        self._notify()
        if self._future is not None and not self._future.done():
            self._completions.complete(self)
            self._future.wait()  # another thread may be completing it
        if self.after_wait is not None:
            after_wait, self.after_wait = self.after_wait, None
            after_wait()
        return True

    def _notify(self) -> None:
        if self.observer is not None and (observer := vars(self).pop("observer", None)):
            observer()
        if self._unset_results:
            self._set_result()

    def _set_result(self) -> None:
        try:
            future = self._unset_results.pop()
        except IndexError:  # another thread has taken it
            return
        self._completions.watched.pop(id(self), None)
        if not self._is_waited and (error := self.exception()) is not None:
            future.set_exception(error)
        else:
            future.set_result(_SUCCESS)

    def synchronize(self) -> None:
        """Calls ``wait()``."""
        self.wait()

    block_current_stream = synchronize

    def is_completed(self) -> bool:
        """Returns whether the operation has completed, also on the GPU, or has failed."""
        is_done = self._poll()
        if is_done:
            self._notify()
        return is_done

    def is_done_within(self, seconds: float) -> bool:
        """Makes progress for up to ``seconds``. Returns whether ``wait`` would not block."""
        try:
            self._wait(seconds)
        except WaitTimeoutError:
            return False
        except Exception:  # wait() raises the error again
            return True
        return True

    def is_success(self) -> bool:
        """Returns whether the operation has completed without an error."""
        return self.is_completed() and self.exception() is None

    def exception(self) -> Any:
        """Returns the error of a completed operation, or None."""
        try:
            if self.is_completed():
                self._wait(None)
        except Exception as error:
            return error
        return None

    def result(self) -> Tensors:
        """Returns the output tensors."""
        return tensors_in(self._future_value())

    def _future_value(self) -> list[Any]:
        size = self._completions.gloo_size
        return self._outputs if size is None else gloo_value(self.method, self._outputs, size)

    def source_rank(self) -> int:
        """Returns the sender's rank for a receive, or -1."""
        return -1

    def _source_rank(self) -> int:
        return self.source_rank()

    def _get_sequence_number(self) -> int:
        return self._number

    def _get_op_type(self) -> int:
        op_types: Any = torch._C._distributed_c10d.OpType  # type: ignore[attr-defined]
        name = (self.method and METHODS[self.method].op_type) or self.method.upper()
        return int(getattr(op_types, name, op_types.UNKNOWN))

    def get_future(self) -> torch.futures.Future[Tensors]:
        """Returns a future for the outputs. Those of collectives complete in order of creation."""
        if self._future is None:
            self._future = self._completions.future_of(self)
        return self._future

    def get_future_result(self) -> torch.futures.Future[int]:
        """Returns a future that succeeds or fails with the operation.

        PyTorch's flight recorder calls this for every operation. As on Gloo, the future of a send
        or receive completes only in ``wait``.
        """
        if self._result_future is None:
            self._result_future = _CpuFuture(())
            self._unset_results = [self._result_future]
            if self._is_waited:
                self._set_result()
            else:
                self._completions.watch(self)
        return self._result_future

    def as_native(self) -> TorchWork:
        """Returns an equivalent C++ work, for PyTorch code that keeps no Python reference."""
        c10d: Any = torch._C._distributed_c10d
        native: TorchWork = c10d._create_work_from_future(self.get_future())
        return native

    def boxed(self) -> torch.ScriptObject:
        """Returns the work as a script object, which may outlive this Python object."""
        return self.as_native().boxed()


class EngineWork(Work):
    """A collective, send or receive. Only ``_core.GroupCalls`` creates one, and sets its fields."""

    _operation: _core.Operation
    _copy: OutputCopy | None = None
    __init__ = TorchWork.__init__

    def set_staged(self, outputs: Tensors, copy: OutputCopy) -> EngineWork:
        """Records that the work was started on buffers, from which ``copy`` writes ``outputs``."""
        self._outputs = outputs
        self._copy = copy
        if not copy.has_run:
            self._completions.drive(self)
        return self

    def _wait(self, limit_s: float | None) -> None:
        self._operation.wait(limit_s)
        if self._copy is not None:
            self._copy.raise_error()

    def _poll(self) -> bool:
        return self._operation.poll()

    def is_done_within(self, seconds: float) -> bool:
        """Makes progress for up to ``seconds``. Returns whether ``wait`` would not block."""
        try:
            return self._operation.advance(seconds)
        except Exception:  # wait() raises the error again
            return True

    def source_rank(self) -> int:
        """Returns the sender's rank for a receive, or -1."""
        return self._operation.source()


class CompletedWork(Work):
    """The result of every synchronous collective, which has completed when its call returns."""

    _is_waited = True

    def wait(self, timeout: timedelta | float | None = None) -> bool:
        """Returns True."""
        return True

    def _wait(self, limit_s: float | None) -> None:
        pass

    def _poll(self) -> bool:
        return True


class HandleWork(Work):
    """Named operations that were submitted to the group's engine together."""

    def __init__(
        self, completions: CompletionThread, handles: Sequence[_core.Handle], outputs: Tensors
    ) -> None:
        super().__init__(completions, outputs)
        self._handles = handles

    def _wait(self, limit_s: float | None) -> None:
        try:
            for handle in self._handles:
                handle.wait(limit_s)
        except HoraError as error:
            if isinstance(add_dist_class(error), StallError):
                flight_recorder.dump_after_timeout()
            raise

    def _poll(self) -> bool:
        return all(handle.done() for handle in self._handles)


class CombinedWork(Work):
    """A work that completes when all of ``works`` have completed."""

    def __init__(self, completions: CompletionThread, works: Sequence[Work]) -> None:
        super().__init__(completions, [output for work in works for output in work._outputs])
        self._works = works
        self._number = max((work._number for work in works), default=0)

    def _wait(self, limit_s: float | None) -> None:
        for work in self._works:
            work._wait(limit_s)
            work._notify()

    def _poll(self) -> bool:
        return all(work._poll() for work in self._works)

    def is_done_within(self, seconds: float) -> bool:
        """Gives each work up to ``seconds``. Returns whether ``wait`` would not block."""
        return all(work.is_done_within(seconds) for work in self._works)


class CompletionThread:
    """Completes works that no caller waits for, on a thread that starts on first use."""

    def __init__(
        self, *, prefers_inline: bool = False, is_ordered: bool = True, gloo_size: int | None = None
    ) -> None:
        """Without ``is_ordered`` each work gets a thread, so that none delays another."""
        self.gloo_size = gloo_size  # the size of a group whose futures have the values of Gloo's
        self.prefers_inline = prefers_inline  # communication cannot overlap with computation
        self.last_error: Exception | None = None  # the last error that was set on a future
        self._is_ordered = is_ordered
        self._tasks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_busy = False
        self._promises: dict[int, torch.futures.Future[Any]] = {}  # incomplete, by id(work)
        self.watched: dict[int, Work] = {}  # by id(work); a completed work removes itself
        self._polls_left = 0
        self._streams: dict[torch.device, torch.cuda.Stream] = {}

    def runs_inline(self) -> bool:
        """Returns whether the caller should run its allreduce itself, as for a bucket of DDP."""
        return self.prefers_inline and torch._C._current_graph_task_id() != -1

    def drive(self, work: Work) -> None:
        """Writes the outputs of ``work`` when its operation completes, even without a waiter."""

        def task() -> None:
            with self._side_stream(work):
                # Unlike a wait, this does not start the timeout of a send or receive.
                while not work.is_done_within(_BACKGROUND_WAIT_S):
                    pass

        self._enqueue(task)

    def watch(self, work: Work) -> None:
        """Polls a collective, so that its result future completes even without a waiter."""
        if self._is_ordered:
            self.watched[id(work)] = work
            was_idle, self._polls_left = self._polls_left <= 0, _IDLE_POLLS
            if was_idle or self._thread is None:
                self._enqueue(lambda: None)

    def future_of(self, work: Work) -> torch.futures.Future[Tensors]:
        """Returns a future for ``work``. Blocks only briefly.

        If the other ranks are ready, the calling thread runs the operation itself: on busy cores,
        waking another thread takes longer than the operation.
        """
        devices = {str(output.device) for output in work._outputs if output.is_cuda}
        promise = self._promises[id(work)] = torch.futures.Future(devices=[*devices])
        # A callback on the completion thread may wait for this future.
        in_callback = threading.current_thread() is self._thread
        if not (work._is_waited or in_callback or self._completes_quickly(work)):
            self._enqueue(lambda: self.complete(work))
        elif self.complete(work):
            return promise
        # PyTorch's C++ code treats an exception set from Python as a result, which crashes DDP. An
        # exception raised by a callback is propagated correctly.
        return promise.then(lambda done: done.value())

    def complete(self, work: Work) -> bool:
        """Waits for ``work``, completes its future, and returns whether the work succeeded."""
        with self._side_stream(work):
            try:
                work._wait(None)
            except Exception as error:
                work._notify()
                # The copy has no traceback, whose frames would keep tensors and the group alive.
                self.last_error = copy.copy(error) if isinstance(error, HoraError) else error
                record_wrapped_error(error)
                if (promise := self._promises.pop(id(work), None)) is not None:
                    promise.set_exception(error)
                return False
            work._notify()
            if (promise := self._promises.pop(id(work), None)) is not None:
                promise.set_result(work._future_value())
            return True

    def close(self) -> None:
        """Stops the thread. Call this after the engine has completed all operations."""
        if self._thread is not None and self._thread is not threading.current_thread():
            self._tasks.put(None)
            self._thread.join()
            self._thread = None

    def stop(self) -> None:
        """Like ``close``, but does not wait. For a group that is freed without a shutdown."""
        if self._thread is not None:
            self._thread = None
            self._tasks.put(None)

    def _completes_quickly(self, work: Work) -> bool:
        if not self._tasks.empty() or self._is_busy:
            return False
        if any(output.is_cuda for output in work._outputs[:1]):
            return False  # a staged operation would block the caller until its stream is idle
        if not self.prefers_inline and sum(map(torch.numel, work._outputs)) > _MAX_INLINE_NUMEL:
            return False
        return work.is_done_within(_INLINE_WAIT_S)

    def _side_stream(self, work: Work) -> AbstractContextManager[Any]:
        """Selects a stream that may wait for ``work`` without delaying the program's kernels."""
        outputs = work._outputs
        if not outputs or not outputs[0].is_cuda:
            return nullcontext()
        device = outputs[0].device
        if device not in self._streams:
            self._streams[device] = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        return use_stream(self._streams[device])

    def _enqueue(self, task: Callable[[], Any]) -> None:
        if not self._is_ordered:
            threading.Thread(target=task, name="hora-futures", daemon=True).start()
            return
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="hora-futures", daemon=True)
            self._thread.start()
        self._tasks.put(task)

    def _run(self) -> None:
        _core.mark_background_thread()
        next_poll = 0.0
        while True:
            with suppress(queue.Empty):
                is_polling = self._polls_left > 0 or self.watched
                task = self._tasks.get(timeout=_POLL_INTERVAL_S if is_polling else None)
                if task is None:
                    break
                self._is_busy = True
                task()
                self._is_busy = False
                del task
            if time.monotonic() >= next_poll:
                self._poll_watched()
                next_poll = time.monotonic() + _POLL_INTERVAL_S
        self._poll_watched()

    def _poll_watched(self) -> None:
        self._polls_left -= 1
        for work in list(self.watched.values()):
            with self._side_stream(work):
                if not work.is_completed():
                    break  # collectives complete in order


def _limit_of(timeout: timedelta | float) -> float | None:
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    return seconds if seconds > 0 else None
