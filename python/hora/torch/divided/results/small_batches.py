"""The warning for a job whose batches have too few rows to occupy all ranks."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from hora._internal import script_warnings
from hora.torch.divided.balancing.division import Division
from hora.torch.divided.results.results import Result

_FIRST_CALLS = 20


class SmallBatches:
    """Counts the first training calls of a job, on one rank. Not thread-safe."""

    def __init__(self) -> None:
        self._calls = 0
        self._small_calls = 0

    def count(
        self, division: Division, modules: Sequence[nn.Module], results: Sequence[Result]
    ) -> None:
        """Adds a call if it trains. Warns once most of the first ones have been too small."""
        if self._calls >= _FIRST_CALLS or not any(each.sources for each in results):
            return
        if modules and not any(each.training for each in modules):
            return
        rows, ranks = division.part.total, len(division.sizes)
        self._calls += 1
        self._small_calls += rows < ranks
        if 2 * self._small_calls > _FIRST_CALLS:
            calls, self._calls = self._calls, _FIRST_CALLS
            script_warnings.warn(
                f"data_parallel: {self._small_calls} of the first {calls} training calls "
                f"have had fewer rows than the job's {ranks} ranks (the last had {rows}), so the "
                "other ranks only repeat a row. Use a batch size of at least hvd.size(), or start "
                "fewer ranks. If the collator packs all texts into one row, pack one row per "
                "rank. If the script accumulates single samples, pass those of a step to one call "
                "as hvd.Samples(samples)"
            )


small_batches = SmallBatches()
