"""Runs code before and after the script's own signal handlers."""

from __future__ import annotations

import functools
import importlib
import signal
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from types import FrameType
from typing import Any

_Context = Callable[[], AbstractContextManager[None]]
_contexts: dict[int, list[_Context]] = {}


class _WrappedHandler:
    """A script's handler. The script never sees this wrapper."""

    def __init__(self, handler: Callable[[int, FrameType | None], Any]) -> None:
        self.handler = handler

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        with ExitStack() as stack:
            for context in _contexts[signum]:
                stack.enter_context(context())
            self.handler(signum, frame)


@functools.cache
def wrap_handlers(signum: int, context: _Context) -> None:
    """Runs the current and all later Python handlers of a signal inside ``context()``."""
    _patch_signal_module()
    _contexts.setdefault(signum, []).append(context)
    if callable(current := signal.getsignal(signum)):
        with suppress(ValueError):  # only the main thread may set a handler
            signal.signal(signum, current)


@functools.cache
def _patch_signal_module() -> None:
    # The functions of ``signal`` call these, also if the script has imported them by name.
    module: Any = importlib.import_module("_signal")
    set_handler = module.signal
    get_handler = module.getsignal

    def set_wrapped_handler(signum: int, handler: Any) -> Any:
        if signum in _contexts and callable(handler):
            handler = _WrappedHandler(handler)
        return _unwrap(set_handler(signum, handler))

    module.signal = set_wrapped_handler
    module.getsignal = lambda signum: _unwrap(get_handler(signum))


def _unwrap(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _WrappedHandler) else handler
