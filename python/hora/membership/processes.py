"""The ancestors of this process, which the core reads from /proc."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import NamedTuple

from hora.membership import native


class Ancestor(NamedTuple):
    """An ancestor process. The kernel truncates ``name`` to 15 characters."""

    pid: int
    name: str
    argv: tuple[str, ...]


def ancestors() -> Iterator[Ancestor]:
    """Yields the parent and then its ancestors. Stops before process 1 or an unreadable process."""
    return map(Ancestor._make, native.ancestors(os.getppid()))
