"""The attributes of models and callbacks that the training changes, and that checkpoints lack."""

from __future__ import annotations

import collections
import contextlib
import copy
import enum
import pickle
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import numpy
import torch
from torch import nn

from hora.recovery.attributes import is_library_class
from hora.recovery.fingerprints import trainable_names
from hora.recovery.loader_state import GENERATORS
from hora.torch.elastic.storage.replication import digest_of
from hora.torch.optimizer.nested_optimizers import preserving_identity

_MAX_VALUES = 200_000  # in one attribute
_MAX_DEPTH = 3  # of the objects that a model or a callback holds
_SCALARS = (type(None), bool, int, float, str, bytes, numpy.number, numpy.bool_, enum.Enum)
_SEQUENCES = (list, tuple, set, frozenset, collections.deque)
_MAPPINGS = (dict, collections.OrderedDict, collections.defaultdict, collections.Counter)
_STATEFUL = (torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, torch.amp.GradScaler)
_MODULE_INTERNALS = frozenset(vars(nn.Module())) - {"training"}


class Owner(NamedTuple):
    """A model, a callback or another object whose attributes a commit covers."""

    value: Any
    has_own_state: bool = False  # the checkpoint has its data, so only scalars are added
    ignored: Collection[str] = ()


class _Attribute(NamedTuple):
    holder: Any
    name: str
    value: Any
    is_reported: bool  # a restart names it if it has changed and cannot be saved


class AttributeState:
    """Saves the attributes that differ from their values at construction. Not thread-safe.

    It covers plain data, tensors and random number generators, also in submodules and in objects
    of the script's own classes. An attribute that never changes is not saved, so a restarted script
    keeps its own paths and settings. It also covers the optimizers and schedulers of these objects,
    this rank's buffers of ``model``, and which of its parameters are trainable.
    """

    def __init__(self, model: nn.Module, owners: Mapping[str, Owner]) -> None:
        self._model = model
        self._owners = owners
        weights = _addresses(model)
        self._initial = {path: _fingerprint(x.value, weights) for path, x in self._find().items()}
        self._objects: dict[str, tuple[Any, int]] | None = None

    def on_set_up(self) -> None:
        """Records the objects that every attempt creates before its first epoch."""
        if self._objects is None:
            self._objects = {path: (x.value, _size(x.value)) for path, x in self._find().items()}

    def dump(self, checkpointed: Collection[Any] = ()) -> dict[str, Any]:
        """Returns the data for ``load``, except for some optimizers. It refers to live values."""
        values = {}
        unchanged = {}
        states = {}
        lost = []
        objects = self._objects or {}
        weights = _addresses(self._model)
        for path, item in self._find().items():
            if isinstance(item.value, _STATEFUL):
                if not any(item.value is each for each in checkpointed):
                    states[path] = item.value.state_dict()
            elif (fingerprint := _fingerprint(item.value, weights)) is None:
                first, size = objects.get(path, (None, 0))
                if item.is_reported and (item.value is not first or _size(first) != size):
                    lost.append(path)
            elif fingerprint != self._initial.get(path):
                values[path] = item.value
            elif isinstance(item.value, int | float | None):
                unchanged[path] = item.value
        return {
            "values": values,
            "unchanged": unchanged,
            "states": states,
            "lost": lost,
            "trainable": trainable_names(self._model),
            "buffers": _persistent_buffers(self._model),
            "structure": _structure(self._model),
        }

    def load(self, saved: Mapping[str, Any], *, only_missing: bool = False) -> list[str]:
        """Restores a ``dump``, or only adds attributes. Returns what it could not restore."""
        found = self._find()
        lost = list(saved["lost"])
        holders = {path.rpartition(".")[0]: item.holder for path, item in found.items()}
        holders |= {name: owner.value for name, owner in self._owners.items()}
        for path, value in saved["values"].items():
            parent, _, name = path.rpartition(".")
            if path in found and not only_missing:
                _assign(found[path], value)
            elif path not in found and parent in holders:
                if not hasattr(holders[parent], name):  # a hook may change the copy in place
                    setattr(holders[parent], name, copy.deepcopy(value) if only_missing else value)
            elif path not in found and not only_missing:
                lost.append(path)
        if only_missing:
            return []
        for path, value in saved["unchanged"].items():  # a repeated hook may have changed it
            if path in found and self._initial.get(path) == [value]:
                setattr(found[path].holder, found[path].name, value)
        for path, state in saved["states"].items():
            if path in found and isinstance(found[path].value, _STATEFUL):
                with preserving_identity(found[path].value):
                    found[path].value.load_state_dict(state)
            else:
                lost.append(path)
        reasons = [f"hora cannot restore {path}. Save it in the checkpoint" for path in lost]
        return reasons + self._load_model(saved)

    def _load_model(self, saved: Mapping[str, Any]) -> list[str]:
        trainable = set(saved["trainable"])
        for name, parameter in self._model.named_parameters():
            parameter.requires_grad_(name in trainable)
        for name, buffer in _persistent_buffers(self._model).items():
            if (own := saved["buffers"].get(name)) is not None and own.shape == buffer.shape:
                buffer.data.copy_(own)  # the checkpoint has the buffers of rank 0
        structure = _structure(self._model)
        changed = [name for name, each in saved["structure"].items() if structure.get(name) != each]
        return [
            f"an earlier epoch has replaced {name or 'the model'}, or has changed its hooks. "
            "Make that change at the start of every epoch that lacks it"
            for name in changed[:1]
        ]

    def _find(self) -> dict[str, _Attribute]:
        known = [owner.value for owner in self._owners.values()]
        known += [*self._model.state_dict(keep_vars=True).values(), *self._model.parameters()]
        seen = {id(item) for item in known}
        found: dict[str, _Attribute] = {}
        for name, owner in self._owners.items():
            found.update(_walk(name, owner, seen, 0))
        return found


def _persistent_buffers(model: nn.Module) -> dict[str, torch.Tensor]:
    entries = model.state_dict(keep_vars=True).items()
    return {name: value for name, value in entries if type(value) is torch.Tensor}


def _structure(model: nn.Module) -> dict[str, tuple[str, int]]:
    """Returns the class and the number of hooks of each module and parameter."""
    parts: dict[str, Any] = dict(model.named_modules()) | dict(model.named_parameters())
    hooks = ("_forward_pre_hooks", "_forward_hooks", "_backward_hooks")
    return {
        name: (type(part).__name__, sum(len(getattr(part, kind, None) or ()) for kind in hooks))
        for name, part in parts.items()
    }


def _walk(path: str, owner: Owner, seen: set[int], depth: int) -> Iterator[tuple[str, _Attribute]]:
    """Yields the attributes of an object and of its parts, except for the objects in ``seen``."""
    holder = owner.value
    values = dict(getattr(owner.value, "__dict__", {}))
    if is_module := isinstance(holder, nn.Module):
        values = {name: item for name, item in values.items() if name not in _MODULE_INTERNALS}
        values |= holder._parameters | holder._buffers | holder._modules
    is_reported = not is_library_class(type(holder))
    for name, value in values.items():
        if name in owner.ignored or id(value) in seen:
            continue
        is_part = isinstance(value, nn.Module) or (depth < _MAX_DEPTH and _is_own_object(value))
        if owner.has_own_state:
            if isinstance(value, _SCALARS):
                yield f"{path}.{name}", _Attribute(holder, name, value, is_reported=False)
        elif is_part:
            seen.add(id(value))
            step = not (is_module and isinstance(value, nn.Module))
            yield from _walk(f"{path}.{name}", Owner(value), seen, depth + step)
        else:
            yield f"{path}.{name}", _Attribute(holder, name, value, is_reported)


def _is_own_object(value: Any) -> bool:
    """Returns whether a value is an object of the script, such as a meter, and holds no data."""
    kind = type(value)
    is_data = hasattr(kind, "__iter__") or hasattr(kind, "__getitem__")
    is_other = is_data or isinstance(value, (type, *_SCALARS)) or not hasattr(value, "__dict__")
    return not (is_other or any(map(is_library_class, kind.__mro__[:-1] or [kind])))


def _size(value: Any) -> int:
    return len(value) if isinstance(value, _SEQUENCES + _MAPPINGS) else 0


def _addresses(model: nn.Module) -> set[int | None]:
    return {_address(item) for item in model.parameters()} - {None, 0}


def _address(value: Any) -> int | None:
    with contextlib.suppress(Exception):  # a lazy or sparse tensor
        return value.untyped_storage().data_ptr() if isinstance(value, torch.Tensor) else None
    return None


def _fingerprint(root: Any, weights: set[int | None]) -> list[Any] | None:
    """Returns a list that changes with the value, or None if the value cannot be saved."""
    leaves: list[Any] = []
    pending = [root]
    while pending:
        value = pending.pop()
        if isinstance(value, _SCALARS):
            leaves.append(value)
        elif type(value) in _SEQUENCES + _MAPPINGS:
            factory = getattr(value, "default_factory", None)
            if len(leaves) + len(value) > _MAX_VALUES or not isinstance(factory, type | None):
                return None
            leaves.append((type(value), len(value)))
            pending += [*value, *value.values()] if isinstance(value, dict) else value
        elif _address(value) in weights or (isinstance(value, nn.Parameter) and value is not root):
            return None  # a copy would no longer follow the parameter
        elif (digest := _digest(value)) is not None:
            leaves.append((digest,))
        else:
            return None
    return leaves


def _digest(value: Any) -> str | None:
    if isinstance(value, torch.Generator):
        value = value.get_state()
    elif isinstance(value, GENERATORS):
        return repr(pickle.dumps(value))
    try:
        if isinstance(value, numpy.ndarray):
            value = torch.tensor(value)
        return digest_of(value.detach()) if type(value) in (torch.Tensor, nn.Parameter) else None
    except Exception:  # a meta tensor, or an array of objects
        return None


def _assign(attribute: _Attribute, value: Any) -> None:
    """Sets an attribute. Keeps the objects that the script or an optimizer may also refer to."""
    current = attribute.value
    is_tensor = isinstance(current, torch.Tensor) and isinstance(value, torch.Tensor)
    is_trained = is_tensor and current.requires_grad and current.is_leaf
    if is_trained or (is_tensor and isinstance(current, nn.Parameter)):
        current.data = value.data
    elif type(current) is type(value) is list:
        current[:] = value
    elif type(current) is type(value) is dict and current is not value:
        current.clear()
        current.update(value)
    elif type(current) is type(value) is torch.Generator:
        current.set_state(value.get_state())
    else:
        setattr(attribute.holder, attribute.name, value)
