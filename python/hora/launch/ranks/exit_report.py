"""What a rank says about its own end while it still can."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass
class LastWords:
    """``exit_code``: it has failed, and ends with that once its threads have ended."""

    exit_code: int | None = None
    is_consequence: bool = False  # it fails because another rank has
    of: int | None = None  # which one, by its number in the group of today, if it knows
    ended_because: str = ""  # the launcher has ended it, for others that waited for it
    has_worked: bool = False  # another process in its place would begin further on

    def hear(self, said: Mapping[str, Any]) -> bool:
        """Takes note of a message; whether it was about this."""
        if "fails_with" in said:
            self.exit_code = int(said["fails_with"])
        elif "ended_because" in said:
            self.ended_because = str(said["ended_because"])
        elif "has_worked" in said:
            self.has_worked = True
        elif said.get("is_consequence"):
            self.is_consequence, self.of = True, said.get("of")
        else:
            return False
        return True
