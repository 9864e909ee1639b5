"""One ``PYTHONHASHSEED`` for all ranks, so that a set of strings has the same order on each."""

from __future__ import annotations

from collections.abc import Mapping

VARIABLE = "PYTHONHASHSEED"
_DEFAULT = "0"  # a constant, so that a resumed job has the order of the job that it continues


def hash_seed_setting(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variable with its value in ``environ``, or else with the default.

    An empty value counts as unset, as it does for Python.
    """
    return {VARIABLE: environ.get(VARIABLE) or _DEFAULT}
