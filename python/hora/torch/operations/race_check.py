"""``HORA_CHECK_TENSORS=1``: finds scripts that touch a tensor while an operation uses it.

The engine then works on copies, so that nothing a script does can make it write to freed memory.
``submit`` and ``run`` are those of ``_core``, with these checks where they are on.
"""

from __future__ import annotations

import os
import threading
import warnings
from typing import Any
from weakref import WeakSet

import torch

from hora import _core, runtime
from hora.config.env_vars import value_of
from hora.errors import HoraError, UsageError
from hora.torch.operations.handle import Handle
from hora.torch.operations.validation import ALLREDUCE, BROADCAST, REDUCESCATTER, Options, title

ENABLED = value_of("HORA_CHECK_TENSORS", os.environ) == "1"


class _Loan:
    """A tensor from the start of its operation until somebody has waited for that."""

    def __init__(self, tensor: torch.Tensor, operation: str, is_written: bool) -> None:
        self._tensor, self._operation, self._is_written = tensor, operation, is_written
        self._memory = _memory_of(tensor)
        self.copy = tensor.detach().clone()
        self._before = self.copy.clone()

    def refuse_overlap(self, other: _Loan) -> None:
        """Raises UsageError if one of both writes what the other one uses."""
        mine, theirs = self._memory, other._memory
        overlaps = max(mine.start, theirs.start) < min(mine.stop, theirs.stop)
        if overlaps and (self._is_written or other._is_written):
            raise self._error(f"shares memory with {other._operation}", "wait for that one first")

    def give_back(self) -> None:
        """With the result. Raises UsageError if the tensor is not as it was."""
        tensor, advice = self._tensor, "wait for the handle first"
        if _memory_of(tensor) != self._memory or tensor.shape != self._before.shape:
            raise self._error("was resized or got other memory meanwhile", advice)
        if not any(_bytes_of(tensor).equal(_bytes_of(one)) for one in (self._before, self.copy)):
            raise self._error("was changed meanwhile", advice)
        if self._is_written:
            tensor.data.copy_(self.copy)

    def _error(self, what: str, advice: str) -> UsageError:
        where = f"{self._operation} on rank {runtime.rank()}"
        return UsageError(f"{where}: its tensor {what}; {advice}, or pass tensor.clone()")


_open: WeakSet[_Loan] = WeakSet()
_lock = threading.Lock()  # of those


class _CheckedHandle(Handle[Any]):
    """Gives the tensors back when the script learns that the operation is done."""

    def __new__(cls, inner: Handle[Any], *_: Any) -> _CheckedHandle:
        return super().__new__(cls, inner)

    def __init__(self, inner: Handle[Any], loans: list[_Loan], in_place: Any) -> None:
        self._inner, self._loans, self._in_place = inner, loans, in_place
        with _lock:
            _open.update(loans)

    def wait(self, timeout: float | None = None) -> Any:
        """As for every handle."""
        try:
            result = self._inner.wait(timeout)
        finally:
            loans = self._take_loans() if self.completed() else []
        for loan in loans:
            loan.give_back()
        return result if self._in_place is None else self._in_place

    def done(self) -> bool:
        """As for every handle."""
        if not self._inner.done():
            return False
        if not self._has_failed():
            self.wait()
        return True

    poll = done

    def _has_failed(self) -> bool:
        try:
            self._inner.wait()
        except HoraError:
            return True
        return False

    def _take_loans(self) -> list[_Loan]:
        with _lock:
            loans, self._loans = self._loans, []
            _open.difference_update(loans)
        return loans

    def __del__(self) -> None:
        if self._loans and self._in_place is not None:
            words = f"nobody has waited for '{self.name}', so its tensor does not get the result"
            warnings.warn(f"HORA_CHECK_TENSORS: {words}", RuntimeWarning, stacklevel=2)


def _memory_of(tensor: torch.Tensor) -> range:
    return range(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes)


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def _warn_unless_finite(tensor: torch.Tensor, operation: str) -> None:
    """Only a warning: with a loss scale, such numbers are part of training."""
    values = tensor.detach().float() if tensor.element_size() == 1 else tensor.detach()
    if len(odd := values.isfinite().logical_not().nonzero()):
        index = odd[0].tolist()
        words = f"rank {runtime.rank()} brings {values[tuple(index)].item()} at index {index}"
        warnings.warn(f"{operation}: {words}", RuntimeWarning, stacklevel=4)


def _submit(  # noqa: PLR0917 - the core's signature
    name: str | None, given: Any, made: Any, options: Options, grouped: bool = False,
    will_wait: bool = False, /,
) -> Any:  # fmt: skip
    tensors = list(given) if grouped else [given]
    if not all(map(_core.can_read, tensors)):
        return None
    operation, in_place = title(options.kind, name), made is given
    for tensor in tensors if options.kind in (ALLREDUCE, REDUCESCATTER) else ():
        _warn_unless_finite(tensor, operation)
    loans = [_Loan(tensor, operation, in_place) for tensor in tensors]
    with _lock:
        others = list(_open)
    for loan in loans if options.kind != BROADCAST else ():  # tied weights get the same twice
        for other in others:
            loan.refuse_overlap(other)
        others.append(loan)
    copies: Any = [loan.copy for loan in loans] if grouped else loans[0].copy
    handle = _core.submit(name, copies, copies if in_place else made, options, grouped, will_wait)
    if handle is None:
        return None
    for tensor in tensors if in_place else ():
        torch.autograd.graph.increment_version(tensor)
    return _CheckedHandle(handle, loans, given if in_place else None)


def _run(name: str | None, given: Any, made: Any, options: Options, /) -> Any:
    handle = _submit(name, given, made, options, False, True)
    return None if handle is None else handle.wait()


submit = _submit if ENABLED else _core.submit
run = _run if ENABLED else _core.run
