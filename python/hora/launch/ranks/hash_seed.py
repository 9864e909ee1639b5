"""One ``PYTHONHASHSEED`` for all ranks, so that a set of strings has the same order on each."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Mapping

VARIABLE = "PYTHONHASHSEED"
_SEED_BYTES = 4  # Python accepts seeds below 2**32


def hash_seed_setting(environ: Mapping[str, str], shared: str | None = None) -> dict[str, str]:
    """Returns the variable with its value in ``environ``, or else with a new random seed.

    Launchers that do not communicate derive the same seed from a text that they have ``shared``.
    An empty value counts as unset, as it does for Python.
    """
    if given := environ.get(VARIABLE):
        return {VARIABLE: given}
    source = secrets.token_hex() if shared is None else shared
    digest = hashlib.sha256(f"{VARIABLE} {source}".encode()).digest()
    return {VARIABLE: str(int.from_bytes(digest[:_SEED_BYTES], "big"))}
