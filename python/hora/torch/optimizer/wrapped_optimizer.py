"""An optimizer that holds another one and is it, as far as anybody can see.

Attributes that a script sets reach the one that works with them; ``isinstance`` takes it for one
of the wrapped optimizer's class; and the name of its ``__class__`` has Horovod's module in it, by
which libraries tell what has been wrapped already.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable
from functools import cache
from typing import Any, ClassVar

import torch

from hora.errors import UsageError
from hora.torch.optimizer.parameter_names import parameters_of

__all__ = ["WrappedOptimizer"]


# What PyTorch's GradScaler sets on an optimizer for one step; see DistributedOptimizer.
_FOR_ONE_STEP = frozenset({"found_inf", "grad_scale"})


class WrappedOptimizer(torch.optim.Optimizer):
    """Owns an optimizer; ``state``, ``param_groups`` and ``defaults`` are that one's own objects.

    So schedulers, checkpoints and whatever else changes them work on either of the two. What a
    subclass declares in its body is this object's own; other attributes are the wrapped one's.
    """

    _inner: torch.optim.Optimizer
    _own: ClassVar[frozenset[str]] = _FOR_ONE_STEP

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._own |= frozenset(inspect.get_annotations(cls))

    def _hold(self, optimizer: torch.optim.Optimizer) -> None:
        # Optimizer.__init__ is left out on purpose: it would make a second state beside the wrapped
        # one. What it sets up (hooks, names for the profiler) is found by __getattr__.
        if isinstance(optimizer, WrappedOptimizer):
            raise UsageError("this optimizer is distributed already; wrap it only once")
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise UsageError(f"a torch optimizer is needed, not {type(optimizer).__name__}")
        self._inner = optimizer

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        inner = self._attributes.get("_inner")
        return type(self) if inner is None else _class_seen(type(inner))  # type: ignore[arg-type]

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """The wrapped optimizer's: libraries copy it to make another object that is one, too."""
        inner = self._attributes.get("_inner")
        return self._attributes if inner is None else inner.__dict__

    @property
    def _attributes(self) -> dict[str, Any]:
        """This object's own."""
        return super().__dict__

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        # The default one takes __class__ for the class.
        return _new, (type(self),), self.__getstate__()

    @property
    def state(self) -> defaultdict[torch.Tensor, Any]:
        """The wrapped optimizer's state."""
        return self._inner.state

    @state.setter
    def state(self, value: Any) -> None:
        self._inner.state = value

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The wrapped optimizer's parameter groups."""
        self._before_gradients_are_read()
        return self._inner.param_groups

    @param_groups.setter
    def param_groups(self, value: list[dict[str, Any]]) -> None:
        self._inner.param_groups = value

    @property
    def defaults(self) -> dict[str, Any]:
        """The wrapped optimizer's defaults."""
        return self._inner.defaults

    @defaults.setter
    def defaults(self, value: dict[str, Any]) -> None:
        self._inner.defaults = value

    def _before_gradients_are_read(self) -> None:
        """For whoever has something to complete by then."""

    def __getattr__(self, name: str) -> Any:
        if name in ("_inner", "_reducer") or name.startswith("__"):
            raise AttributeError(name)  # not built yet, as during unpickling
        value = getattr(self._inner, name)
        if callable(value) and not name.startswith("_"):
            self._before_gradients_are_read()  # first_step() of sharpness-aware minimisation, say
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self._own or self._is_own(name):  # the first in every step, without a call
            object.__setattr__(self, name, value)
        else:
            setattr(self._inner, name, value)

    def __delattr__(self, name: str) -> None:
        if self._is_own(name):
            object.__delattr__(self, name)
        else:
            delattr(self._inner, name)

    def _is_own(self, name: str) -> bool:
        known = name in self._own or name in self._attributes or hasattr(type(self), name)
        return known or "_inner" not in self._attributes

    def _unscale(self) -> None:
        """Does what GradScaler leaves to an optimizer that supports scaling."""
        scale = self._attributes.get("grad_scale")
        if scale is not None:
            for parameter in parameters_of(self._inner):
                if parameter.grad is not None:
                    parameter.grad.div_(scale)

    def _step_alone(
        self, more: tuple[Any, ...], options: dict[str, Any], closure: Callable[[], Any] | None
    ) -> Any:
        overflow = self._attributes.get("found_inf")  # see DistributedOptimizer
        if overflow is not None and overflow.item():
            return None
        given = () if closure is None and not more else (closure, *more)
        return self._inner.step(*given, **options)

    def state_dict(self) -> dict[str, Any]:
        """The wrapped optimizer's ``state_dict``."""
        return self._inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads into the wrapped optimizer."""
        self._inner.load_state_dict(state_dict)


def _new(kind: type[WrappedOptimizer]) -> WrappedOptimizer:
    """What pickles of a wrapped optimizer begin with; its state comes next."""
    return kind.__new__(kind)


@cache
def _class_seen(inner: type[torch.optim.Optimizer]) -> type:
    return type(inner.__name__, (inner,), {"__module__": "horovod.torch.optimizer"})
