"""Pickles in which some objects are stored as references, so that they are not copied."""

from __future__ import annotations

import contextlib
import io
import pickle
from collections.abc import Callable, Iterable
from typing import Any


def dumps(value: Any, describe: Callable[[Any], Any]) -> bytes:
    """Pickles ``value``. Each object in it is replaced with ``describe(object)``, unless None."""

    def dump(base: Any) -> bytes:
        class Pickler(base):  # type: ignore[misc]
            def persistent_id(self, item: Any) -> Any:
                return describe(item)

        file = io.BytesIO()
        Pickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
        return file.getvalue()

    try:
        return dump(pickle.Pickler)  # cloudpickle would copy the classes that the script defines
    except (pickle.PicklingError, AttributeError):
        import cloudpickle  # type: ignore[import-untyped]

        return dump(cloudpickle.Pickler)


def array_bytes(value: Any, shared: Iterable[Any]) -> int:
    """Returns the size of the arrays and tensors in ``value``, without copying them.

    Omits the objects in ``shared``. The result may be too small if ``value`` cannot be pickled.
    """
    sizes = dict.fromkeys(map(id, shared), 0)

    def describe(item: Any) -> int | None:
        if hasattr(type(item), "nbytes"):
            sizes.setdefault(id(item), int(item.nbytes))
        return sizes.get(id(item))

    with contextlib.suppress(Exception):
        dumps(value, describe)
    return sum(sizes.values())


def loads(content: bytes, resolve: Callable[[Any], Any]) -> Any:
    """Reverses ``dumps``. ``resolve`` returns the object for a description."""

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, description: Any) -> Any:
            return resolve(description)

    return Unpickler(io.BytesIO(content)).load()
