"""The module that ``data_parallel`` returns for a module."""

from __future__ import annotations

import copy
import functools
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import nn

from hora.torch.divided.tracing import GRAPH_BREAK_REASON
from hora.torch_patches.dynamo import never_compile_frame

Divide = Callable[[Callable[..., Any]], Callable[..., Any]]

# The methods of nn.Module that return the module itself.
_CHAINED = frozenset(
    """apply bfloat16 cpu cuda double eval float half ipu mtia requires_grad_ share_memory to
    to_empty train type xpu""".split()  # noqa: SIM905
)
_OWN = frozenset({"__call__", "__copy__", "__deepcopy__", "__reduce__", "__reduce_ex__"})
_PREFIX = "module."  # of the keys of nn.DataParallel and DDP
_STATE = "hora.divided"  # not an identifier, so that no attribute of a module has this name


class _State:
    """The attributes of a proxy."""

    def __init__(self, module: nn.Module, divide: Divide, rebuild: Callable[..., Any]) -> None:
        self.module = module
        self.divide = divide
        self.call = divide(module)
        self.rebuild = rebuild
        self._forward: tuple[Any, Callable[..., Any]] | None = None

    def divided_forward(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Returns the same function for the same method, so that it knows its earlier calls."""
        if self._forward is None or self._forward[0] != method:
            self._forward = method, self.divide(method)
        return self._forward[1]


class DividedModule(nn.Module):
    """A proxy whose call is divided. All other attributes are those of the original.

    The original therefore has the only parameters, hooks and submodules, under their own names, and
    its methods call it undivided. ``isinstance`` accepts the proxy for the original's class.
    """

    def __init__(self, module: nn.Module, divide: Divide, rebuild: Callable[..., Any]) -> None:
        """``divide`` wraps a function, and ``rebuild`` returns such a proxy for another module."""
        object.__getattribute__(self, "__dict__")[_STATE] = _State(module, divide, rebuild)

    @never_compile_frame
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Calls the original, with its hooks, on this rank's part of the arguments."""
        return _state_of(self).call(*args, **kwargs)

    __call__._torchdynamo_disable_msg = GRAPH_BREAK_REASON  # type: ignore[attr-defined]
    forward = __call__  # for callers that read the class

    @never_compile_frame
    def __getattribute__(self, name: str) -> Any:
        if name in _OWN:
            return object.__getattribute__(self, name)
        state = _state_of(self)
        if name == "module":
            return state.module
        value = getattr(state.module, name)
        if name == "forward":
            return state.divided_forward(value)
        if name in _LOADERS:
            return _LOADERS[name](state.module, value)
        return (
            _returning(self, state.module, value) if name in _CHAINED and callable(value) else value
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(_state_of(self).module, name)  # raises the original's error

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_state_of(self).module, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(_state_of(self).module, name)

    def __dir__(self) -> list[str]:
        return sorted({*dir(_state_of(self).module), "module"})

    def __repr__(self) -> str:
        return repr(_state_of(self).module)

    def __reduce_ex__(self, _protocol: Any) -> tuple[Any, ...]:
        state = _state_of(self)
        return state.rebuild, (state.module,)

    def __copy__(self) -> Any:
        state = _state_of(self)
        return state.rebuild(copy.copy(state.module))

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        state = _state_of(self)
        return state.rebuild(copy.deepcopy(state.module, memo))


class DividedContainer(DividedModule):
    """The proxy of a module with items, such as ``nn.Sequential``."""

    def __getitem__(self, key: Any) -> Any:
        return _state_of(self).module[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        _state_of(self).module[key] = value

    def __delitem__(self, key: Any) -> None:
        del _state_of(self).module[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(_state_of(self).module)

    def __len__(self) -> int:
        return len(_state_of(self).module)

    def __bool__(self) -> bool:
        return bool(_state_of(self).module)


@never_compile_frame
def _state_of(proxy: DividedModule) -> Any:
    return object.__getattribute__(proxy, "__dict__")[_STATE]


def _returning(proxy: DividedModule, module: nn.Module, method: Callable[..., Any]) -> Any:
    """Returns a method that returns the proxy in place of the original."""

    @functools.wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        result = method(*args, **kwargs)
        return proxy if result is module else result

    return call


def _has_prefix(module: nn.Module, keys: list[Any], path: str) -> bool:
    """Returns whether all keys have ``_PREFIX`` after ``path``, and no key of the module has."""
    if not keys or not all(isinstance(x, str) and x.startswith(path + _PREFIX) for x in keys):
        return False
    return not any(each.startswith(_PREFIX) for each in module.state_dict())


def _loader_of_root(module: nn.Module, load: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a ``load_state_dict`` that accepts ``_PREFIX``, and leaves its argument unchanged."""

    @functools.wraps(load)
    def load_state_dict(state_dict: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(state_dict, Mapping) and _has_prefix(module, list(state_dict), ""):
            versions = getattr(state_dict, "_metadata", {})
            state_dict = OrderedDict((x.removeprefix(_PREFIX), y) for x, y in state_dict.items())
            state_dict._metadata = {
                f"{path}.".removeprefix(_PREFIX).removesuffix("."): version
                for path, version in versions.items()
                if f"{path}.".startswith(_PREFIX)
            }
        return load(state_dict, *args, **kwargs)

    return load_state_dict


def _loader_of_child(module: nn.Module, load: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the same for the method by which a parent loads its own copy of the child's items."""

    def load_child(state_dict: dict[str, Any], path: str, *args: Any, **kwargs: Any) -> Any:
        keys = [each for each in state_dict if each.startswith(path)]
        if _has_prefix(module, keys, path):
            state_dict |= {path + x.removeprefix(path + _PREFIX): state_dict.pop(x) for x in keys}
        return load(state_dict, path, *args, **kwargs)

    return load_child


_LOADERS = {"load_state_dict": _loader_of_root, "_load_from_state_dict": _loader_of_child}
