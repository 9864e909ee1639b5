"""Serializes plain data as JSON, without pickle.

Plain data is None, bool, int, float, str, tensors, and lists, tuples and dicts of these, with
scalar keys. Tuples, integer keys, ``Counter`` and every bit of a float are preserved. Other
subclasses become their base class. The caller defines what a tensor is, and transfers its memory.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from typing import Any

from hora.errors import UsageError

_SCALARS = (bool, int, float, str, type(None))
_EXACT = (*_SCALARS, dict, OrderedDict, Counter, list, tuple)

# Maps a value and its path to the description of a tensor, or to None for any other value.
DescribeTensor = Callable[[Any, str], "list[Any] | None"]


def encode(data: Any, where: str, describe: DescribeTensor = lambda _value, _path: None) -> bytes:
    """Returns the JSON text.

    Raises ``UsageError`` with the path (``where['state'][0]…``) and type of an unsupported value.
    """
    return json.dumps(_encode(data, where, describe)).encode()


def decode(text: bytes, make_tensor: Callable[[list[Any]], Any] = list) -> Any:
    """Returns the data, with the result of ``make_tensor`` for each description of a tensor."""
    return _decode(json.loads(text), make_tensor)


def check_types(data: Any, where: str, tensor_types: tuple[type, ...] = ()) -> Any:
    """Returns ``data``. Raises ``UsageError`` for types that need pickle, such as named tuples."""
    if type(data) not in _EXACT and not isinstance(data, tensor_types):
        raise UsageError(
            f"{where} is of type {type(data).__name__}, which needs pickle: with HORA_NO_PICKLE=1, "
            "objects and elastic states may hold only numbers, strings, lists, tuples, dicts and "
            "tensors"
        )
    if isinstance(data, (dict, list, tuple)):
        for key, value in data.items() if isinstance(data, dict) else enumerate(data):
            check_types(value, f"{where}[{key!r}]", tensor_types)
    return data


def leaves(data: Any, *path: Any) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yields the keys and the value of each item in nested containers, except for scalars."""
    if isinstance(data, (dict, list, tuple)):
        for key, value in data.items() if isinstance(data, dict) else enumerate(data):
            if not isinstance(value, _SCALARS):
                yield from leaves(value, *path, key)
    else:
        yield path, data


def _encode(data: Any, where: str, describe: DescribeTensor) -> Any:
    # Every non-scalar becomes {"<tag>": …}, so user data cannot be mistaken for a tag.
    if isinstance(data, _SCALARS):
        return data
    if (description := describe(data, where)) is not None:
        return {"tensor": description}
    if isinstance(data, dict):
        for key in data:
            if type(key) not in _SCALARS:
                raise UsageError(
                    f"{where} has a key of unsupported type {type(key).__name__}: {key!r}"
                )
        return {
            "counter" if isinstance(data, Counter) else "dict": [
                [key, _encode(value, f"{where}[{key!r}]", describe)] for key, value in data.items()
            ]
        }
    if isinstance(data, (list, tuple)):
        items = [_encode(value, f"{where}[{index}]", describe) for index, value in enumerate(data)]
        return {"tuple" if isinstance(data, tuple) else "list": items}
    raise UsageError(
        f"{where} is of type {type(data).__name__}, which is neither plain data nor a tensor"
    )


def _decode(node: Any, make_tensor: Callable[[list[Any]], Any]) -> Any:
    if not isinstance(node, dict):
        return node
    ((tag, content),) = node.items()
    if tag == "tensor":
        return make_tensor(content)
    if tag in ("dict", "counter"):
        found = {key: _decode(value, make_tensor) for key, value in content}
        return Counter(found) if tag == "counter" else found
    items = [_decode(value, make_tensor) for value in content]
    return tuple(items) if tag == "tuple" else items
