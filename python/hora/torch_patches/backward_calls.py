"""Wraps ``torch.autograd._engine_run_backward``, through which ``backward()`` calls the engine.

Reason: ``wrap_optimizer`` must complete its reductions before the script continues. The engine's
own callbacks do not run if a pass raises, and run too early if it is nested in another pass.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from enum import IntEnum, auto
from typing import Any, NamedTuple

import torch

from hora.torch_patches.dynamo import never_compile

_autograd: Any = torch.autograd  # typed as Any to allow the patch


class EngineCall(NamedTuple):
    """The arguments of autograd's engine, under its names."""

    tensors: Sequence[Any]  # the tensors or edges at which the pass starts
    grad_tensors: Sequence[torch.Tensor | None]
    keep_graph: bool
    create_graph: bool
    inputs: Sequence[Any]
    allow_unreachable: bool
    accumulate_grad: bool  # False for torch.autograd.grad
    options: Mapping[str, Any]  # the further keywords of later releases


Engine = Callable[[EngineCall], Any]
Handler = Callable[[Engine, EngineCall], Any]


class Layer(IntEnum):
    """The users of the patch, from the innermost to the outermost."""

    DIVIDED_ERRORS = auto()  # the ranks must learn of an error before the optimizer waits for them
    OPTIMIZER = auto()
    LOADER = auto()
    DIVIDED = auto()


class _Layers:
    """The engine, enclosed by the handlers in the order of their layers."""

    def __init__(self) -> None:
        self._original = _autograd._engine_run_backward
        self._handlers: dict[Layer, Handler] = {}
        self._outermost: Engine = self._run_engine
        patched = functools.partial(self._run)  # adds no frame for torch.compile to trace
        _autograd._engine_run_backward = functools.update_wrapper(patched, self._original)

    def add(self, layer: Layer, handler: Handler) -> None:
        self._handlers[layer] = handler
        engine: Engine = self._run_engine
        for _, each in sorted(self._handlers.items()):
            engine = functools.partial(each, engine)
        self._outermost = engine

    @never_compile
    def _run(self, *args: Any, **kwargs: Any) -> Any:
        named = (kwargs.pop(name) for name in EngineCall._fields[len(args) : -1])
        return self._outermost(EngineCall._make((*args, *named, kwargs)))

    def _run_engine(self, call: EngineCall) -> Any:
        *positional, allow_unreachable, accumulate_grad, options = call
        return self._original(
            *positional,
            allow_unreachable=allow_unreachable,
            accumulate_grad=accumulate_grad,
            **options,
        )


_layers = functools.cache(_Layers)


@functools.cache
def patch_backward(layer: Layer, handler: Handler) -> None:
    """Replaces each call of the engine with ``handler(inner layers, call)``, once."""
    _layers().add(layer, handler)
