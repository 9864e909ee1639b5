"""What a divided function has learned from its earlier calls."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class History:
    """The facts that one batch may not show. A rank that joins an elastic job starts without."""

    # By the name of a result: a shape that has not had the rows of its part. It does not count as
    # rows in a later batch whose parts happen to have its size.
    shapes_without_rows: dict[str, tuple[int, ...]] = field(default_factory=dict)
    # The names of the lists among the arguments whose length has differed from the number of rows,
    # or which a trial has shown to be constants.
    constant_lists: set[str] = field(default_factory=set)
    # With torch.compile, by the name of a list of numbers: its repr, or "" once it has changed.
    first_numbers: dict[str, str] = field(default_factory=dict)
    has_checked_layers: bool = False  # see Suspicions
    has_been_traced: bool = False  # by torch.jit.trace
