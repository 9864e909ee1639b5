"""The releases of PyTorch that hora is tested with. Importing this module does not import torch."""

from __future__ import annotations

import re
import sys

OLDEST = (2, 11)  # for the torch.distributed backend
NEWEST = (2, 16)


def release_of(version: str) -> tuple[int, ...]:
    """Returns the major and the minor number of a version such as "2.16.0+cpu"."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def release_text(release: tuple[int, ...]) -> str:
    """Reverses ``release_of``."""
    return ".".join(map(str, release))


def tested_releases() -> str:
    """Returns the range of tested releases, for messages."""
    return f"{release_text(OLDEST)} to {release_text(NEWEST)}"


def needs_legacy_backend() -> bool:
    """Returns whether the imported PyTorch lacks the base class for Python backends."""
    return not hasattr(sys.modules["torch.distributed"], "BackendBase")
