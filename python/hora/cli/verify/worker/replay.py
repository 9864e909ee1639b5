"""Gives each piece of a divided call its rows of the numbers that the undivided function drew."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch

_NO_DRAW: tuple[str, Any] = "", None


class Source(NamedTuple):
    """A draw that has named its ``torch.Generator``."""

    generator: torch.Generator
    seed: int
    shape: tuple[int, ...]


class Replay:
    """The draws of one run of a divided function. Not thread-safe.

    Attributes:
        draws: The name and the result of each draw of the undivided function.
        missed: The shape of each draw of this run that has no counterpart in ``draws``.
        sources: The draws of this run that have named their generator.
    """

    def __init__(
        self, whole: Replay | None = None, rows: Sequence[int] = (), total: int = 0
    ) -> None:
        """Records the draws, or repeats those of ``whole`` for these of its ``total`` rows."""
        self.is_recording = whole is None
        self.draws: list[tuple[str, Any]] = [] if whole is None else whole.draws
        self.missed: list[tuple[int, ...]] = []
        self.sources: list[Source] = []
        self._remaining = iter(self.draws)
        self._rows, self._total = list(rows), total

    def record(self, name: str, result: Any) -> None:
        """Keeps a copy of a draw of the undivided function."""
        if isinstance(result, torch.Tensor):
            self.draws.append((name, result.detach().clone()))
        elif isinstance(result, numpy.ndarray):
            self.draws.append((name, result.copy()))

    def repeat(self, name: str, result: Any) -> None:
        """Overwrites the result of a piece's draw."""
        if not isinstance(result, torch.Tensor | numpy.ndarray):
            self.missed += [tuple(result[0].shape)] if isinstance(result, tuple) else []
            return
        recorded, whole = next(self._remaining, _NO_DRAW)
        if name == recorded == "randperm" and len(result) != len(whole):
            self._permute(whole, result)
        elif name == recorded and (own := self._select(whole, result.shape)) is not None:
            result[...] = own
        else:
            self.missed.append(tuple(result.shape))

    def record_numpy(self, result: Any) -> None:
        """Keeps a draw of NumPy, with the generator's state after it."""
        self.record("numpy", numpy.asarray(result))
        self.draws.append(("state", numpy.random.get_state()))

    def repeat_numpy(self, result: Any) -> Any:
        """Returns the piece's numbers, and advances the generator as the undivided draw did."""
        self.repeat("numpy", array := numpy.asarray(result))
        name, state = next(self._remaining, _NO_DRAW)
        if name == "state":
            numpy.random.set_state(state)
        return array if isinstance(result, numpy.ndarray) else type(result)(array)

    def row_dims(self, whole: Sequence[int], own: Sequence[int]) -> list[int]:
        """Returns the dimensions that are proportional to the rows, given the shapes of a draw."""
        sizes = zip(whole, own, strict=True) if len(whole) == len(own) else ()
        rows, total = len(self._rows), self._total
        return [i for i, (x, y) in enumerate(sizes) if x % total == 0 and x * rows == y * total]

    def _permute(self, whole: Any, result: Any) -> None:
        """Overwrites a permutation whose length differs from that in the undivided function."""
        order = torch.arange(len(result))
        if len(whole) * len(self._rows) == len(result) * self._total:
            # The function permutes its rows. Unless it undoes that, they interact.
            result[...] = order.roll(1)
        elif whole.tolist() == list(range(len(whole))):
            result[...] = order  # a choice within a sample, such as among a detector's anchors
        else:
            self.missed.append(tuple(result.shape))

    def _select(self, whole: Any, shape: Sequence[int]) -> Any:
        if len(shape) != whole.ndim:
            return None
        rows, total = self._rows, self._total
        if dims := self.row_dims(whole.shape, shape):
            dim = min(dims, key=lambda each: whole.shape[each])
            count = whole.shape[dim] // total  # the function may have flattened the rows
            indices = [row * count + each for row in rows for each in range(count)]
            whole = whole[(slice(None),) * dim + (indices,)]
        elif tuple(whole.shape) != tuple(shape):
            is_constant = 0 not in whole.shape and bool((whole == whole.reshape(-1)[0]).all())
            return whole.reshape(-1)[0] if is_constant else None
        own = whole[tuple(map(slice, shape))]  # mask removes the padding on the right
        return own if tuple(own.shape) == tuple(shape) else None
