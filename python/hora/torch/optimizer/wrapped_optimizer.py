"""A transparent proxy for a PyTorch optimizer.

Attribute writes reach the wrapped optimizer, and ``isinstance`` accepts the proxy for that
optimizer's class. ``__class__`` reports Horovod's module, which libraries check to avoid wrapping
an optimizer twice.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

import torch

from hora.errors import UsageError
from hora.torch.optimizer.nested_optimizers import add_state_dict_hook_tables
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch_patches import callers

# Attributes that GradScaler sets on an optimizer for one step; see DistributedOptimizer.
_GRAD_SCALER_ATTRIBUTES = frozenset({"found_inf", "grad_scale"})

# The methods that GuardedParameters forwards.
_READS = "__iter__ __reversed__ __getitem__ __add__ copy"
_OTHERS = "__len__ __setitem__ __delitem__ __iadd__ append extend insert pop remove clear sort"

_Function = TypeVar("_Function", bound=Callable[..., Any])


def signature_of(prototype: Callable[..., Any]) -> Callable[[_Function], _Function]:
    """Returns a decorator for a method that forwards ``*args`` and ``**kwargs``.

    ``inspect.signature`` then reports the parameters of ``prototype``. Libraries such as Accelerate
    read them to decide what they may pass.
    """

    def decorate(method: _Function) -> _Function:
        method.__signature__ = inspect.signature(prototype)  # type: ignore[attr-defined]
        return method

    return decorate


if TYPE_CHECKING:
    # The base Any lets a script assign the proxy to the variable that held the wrapped optimizer.
    class _Optimizer(torch.optim.Optimizer, Any): ...  # type: ignore[misc]

else:
    _Optimizer = torch.optim.Optimizer


class WrappedOptimizer(_Optimizer):
    """Owns an optimizer and shares its ``state``, ``param_groups`` and ``defaults`` objects.

    Schedulers and checkpoints therefore work on either object. Attributes annotated in a subclass's
    body are stored on the proxy; all others are forwarded to the wrapped optimizer.
    """

    _inner: torch.optim.Optimizer
    _own: ClassVar[frozenset[str]] = _GRAD_SCALER_ATTRIBUTES

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._own |= frozenset(inspect.get_annotations(cls))

    def _wrap(self, optimizer: torch.optim.Optimizer) -> None:
        # Optimizer.__init__ is skipped because it would create a second state. __getattr__ finds
        # the attributes that it would set (hooks, profiler names) on the wrapped optimizer.
        if isinstance(optimizer, WrappedOptimizer):
            raise UsageError("the optimizer is already distributed; wrap it only once")
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise UsageError(f"expected a torch optimizer, not {type(optimizer).__name__}")
        if not hasattr(optimizer, "param_groups"):
            raise UsageError(
                f"{type(optimizer).__name__} has no param_groups, so its gradients are unknown. "
                "If it wraps another optimizer, pass that one instead"
            )
        add_state_dict_hook_tables(optimizer)
        self._inner = optimizer

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        inner = self._attributes.get("_inner")
        return type(self) if inner is None else _proxy_class(type(inner))  # type: ignore[arg-type]

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        """The wrapped optimizer's attributes, which libraries copy to build their own wrappers."""
        inner = self._attributes.get("_inner")
        # The guards of torch.compile bypass this property, so its tracer must see the same dict.
        is_tracer = callers.is_called_by_dynamo()
        return self._attributes if inner is None or is_tracer else inner.__dict__

    @property
    def _attributes(self) -> dict[str, Any]:
        """The proxy's own attributes."""
        return super().__dict__  # type: ignore[no-any-return]

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        # The default implementation would pickle __class__ instead of the real type.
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
        self._guard_gradients()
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

    def _guard_gradients(self, method: str = "") -> None:
        """Lets a subclass act before a caller gets the groups or a method of the wrapped class."""

    def _guard_method(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Lets a subclass wrap a public method that the wrapped class adds."""
        return method

    def __getattr__(self, name: str) -> Any:
        if name in ("_inner", "_reducer") or name.startswith("__"):
            raise AttributeError(name)  # not built yet, as during unpickling
        value = getattr(self._inner, name)
        if callable(value) and not name.startswith("_"):
            self._guard_gradients(name)  # for example, first_step() of SAM
            return self._guard_method(name, value) if inspect.ismethod(value) else value
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        if name in self._own or self._is_own(name):  # the set lookup is the fast path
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
        """Unscales the gradients, which GradScaler leaves to optimizers that support scaling."""
        scale = self._attributes.get("grad_scale")
        if scale is not None:
            for parameter in parameters_of(self._inner):
                if parameter.grad is not None:
                    parameter.grad.div_(scale)


def _new(kind: type[WrappedOptimizer]) -> WrappedOptimizer:
    """Creates an empty instance for unpickling. Pickles refer to this function by name."""
    return kind.__new__(kind)


@cache
def _proxy_class(inner: type[torch.optim.Optimizer]) -> type:
    return type(inner.__name__, (inner,), {"__module__": "horovod.torch.optimizer"})


class GuardedParameters(list[torch.Tensor]):
    """A stand-in for the "params" of a parameter group, which detects that a script iterates them.

    Forwards to the ``original`` list, and calls ``before_read`` before returning parameters.
    """

    def __init__(self, original: list[torch.Tensor], before_read: Callable[[], None]) -> None:
        super().__init__(original)
        self.original = original
        self.before_read = before_read

    def __radd__(self, other: list[torch.Tensor]) -> list[torch.Tensor]:
        return other + self.copy()

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        return list, (self.original,)


def _forwarding(name: str) -> Callable[..., Any]:
    def method(self: GuardedParameters, *args: Any, **kwargs: Any) -> Any:
        if name in _READS.split():
            self.before_read()
        return getattr(self.original, name)(*args, **kwargs)

    return method


for _name in f"{_READS} {_OTHERS}".split():
    setattr(GuardedParameters, _name, _forwarding(_name))
