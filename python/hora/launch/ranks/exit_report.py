"""What a rank says about its own end while it still can."""

from __future__ import annotations

from dataclasses import dataclass

from hora.membership import launcher_protocol as protocol


@dataclass
class ExitReport:
    """``exit_code``: it has failed, and ends with that once its threads have ended."""

    exit_code: int | None = None
    is_consequence: bool = False  # it fails because another rank has
    of: int | None = None  # which one, by its number in the group of today, if it knows
    ended_because: str = ""  # the launcher has ended it, for others that waited for it
    has_worked: bool = False  # another process in its place would begin further on

    def hear(self, said: protocol.Message) -> bool:
        """Records a message. Returns False if it is not about the exit of the rank."""
        match said:
            case protocol.Failure(exit_code):
                self.exit_code = exit_code
            case protocol.MadeProgress():
                self.has_worked = True
            case protocol.SecondaryFailure(ranks):
                self.is_consequence, self.of = True, next(iter(ranks), None)
            case _:
                return False
        return True
