"""The fields of a collated batch, and the selection of some by ``divided``."""

from __future__ import annotations

import numbers
from collections.abc import Mapping, Sequence
from typing import Any

from hora.errors import UsageError
from hora.torch.parts.containers import Path, flatten, is_container, items_of

Names = tuple[int | str, ...]


def is_text_column(value: Any) -> bool:
    """Returns whether ``value`` is what ``default_collate`` makes of strings."""
    return type(value) in (list, tuple) and bool(value) and isinstance(value[0], (str, bytes))


def columns_of(batch: Any) -> list[tuple[Path, Any]]:
    """Returns the values in a result of ``default_collate`` that have one item per sample."""
    return flatten(batch, lambda value: is_container(value) and not is_text_column(value))


def checked_names(divided: Any) -> Names:
    """Returns the argument ``divided`` as a tuple, or raises ``UsageError``."""
    if divided is None:
        return ()
    names = (
        list(divided) if isinstance(divided, (list, tuple, set, frozenset, range)) else [divided]
    )
    if any(isinstance(x, bool) or not isinstance(x, (numbers.Integral, str)) for x in names):
        raise UsageError(
            f"parallel_loader: divided is {divided!r}. Pass the index or the key of a field of the "
            'batch, or a list of them, as in divided=0 or divided=["image", "mask"]'
        )
    return tuple(each if isinstance(each, str) else int(each) for each in names)


def name_of(batch: Any, path: Path, names: Sequence[int | str]) -> int | str | None:
    """Returns the item of ``names`` that selects a column. A batch without fields is field 0."""
    if not path:
        return 0 if 0 in names else None
    step = path[0]
    aliases = [step.key]
    if not isinstance(batch, Mapping):
        aliases += step.position, step.position - len(batch)
    return next((each for each in names if each in aliases), None)


def field_names(batch: Any) -> list[Any]:
    """Returns the indices or keys of the fields."""
    has_fields = is_container(batch) and not is_text_column(batch)
    return [step.key for step, _ in items_of(batch)] if has_fields else [0]
