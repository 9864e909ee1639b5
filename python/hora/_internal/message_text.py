"""Names and lists of ranks in messages."""

from __future__ import annotations

from collections.abc import Iterable


def escape(text: str) -> str:
    """Replaces control characters and other invisible characters with escape sequences."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def ranks_text(ranks: Iterable[int], *, separator: str = ", ", max_ranges: int | None = 6) -> str:
    """Returns "rank 3" or "ranks 0, 2-5". Ranks beyond ``max_ranges`` ranges are only counted."""
    ordered = sorted(ranks)
    spans: list[list[int]] = []
    for rank in ordered:
        if spans and spans[-1][1] == rank - 1:
            spans[-1][1] = rank
        else:
            spans.append([rank, rank])
    shown = spans[:max_ranges]
    text = separator.join(str(a) if a == b else f"{a}-{b}" for a, b in shown)
    if omitted := sum(b - a + 1 for a, b in spans[len(shown) :]):
        text += f" and {omitted} more"
    return f"rank{'s' * (len(ordered) > 1)} {text}"
