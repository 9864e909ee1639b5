"""The information that the launcher has about the exit of a rank, apart from its exit status."""

from __future__ import annotations

from dataclasses import dataclass

from hora.errors import ErrorReason


@dataclass
class ExitReport:
    """A rank's own account of its failure, which may arrive long before its process exits."""

    exit_code: int | None = None  # announced by a rank that is itself at fault
    is_secondary: bool = False  # another rank caused the failure
    reason: ErrorReason = ErrorReason.UNSPECIFIED
    ranks: tuple[int, ...] = ()  # the ranks (current generation) that caused a secondary failure
    made_progress: bool = False  # a replacement would resume from a later commit
    eviction_reason: str = ""  # set if the launcher killed the rank because its peers waited
