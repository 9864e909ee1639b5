"""Support for optimizers that contain others, such as SAM and Lookahead.

Such an optimizer shares its parameter groups, and sometimes its state, with the inner one.
PyTorch's ``load_state_dict`` replaces these objects, after which a scheduler no longer reaches the
inner optimizer.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer

from hora.torch.optimizer.parameter_names import parameters_in

_STATE_DICT_HOOK_TABLES = (
    "_optimizer_state_dict_pre_hooks",
    "_optimizer_state_dict_post_hooks",
    "_optimizer_load_state_dict_pre_hooks",
    "_optimizer_load_state_dict_post_hooks",
)


def inner_optimizers(optimizer: Optimizer) -> Iterator[Optimizer]:
    """Yields each attribute, and each item of an attribute, that is an optimizer."""
    for value in list(vars(optimizer).values()):
        items = value.values() if isinstance(value, dict) else value
        for item in list(items) if isinstance(value, (dict, list, tuple)) else [value]:
            if isinstance(item, Optimizer):
                yield item


def add_state_dict_hook_tables(optimizer: Optimizer) -> None:
    """Makes PyTorch's ``state_dict`` work for a class that skips PyTorch's constructor."""
    for name in _STATE_DICT_HOOK_TABLES:
        if not hasattr(optimizer, name):
            setattr(optimizer, name, OrderedDict())


def has_detached_groups(optimizer: Optimizer) -> bool:
    """Returns whether ``load_state_dict`` has replaced a group that an inner optimizer still uses.

    The two groups then have the same list of parameters.
    """
    groups = [group for each in _attribute_tables(optimizer) for group in _groups_in(each)]
    return len(set(map(id, groups))) > len({id(parameters_in(group)) for group in groups})


@contextmanager
def preserving_identity(*optimizers: object) -> Iterator[None]:
    """Returns a context in which ``load_state_dict`` takes effect in place.

    Afterwards, ``state``, ``param_groups`` and each group are the same objects as before, with the
    loaded contents. That includes the inner optimizers. Arguments of other types are ignored.
    """
    before = [(each, dict(each), list(_groups_in(each))) for each in _attribute_tables(*optimizers)]
    yield
    replacements = _Replacements()
    for attributes, _, groups in before:
        if len(groups) == len(_groups_in(attributes)):
            for original, loaded in zip(groups, _groups_in(attributes), strict=True):
                replacements.move_contents(loaded, original)
    tables = _attribute_tables(*optimizers)  # the call may have built a new inner optimizer
    for loaded_groups in map(_groups_in, tables):
        loaded_groups[:] = map(replacements.original_of, loaded_groups)
    for attributes, originals, _ in before:
        for name in ("param_groups", "state"):
            replacements.move_contents(attributes.get(name), originals.get(name))
    for attributes in tables:
        attributes.update({name: replacements.original_of(x) for name, x in attributes.items()})


class _Replacements:
    """The lists and dicts that ``load_state_dict`` has created, each with the one it replaces."""

    def __init__(self) -> None:
        self._pairs: dict[int, tuple[object, object]] = {}  # holds both, so that IDs stay unique
        self._cleared: set[int] = set()

    def move_contents(self, loaded: object, original: object) -> None:
        """Gives ``original`` the contents of ``loaded``, and of each other replacement for it."""
        if loaded is original or id(loaded) in self._pairs:
            return
        if isinstance(loaded, list) and isinstance(original, list):
            original[:] = loaded
        elif isinstance(loaded, dict) and isinstance(original, dict):
            if id(original) not in self._cleared:
                self._cleared.add(id(original))
                original.clear()
            original.update(loaded)
        else:
            return
        self._pairs[id(loaded)] = loaded, original

    def original_of(self, value: Any) -> Any:
        """Returns the object that ``value`` has replaced, or else ``value``."""
        return self._pairs[id(value)][1] if id(value) in self._pairs else value


def _attribute_tables(*optimizers: object) -> list[dict[str, Any]]:
    """Returns the ``__dict__`` of each optimizer, and of those inside it at any depth."""
    tables: dict[int, dict[str, Any]] = {}
    pending = [each for each in optimizers if isinstance(each, Optimizer)]
    while pending:
        optimizer = pending.pop(0)
        if id(attributes := vars(optimizer)) not in tables:
            tables[id(attributes)] = attributes
            pending += inner_optimizers(optimizer)
    return list(tables.values())


def _groups_in(attributes: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns an optimizer's own groups. It has none if ``param_groups`` is a property."""
    groups = attributes.get("param_groups")
    return groups if isinstance(groups, list) else []
