"""Makes ``torch.compile`` treat a hora group like a C++ group, whose code it does not compile.

Dynamo compiles every Python frame that starts inside a compiled function, including the methods
that DDP's C++ reducer calls. The marks here cost nothing per call, unlike the wrapper of
``torch.compiler.disable``, and need no import of ``torch._dynamo``. They do not change PyTorch.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any, TypeVar, cast

import torch

_Function = TypeVar("_Function", bound=Callable[..., Any])

_eval_frame: Any = torch._C._dynamo.eval_frame
_NEEDS_WRAPPER = torch.__version__ < "2.11"  # the marks are missing or untested


def never_compile(function: _Function) -> _Function:
    """Makes ``function`` and its callees run eagerly. A compiled caller breaks its graph there."""
    if _NEEDS_WRAPPER:
        return torch._disable_dynamo(function)  # type: ignore[attr-defined, return-value]
    skip = _eval_frame._FrameAction.SKIP
    _eval_frame.set_code_exec_strategy(
        function.__code__, _eval_frame._FrameExecStrategy(skip, skip)
    )
    function._torchdynamo_disable = True  # type: ignore[attr-defined]
    return function


def never_compile_frame(function: _Function) -> _Function:
    """Like ``never_compile``, but the callees of ``function`` may be compiled."""
    if _NEEDS_WRAPPER:
        disable: Any = torch._disable_dynamo  # type: ignore[attr-defined]
        return cast("_Function", disable(function, recursive=False))
    function._torchdynamo_disable = True  # type: ignore[attr-defined]
    return compile_only_inlined(function)


def compile_only_inlined(function: _Function) -> _Function:
    """Makes Dynamo trace ``function`` as a part of its caller, but never as a frame of its own.

    Dynamo treats the layers of ``torch.nn`` like this, because each instance would need a graph.
    """
    if not _NEEDS_WRAPPER:
        actions = _eval_frame._FrameAction
        _eval_frame.set_code_exec_strategy(
            function.__code__, _eval_frame._FrameExecStrategy(actions.SKIP, actions.DEFAULT)
        )
    return function


@functools.cache
def never_compile_methods(*classes: type) -> None:
    """Applies ``never_compile`` to the Python methods of ``classes``, including inherited ones.

    Property getters are excluded, because Dynamo reads a group's name through one.
    """
    members = [member for cls in classes for base in cls.__mro__ for member in vars(base).values()]
    getters = [member.fget for member in members if isinstance(member, property)]
    for member in members:
        if inspect.isfunction(member) and member not in getters:
            never_compile(member)


def has_compiled_code() -> bool:
    """Returns whether the process has called ``torch.compile``, even without running the result."""
    backends = getattr(sys.modules.get("torch._dynamo.eval_frame"), "cached_backends", {})
    return any(map(callable, backends.values()))  # torch.compiler.disable adds None


def running_eagerly() -> AbstractContextManager[Any]:
    """Returns a context in which the results of ``torch.compile`` run their original code."""
    if "torch._dynamo" not in sys.modules:
        return nullcontext()
    return cast("AbstractContextManager[Any]", torch.compiler.set_stance("force_eager"))


@contextmanager
def on_compile_start(function: Callable[[], object]) -> Iterator[None]:
    """Returns a context in which Dynamo calls ``function`` before it traces, if it is imported."""

    def callback(*_arguments: object) -> None:
        function()

    handler = getattr(sys.modules.get("torch._dynamo"), "callback_handler", None)
    if handler is None:
        yield
        return
    handler.register_start_callback(callback)
    try:
        yield
    finally:
        with suppress(ValueError):  # torch.compiler.reset() has removed it
            handler.remove_start_callback(callback)
