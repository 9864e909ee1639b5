"""Errors of a group call its ranks by their numbers in the job, as users know them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from hora.errors import HoraError

__all__ = ["in_job"]

_OF_JOB = "increase HORA_STALL_ABORT_SECONDS"
_RANKS = re.compile(r"\b(ranks?) (\d+(?:(?:-|, | and )\d+)*)\b")


def in_job(error: HoraError, ranks: Sequence[int]) -> HoraError:
    """The same error; ``ranks`` has the number in the job of each rank of the group."""
    text = str(error).replace(_OF_JOB, "give the group a longer timeout")
    if list(ranks) == list(range(len(ranks))):
        return type(error)(text, reason=error.reason, ranks=error.ranks)

    def named(found: re.Match[str]) -> str:
        numbers = list(_numbers(found[2]))
        if max(numbers) >= len(ranks):
            return found[0]
        return f"{found[1]} {', '.join(str(ranks[number]) for number in numbers)}"

    return type(error)(_RANKS.sub(named, text))


def _numbers(text: str) -> Iterator[int]:
    """Of "0, 2-4 and 7"."""
    for part in re.split(", | and ", text):
        first, _, last = part.partition("-")
        yield from range(int(first), int(last or first) + 1)
