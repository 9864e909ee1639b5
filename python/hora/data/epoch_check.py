"""The check that the ranks' data loaders are in the same epoch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, ClassVar

from hora import _core, runtime
from hora._internal.script_warnings import warn
from hora.core.ops import reset_count
from hora.diagnosis.report import own_report

_LIFETIME_S = 3600.0
_TIMEOUT_S = 5.0


class EpochCheck:
    """Compares where one loader's passes start, through the status service of rank 0.

    One rank may iterate a loader alone, so the check uses no collective, and counts only the passes
    during which all ranks communicate. Such passes correspond if they start after the same number
    of collectives. Passes 1, 2, 4, 8 and so on of each group are compared, with one request each.
    """

    _uses: ClassVar[Counter[str]] = Counter()  # of each key, because loaders may run side by side

    def __init__(self) -> None:
        self._group = reset_count()
        self._passes = 0
        self._has_warned = False

    def watch(self, batches: Iterator[Any], length: int, position: str) -> Iterator[Any]:
        """Yields the batches of a pass over ``length`` samples, which starts at ``position``."""
        is_due = runtime.is_initialized() and runtime.size() > 1 and not self._has_warned
        before = count_global_collectives() if is_due else 0
        for count, batch in enumerate(batches, 1):
            yield batch
            if is_due and count.bit_count() == 1 and count_global_collectives() > before:
                is_due = False
                self._compare(f"epoch of {length} samples after {before} collectives", position)

    def _compare(self, key: str, position: str) -> None:
        self._passes = self._passes + 1 if self._group == reset_count() else 1
        self._group = reset_count()
        if self._passes.bit_count() != 1:
            return
        self._uses[use := f"{self._group} {key}"] += 1
        own = f"{runtime.rank()} {position}"
        first = _core.status_setdefault(0, f"{key} {self._uses[use]}", own, _LIFETIME_S, _TIMEOUT_S)
        first_rank, _, first_position = (first or own).partition(" ")
        if first_position != position:
            self._has_warned = True
            warn(
                f"DistributedDataLoader: rank {runtime.rank()} starts this pass at {position}, "
                f"but rank {first_rank} at {first_position}, so some samples are skipped and "
                "others repeated. Call load_state_dict() or set_epoch() of the loader on all ranks",
                RuntimeWarning,
            )


def count_global_collectives() -> int:
    """Returns the number of collectives of all ranks, including those during a ``join()``."""
    groups = own_report()["groups"] if runtime.is_initialized() else []
    return sum(group["calls"] for group in groups if group["process_set"] == 0)
