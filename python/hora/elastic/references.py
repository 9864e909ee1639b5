"""Pickles in which some objects are stored as references, so that they are not copied."""

from __future__ import annotations

import contextlib
import io
import pickle
from collections.abc import Callable, Iterable
from typing import Any

from hora.core import plain_data
from hora.frameworks import objects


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


def dump_sharing(value: Any, shared: dict[str, Any]) -> bytes:
    """Serializes a value that may refer to the objects in ``shared``."""
    if not objects.may_pickle(None):
        return plain_data.encode(plain_data.check_types(value, "the value"), "the value")
    names = {id(item): name for name, item in shared.items()}
    return dumps(value, lambda item: names.get(id(item)))


def load_sharing(content: bytes, shared: dict[str, Any]) -> Any:
    """Reverses ``dump_sharing``."""
    if not objects.may_pickle(None):
        return plain_data.decode(content)
    return loads(content, shared.__getitem__)
