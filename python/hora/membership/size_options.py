"""The names of the options that limit the size of an elastic job, for the advice in messages."""

from __future__ import annotations

import os
from typing import NamedTuple

VARIABLE = "HORA_SIZE_OPTIONS"


class SizeOptions(NamedTuple):
    """The names in one launcher's interface. The defaults are those of horarun."""

    minimum: str = "--min-np"
    maximum: str = "--max-np"

    def variables(self) -> dict[str, str]:
        """Returns the environment in which ``size_options`` returns these names."""
        return {VARIABLE: " ".join(self)}


def size_options() -> SizeOptions:
    """Returns the names that the launcher of this process uses."""
    return SizeOptions(*os.environ.get(VARIABLE, "").split()[:2])
