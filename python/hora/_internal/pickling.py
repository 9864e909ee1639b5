"""Functions and other objects on their way to another process, by cloudpickle.

cloudpickle 3.1.3 and later leave out the file that a function comes from, and a traceback then has
no source lines. Here the file's name travels with the code, and the text, too, where there is no
such file, as for a notebook's cell.
"""

from __future__ import annotations

import io
import linecache
from collections import ChainMap
from collections.abc import Callable
from pathlib import Path
from types import CodeType
from typing import Any, ClassVar

import cloudpickle  # type: ignore[import-untyped]


def dumps(value: object) -> bytes:
    """Returns what ``pickle.loads`` makes ``value`` of again, wherever hora can be imported.

    Raises whatever the ``__reduce__`` of an object in it raises.
    """
    target = io.BytesIO()
    _Pickler(target).dump(value)
    return target.getvalue()


def _reduced(code: CodeType) -> tuple[Callable[..., CodeType], tuple[Any, ...]]:
    make, arguments = cloudpickle.CloudPickler.dispatch_table[CodeType](code)
    name = code.co_filename
    text = [] if Path(name).exists() else linecache.getlines(name)
    return _restored, (make, arguments, name, text)


def _restored(
    make: Callable[..., CodeType], arguments: tuple[Any, ...], name: str, text: list[str]
) -> CodeType:
    if text:
        size = sum(map(len, text))
        linecache.cache.setdefault(name, (size, None, text, name))  # None: never looked for on disk
    return make(*arguments).replace(co_filename=name)


class _Pickler(cloudpickle.CloudPickler):  # type: ignore[misc]
    dispatch_table: ClassVar[Any] = ChainMap(
        {CodeType: _reduced}, cloudpickle.CloudPickler.dispatch_table
    )
