"""Rewrites the group ranks in an error message as global ranks."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from hora.errors import HoraError

__all__ = ["with_global_ranks"]

_STALL_HINT = "increase HORA_STALL_ABORT_SECONDS"
_RANKS = re.compile(r"\b(ranks?) (\d+(?:(?:-|, | and )\d+)*)\b")


def with_global_ranks(error: HoraError, ranks: Sequence[int]) -> HoraError:
    """Returns a copy of ``error`` with each group rank ``i`` replaced by ``ranks[i]``."""
    text = str(error).replace(_STALL_HINT, "give the group a longer timeout")
    if list(ranks) == list(range(len(ranks))):
        return type(error)(text, reason=error.reason, ranks=error.ranks)

    def translate(match: re.Match[str]) -> str:
        numbers = list(_parse_ranks(match[2]))
        if max(numbers) >= len(ranks):
            return match[0]
        return f"{match[1]} {', '.join(str(ranks[number]) for number in numbers)}"

    return type(error)(_RANKS.sub(translate, text))


def _parse_ranks(text: str) -> Iterator[int]:
    """Parses a rank list such as "0, 2-4 and 7"."""
    for part in re.split(", | and ", text):
        first, _, last = part.partition("-")
        yield from range(int(first), int(last or first) + 1)
