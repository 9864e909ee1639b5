"""Keeps the order of collectives on overlapping memory when one of them is staged.

The engine's queue defers a call until earlier calls have finished with its memory. A staged call
also uses the caller's memory outside the engine: it copies its inputs when it starts, and writes
its outputs after the engine has finished. This module defers such calls by the same rule.
"""

from __future__ import annotations

import contextlib
import copy
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import torch

from hora import _core
from hora.errors import InternalError, WaitTimeoutError
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.dist_errors import add_dist_class
from hora.torch.distributed.methods import inputs_of, outputs_of
from hora.torch.distributed.output_copy import hidden_from_torch, use_stream
from hora.torch.distributed.staging import StagedCall
from hora.torch.distributed.work import CompletionThread, Work

Ranges = list[tuple[int, int, bool]]  # (first address, end address, whether it is written)
_OPTIONS = ("asyncOp", "timeout", "reduceOp", "rootRank", "rootTensor")
_SHUTDOWN_WAIT_S = 2.0  # as long as the engine waits for its own pending calls


class CallOrder:
    """Starts the collectives of one group that the extension has passed on to Python.

    An asynchronous call that must wait is deferred, and so are all later calls. The completion
    thread, or any thread that waits for one of them, starts them in order. Thread-safe.
    """

    def __init__(
        self, spec: GroupSpec, calls: _core.GroupCalls, completions: CompletionThread
    ) -> None:
        self._group = spec, calls, completions
        self._calls = calls
        self.completions = completions
        self._deferred: deque[DeferredWork] = deque()
        self._lock = threading.RLock()  # guards changes of _deferred

    def start(self, method: str, arguments: tuple[Any, ...]) -> Work:
        """Starts a call in the long form. Blocks only if the call is synchronous."""
        ranges = _ranges_of(method, arguments)
        if not arguments[-1].asyncOp:
            self.start_deferred(None)
            self._calls.advance_conflicting(ranges, None)
        elif self._deferred or not self._calls.advance_conflicting(ranges, 0):
            return self._defer(method, _snapshot(arguments), ranges)
        return self._start_now(method, arguments, ranges)

    def start_deferred(
        self, limit_s: float | None = _SHUTDOWN_WAIT_S, last: DeferredWork | None = None
    ) -> bool:
        """Starts the deferred calls up to ``last``, or all of them.

        Returns False if one of them has waited for an earlier call for ``limit_s``.
        """
        while (last is None or last.is_deferred) and (first := self._first()) is not None:
            with first.on_callers_stream():
                if not self._calls.advance_conflicting(first.ranges, limit_s):
                    return False
                with self._lock:
                    if first.is_deferred:  # another thread may have started the call
                        self._start_first()
        return True

    def wait_for_all(self) -> None:
        """Waits for all earlier collectives. For CUDA tensors, the current stream then waits."""
        self.start_deferred(None)
        all_memory = (1, sys.maxsize, True)  # a range that starts at 0 counts as empty
        self._calls.advance_conflicting([all_memory], None)

    def _first(self) -> DeferredWork | None:
        with self._lock:
            return self._deferred[0] if self._deferred else None

    def _start_first(self) -> None:
        try:
            self._deferred[0].start(self._start_now)
        finally:
            self._deferred.popleft()
            self._calls.set_has_deferred_calls(bool(self._deferred))

    def _defer(self, method: str, arguments: tuple[Any, ...], ranges: Ranges) -> Work:
        work = DeferredWork(self, method, arguments, ranges)
        with self._lock:
            self._deferred.append(work)
            self._calls.set_has_deferred_calls(True)
        self.completions.drive(work)
        return work

    def _start_now(self, method: str, arguments: tuple[Any, ...], ranges: Ranges) -> Work:
        work: Work | None = self._calls.call(method, arguments, method, None, None)
        if work is None:
            work = StagedCall(self._group, method, arguments).start()
            self._calls.add_staged_outputs(work._number, [each for each in ranges if each[2]])
        return work


class DeferredWork(Work):
    """An asynchronous collective that starts once the earlier ones have finished with its memory.

    ``wait`` raises the errors that the call itself would otherwise have raised.
    """

    def __init__(
        self, order: CallOrder, method: str, arguments: tuple[Any, ...], ranges: Ranges
    ) -> None:
        super().__init__(order.completions, outputs_of(method, arguments))
        self.method = method
        self.ranges = ranges
        self.is_deferred = True
        self._order = order
        self._arguments = arguments
        devices = [each.device for each in _tensors_of(method, arguments) if each.is_cuda]
        self._stream = torch.cuda.current_stream(devices[0]) if devices else None
        self._started: Work | Exception = InternalError(f"{method}: a signal interrupted the call")

    def on_callers_stream(self) -> contextlib.AbstractContextManager[None]:
        """Selects the CUDA stream that was current at the call, if it has CUDA tensors."""
        return contextlib.nullcontext() if self._stream is None else use_stream(self._stream)

    def start(self, start_now: Callable[[str, tuple[Any, ...], Ranges], Work]) -> None:
        """Starts the call with ``start_now``."""
        try:
            with hidden_from_torch():
                work = start_now(self.method, self._arguments, self.ranges)
            self._started = work
            self._outputs = work._outputs
            self._number = work._number
        except Exception as error:
            self._started = error
        finally:
            self.is_deferred = False
            self._arguments = ()

    def _wait(self, limit_s: float | None) -> None:
        if not self._order.start_deferred(limit_s, self):
            raise add_dist_class(
                WaitTimeoutError(
                    f"{_core.method_names(self.method)[0]}: wait timed out after {limit_s:g} s. "
                    "The operation is still pending; wait again"
                )
            )
        if isinstance(self._started, Exception):
            raise self._started
        self._started._wait(limit_s)

    def _poll(self) -> bool:
        return self._order.start_deferred(0, self) and (
            isinstance(self._started, Exception) or self._started._poll()
        )


def _tensors_of(method: str, arguments: tuple[Any, ...]) -> Iterator[torch.Tensor]:
    operands = (*outputs_of(method, arguments), *inputs_of(method, arguments))
    return (each for each in operands if isinstance(each, torch.Tensor))


def _ranges_of(method: str, arguments: tuple[Any, ...]) -> Ranges:
    sides = (outputs_of(method, arguments), True), (inputs_of(method, arguments), False)
    with torch._C.DisableTorchFunction():
        return [
            (begin, end, is_written)
            for tensors, is_written in sides
            for tensor in tensors
            for begin, end in _memory_of(tensor)
        ]


def _memory_of(tensor: Any) -> list[tuple[int, int]]:
    """Returns address ranges that contain the elements of a tensor. Never raises."""
    # A sparse result replaces the memory of its tensor, so the object itself counts too.
    itself = [(id(tensor), id(tensor) + 1)]
    try:
        if tensor.is_sparse:
            return itself + _memory_of(tensor._indices()) + _memory_of(tensor._values())
        if tensor.numel() == 0:
            return []
        steps = zip(tensor.shape, tensor.stride(), strict=True)
        elements = 1 + sum((size - 1) * stride for size, stride in steps)
        return [(tensor.data_ptr(), tensor.data_ptr() + elements * tensor.element_size())]
    except (AttributeError, RuntimeError):  # StagedCall reports an unsupported operand
        return itself


def _snapshot(arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Copies the lists and the options of a call, which the caller may change afterward."""

    def copy_lists(operand: Any) -> Any:
        return [copy_lists(item) for item in operand] if isinstance(operand, list) else operand

    *operands, opts = arguments
    values = {name: copy.copy(getattr(opts, name)) for name in _OPTIONS if hasattr(opts, name)}
    return (*map(copy_lists, operands), SimpleNamespace(**values))
