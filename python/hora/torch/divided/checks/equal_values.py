"""The comparison of the values that must be equal on all ranks, given their fingerprints."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from hora import _core
from hora._internal.message_text import ranks_text
from hora.core.ops import reset_count
from hora.core.pending_checks import add_pending_checks
from hora.errors import HoraError, MismatchError

Rows = Sequence[Sequence[float]]  # the numbers of each rank
Check = Callable[[Any], None]  # takes the result of tolist(), and raises if it shows a fault

EARLIER_CALL = " in an earlier call"
ARGUMENT_REMEDY = (
    "Every rank must pass the same whole batch, in the same order. Call hvd.set_seed(0) before the "
    "script creates its data, do not seed by rank, and remove wrap_loader and DistributedSampler. "
    "Also seed each library that has its own generator, such as an augmentation library or "
    "numpy.random.default_rng(), and sort the results of os.listdir and glob. Evaluate on all "
    "ranks. Code on one rank only must call model.module, and belongs in torch.random.fork_rng() "
    "if it draws random numbers, as every iteration over a DataLoader does. A thread that "
    "prefetches batches during a call gets the call's random numbers, so give it its own, as in "
    "DataLoader(..., generator=torch.Generator().manual_seed(0)). If a trainer, such as Lightning "
    "or Accelerate, already divides the batches, remove data_parallel"
)


class Summary(NamedTuple):
    """A few numbers that stand for a value."""

    key: str  # the numbers are compared only if all ranks have the same keys
    values: Any  # a list, or a tensor or a GpuSample on a GPU
    # Takes the numbers of all ranks, and whether the call has ended. It must not refer to a tensor
    # of the script.
    check: Callable[[Rows, bool], None]


def check_equal(subject: str, remedy: str, column: Sequence[float], when: str) -> None:
    """Raises if the ranks' values differ, given the fingerprint of each."""
    if max(column) - min(column) >= 1:
        others = [rank for rank, each in enumerate(column) if abs(each - column[0]) >= 0.5]
        raise difference_error(subject, remedy, others, when)


def difference_error(subject: str, remedy: str, ranks: Sequence[int], when: str) -> MismatchError:
    """Returns the error for a value that differs between rank 0 and ``ranks``."""
    return MismatchError(
        f"data_parallel: {subject} has other values on {ranks_text(ranks)} than on rank 0{when}. "
        f"{remedy}",
        ranks=(0, *ranks),
    )


class LateChecks:
    """The checks of values that are still being copied from a GPU. Any thread may run them."""

    def __init__(self) -> None:
        self._pending: deque[tuple[torch.cuda.Event, torch.Tensor, Check, int]] = deque()
        self._lock = threading.RLock()  # a signal handler may save a checkpoint

    def add(self, rows: torch.Tensor, check: Check) -> None:
        """Starts to copy a tensor from the GPU, without waiting."""
        copy = rows.to("cpu", non_blocking=True)
        event = torch.cuda.current_stream(rows.device).record_event()
        self._pending.append((event, copy, check, reset_count()))

    def run(self) -> None:
        """Runs the checks whose values have arrived."""
        with self._lock:
            while self._pending and self._pending[0][0].query():  # type: ignore[no-untyped-call]
                _, rows, check, group = self._pending.popleft()
                if group == reset_count():  # otherwise, the collective may have been aborted
                    check(rows.tolist())

    def finish(self) -> None:
        """Waits for the values of all checks, and runs them. A fault drops the remaining ones."""
        events = [each for each, _, _, group in list(self._pending) if group == reset_count()]
        if not events or not _core.is_initialized():
            return
        try:
            if _are_results_valid():
                for each in events:
                    each.synchronize()
                self.run()
        except HoraError:
            self.clear()
            raise

    def clear(self) -> None:
        """Drops all checks, so that no other rank reports the same fault again."""
        with self._lock:
            self._pending.clear()


def _are_results_valid() -> bool:
    """Waits for the collectives on the GPU. The engine reports their failure itself."""
    try:
        _core.wait_for_device()
    except HoraError:
        return False
    return True


late_checks = LateChecks()
add_pending_checks(late_checks.finish)
