"""Tells optimizers when the script's backward passes begin, nest and end."""

from __future__ import annotations

import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

import torch

from hora.errors import HoraError
from hora.torch.optimizer.backward.empty_passes import is_constant
from hora.torch.optimizer.backward.rounds import Member, reduce_after_pass
from hora.torch.optimizer.reducer.access_watch import is_in_backward
from hora.torch_patches.backward_calls import patch_backward
from hora.torch_patches.dynamo import never_compile

_REPORT_AFTER_S = 10.0  # as for a stall warning


class Observer(Member, Protocol):
    """An optimizer whose gradients a backward pass may accumulate."""

    def _before_pass(self) -> None:
        """Prepares for a pass, which may not reach this optimizer. Must not communicate."""

    def _on_nested_pass(self) -> None:
        """Prepares for gradients that accumulate a second time."""

    def _after_pass(self) -> bool:
        """Returns whether the pass needs a reduction. Must not communicate."""

    def _on_empty_pass(self, has_constant_loss: bool) -> None:
        """Records a pass that has reached no optimizer of the process set. Must not communicate."""


class _Pass:
    """An outermost backward pass. Reentrant checkpointing starts further ones inside it."""

    def __init__(self) -> None:
        self.reached: list[Observer] = []
        self.has_nested = False


_running: dict[int, _Pass] = {}  # by the thread that has called backward()
_observers: weakref.WeakKeyDictionary[Observer, int] = weakref.WeakKeyDictionary()  # their threads


def observe(observer: Observer) -> None:
    """Reports the passes of the calling thread to ``observer``, while it exists."""
    patch_backward(_run)
    _observers[observer] = threading.get_ident()


def enter(observer: Observer) -> bool:
    """Adds an observer to the pass whose hook calls this. Returns False if that pass is unknown."""
    # The hooks of GPU parameters run on a thread of autograd.
    for thread in (threading.get_ident(), _observers[observer], *_running):
        if (current := _running.get(thread)) is not None:
            _observers[observer] = thread
            current.reached.append(observer)
            if current.has_nested:
                observer._on_nested_pass()
            return True
    return False


def end_with_engine(observer: Observer) -> None:
    """Ends a pass for which the script has called autograd's engine directly, unless it raises."""
    torch.autograd.Variable._execution_engine.queue_callback(lambda: _end([observer]))


@never_compile
def _run(engine: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    if not (_observers and kwargs.get("accumulate_grad")):  # autograd.grad() accumulates nothing
        return engine(*args, **kwargs)
    thread = threading.get_ident()
    if thread in _running or (_running and is_in_backward()):
        _begin_nested([_running[thread]] if thread in _running else list(_running.values()))
        return engine(*args, **kwargs)
    observers = _prepare_observers(thread)
    current = _running[thread] = _Pass()
    try:
        result = engine(*args, **kwargs)
    except Exception as error:
        _end_after_error(current.reached, error)
        for observer in observers:  # a new copy could exceed the memory
            observer._empty.drop_copies()
        _track_empty_passes(observers, current.reached, ())
        raise
    except BaseException:  # the process is exiting, and must not wait for other ranks
        for observer in current.reached:
            observer._after_pass()
        raise
    finally:
        del _running[thread]
    _end(current.reached)
    _track_empty_passes(observers, current.reached, args[0] if args else ())
    return result


def _prepare_observers(thread: int) -> list[Observer]:
    observers = []
    for reference in _observers.keyrefs():  # a copy, because another thread may add an observer
        if (observer := reference()) is not None and _observers[observer] == thread:
            observer._before_pass()
            observers.append(observer)
    return observers


def _track_empty_passes(
    observers: list[Observer], reached: list[Observer], losses: Sequence[Any]
) -> None:
    process_sets = {observer._set_id for observer in reached}
    has_constant_loss = not reached and is_constant(losses)
    for observer in observers:
        if observer._set_id not in process_sets:
            observer._on_empty_pass(has_constant_loss)
        if observer._empty.follows_constant:
            observer._empty.copy_gradients(observer._reducer, observer._extra)


def _begin_nested(candidates: list[_Pass]) -> None:
    for outer in candidates:
        if not outer.has_nested:
            outer.has_nested = True
            for observer in outer.reached:
                observer._on_nested_pass()


def _end(reached: list[Observer]) -> None:
    reduce_after_pass([observer for observer in reached if observer._after_pass()])


def _end_after_error(reached: list[Observer], error: Exception) -> None:
    """Reduces what a failed pass has computed, because the script may catch the exception."""
    # The other ranks may be waiting inside the pass, for example in SyncBatchNorm.
    text = "".join(traceback.format_exception(error))
    message = f"hora: backward() will raise this error once all ranks have ended the pass:\n{text}"
    timer = threading.Timer(_REPORT_AFTER_S, sys.stderr.write, [message])
    timer.start()
    if isinstance(error, torch.cuda.OutOfMemoryError):
        for observer in list(_observers):
            observer._reducer.shortage.has_failed_pass = True
    try:
        with suppress(HoraError, torch.cuda.OutOfMemoryError):  # the script gets the first error
            _end(reached)
    finally:
        timer.cancel()
