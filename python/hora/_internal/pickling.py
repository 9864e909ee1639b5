"""Serialization with cloudpickle that preserves source lines in tracebacks.

cloudpickle 3.1.3 and later omit the file name of a function's code. This pickler stores the name,
and also the source text if no such file exists, as for a notebook cell.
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
    """Pickles ``value``. ``pickle.loads`` can load the result wherever hora is installed."""
    target = io.BytesIO()
    Pickler(target).dump(value)
    return target.getvalue()


def _reduce_code(code: CodeType) -> tuple[Callable[..., CodeType], tuple[Any, ...]]:
    make, arguments = cloudpickle.CloudPickler.dispatch_table[CodeType](code)
    name = code.co_filename
    text = [] if Path(name).exists() else linecache.getlines(name)
    return _restored, (make, arguments, name, text)


# Pickles refer to this function by name.
def _restored(
    make: Callable[..., CodeType], arguments: tuple[Any, ...], name: str, text: list[str]
) -> CodeType:
    if text:
        size = sum(map(len, text))
        # With an mtime of None, linecache does not check the file on disk.
        linecache.cache.setdefault(name, (size, None, text, name))
    return make(*arguments).replace(co_filename=name)


class Pickler(cloudpickle.CloudPickler):  # type: ignore[misc]
    """The pickler of ``dumps``."""

    dispatch_table: ClassVar[Any] = ChainMap(
        {CodeType: _reduce_code}, cloudpickle.CloudPickler.dispatch_table
    )
