"""Optimizer steps on a subset of the parameters, and the check that such steps are safe.

``ShardedUpdate`` and ``step_in_backward`` split one step into several. That changes the result of
an optimizer that combines values of several parameters, such as a global gradient norm. They
therefore split only the steps that the tests verify, or that the user declares independent.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
from torch import optim

_Function = TypeVar("_Function", bound=Callable[..., Any])

# Subclasses are not included, because they can compute anything in their step.
ELEMENTWISE = frozenset({
    optim.Adadelta, optim.Adagrad, optim.Adam, optim.Adamax, optim.AdamW, optim.ASGD, optim.NAdam,
    optim.RAdam, optim.RMSprop, optim.Rprop, optim.SGD,
})  # fmt: skip
VERIFIED = ELEMENTWISE | {optim.Adafactor} | ({optim.Muon} if hasattr(optim, "Muon") else set())

# The modules that define the steps of the verified classes, their decorators, and the wrapper that
# a learning-rate scheduler adds.
_STEP_MODULES = ("torch.optim.", "torch.utils._contextlib")

_DECLARE = (
    "If the optimizer updates each parameter independently of all others, pass "
    "independent_parameters=True to DistributedOptimizer"
)
_CANNOT_DECLARE = "independent_parameters=True does not apply to this optimizer"

_dynamo_callback = getattr(torch._C._dynamo.eval_frame, "get_eval_frame_callback", lambda: None)


def is_compiling() -> bool:
    """Returns whether the caller runs inside ``torch.compile``, even after a graph break."""
    return torch.compiler.is_compiling() or _dynamo_callback() is not None


def eager(function: _Function) -> _Function:
    """Excludes ``function`` and its callees from ``torch.compile``."""
    return torch._disable_dynamo(function)  # type: ignore[return-value]


class SplitCheck:
    """Decides whether the step of an optimizer may be split, and warns once if it may not."""

    def __init__(self, optimizer: optim.Optimizer, feature: str, *, is_declared: bool) -> None:
        self._optimizer, self._feature, self._is_declared = optimizer, feature, is_declared
        self._has_warned = False

    def accepts_class(self) -> bool:
        """Returns whether the optimizer's class is safe. All ranks get the same result."""
        optimizer = self._optimizer
        name = f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"
        if isinstance(optimizer, optim.LBFGS):
            return self.reject(f"{name} needs all parameters at once", _CANNOT_DECLARE)
        if type(optimizer) in VERIFIED:
            return True
        if _is_wrapper(optimizer):
            return self.reject(f"{name} wraps another optimizer", _CANNOT_DECLARE)
        return self._is_declared or self.reject(f"{name} is not a verified class of torch.optim")

    def accepts_step(self, *, is_compiled: bool = False) -> bool:
        """Returns whether the current step is safe. The result can differ between ranks."""
        if self._is_declared:
            return True
        if is_compiled:
            return self.reject("step() runs inside torch.compile")
        return _has_original_step(self._optimizer) or self.reject(
            f"the step of {type(self._optimizer).__name__} is patched or compiled"
        )

    def is_elementwise(self) -> bool:
        """Returns whether the step may also be split within a parameter."""
        return type(self._optimizer) in ELEMENTWISE and _has_original_step(self._optimizer)

    def reject(self, reason: str, advice: str = _DECLARE) -> bool:
        """Returns False. The first call warns."""
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"{self._feature} falls back to AllReduce(), because {reason}. {advice}",
                stacklevel=2,
            )
        return False


def _is_wrapper(optimizer: optim.Optimizer) -> bool:
    """Returns whether an attribute, or an item of one, is another optimizer."""
    for value in vars(optimizer).values():
        items = value.values() if isinstance(value, dict) else value
        for item in items if isinstance(value, (dict, list, tuple)) else [value]:
            if isinstance(item, optim.Optimizer):
                return True
    return not hasattr(optimizer, "_optimizer_state_dict_post_hooks")  # __init__ was skipped


def _has_original_step(optimizer: optim.Optimizer) -> bool:
    """Returns whether ``optimizer.step`` runs only PyTorch's code for the optimizer's class."""
    *wrappers, innermost = _layers(optimizer.step)
    *class_wrappers, original = _layers(type(optimizer).step)
    # functools.wraps copies __module__, but not __globals__.
    return innermost is original and all(
        getattr(layer, "__globals__", {}).get("__name__", "").startswith(_STEP_MODULES)
        for layer in (*wrappers, *class_wrappers, original)
    )


def _layers(function: Any) -> Iterator[Any]:
    """Yields a function and the functions that it wraps."""
    while function is not None:
        function = function.__func__ if inspect.ismethod(function) else function
        yield function
        function = getattr(function, "__wrapped__", None)
