"""The comparison of the values that must be equal on all ranks, given their fingerprints."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import torch

from hora._internal.message_text import ranks_text
from hora.core.ops import reset_count
from hora.errors import MismatchError
from hora.torch.divided.checks.fingerprints import Fingerprint

# Takes the gathered rows of all ranks, and raises if they show a fault.
Check = Callable[[list[list[float]]], None]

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


class EqualValues:
    """The fingerprints of one call, each with the subject and the remedy of its error."""

    def __init__(self) -> None:
        self.on_host: list[float] = []
        self._on_gpu: list[torch.Tensor] = []
        self._host_labels: list[tuple[str, str]] = []
        self._gpu_labels: list[tuple[str, str]] = []

    def add(self, subject: str, remedy: str, fingerprint: Fingerprint) -> None:
        """Adds the fingerprint of a value."""
        if isinstance(fingerprint, torch.Tensor):
            self._on_gpu.append(fingerprint[None])
            self._gpu_labels.append((subject, remedy))
        else:
            self.on_host.append(fingerprint)
            self._host_labels.append((subject, remedy))

    def subjects(self) -> list[str]:
        """Returns the subjects, which must be the same on all ranks."""
        return [subject for subject, _ in self._host_labels + self._gpu_labels]

    def gpu_row(self) -> torch.Tensor | None:
        """Returns the fingerprints that are on a GPU, as a matrix of one row."""
        if not self._on_gpu:
            return None
        return torch.cat([each.to(self._on_gpu[0].device) for each in self._on_gpu])[None]

    def check_on_host(self, columns: Sequence[Sequence[float]]) -> None:
        """Raises if the ranks' values differ. Each column has one fingerprint of all ranks."""
        _check(self._host_labels, "", columns)

    def check_later(self, rows: torch.Tensor) -> None:
        """Makes a later call compare the gathered results of ``gpu_row``."""
        check = partial(_check, self._gpu_labels, " in an earlier call")
        late_checks.add(rows, lambda rows: check(list(zip(*rows, strict=True))))


def _check(labels: list[tuple[str, str]], when: str, columns: Sequence[Sequence[float]]) -> None:
    for (subject, remedy), column in zip(labels, columns, strict=True):
        if max(column) - min(column) >= 1:
            others = [rank for rank, each in enumerate(column) if abs(each - column[0]) >= 0.5]
            raise MismatchError(
                f"data_parallel: {subject} has other values on {ranks_text(others)} than on rank "
                f"0{when}. {remedy}",
                ranks=(0, *others),
            )


class LateChecks:
    """The checks of values that are still on their way from a GPU. Not thread-safe."""

    def __init__(self) -> None:
        self._pending: deque[tuple[torch.cuda.Event, torch.Tensor, Check, int]] = deque()

    def add(self, rows: torch.Tensor, check: Check) -> None:
        """Starts to copy a matrix from the GPU, without waiting."""
        copy = rows.to("cpu", non_blocking=True)
        event = torch.cuda.current_stream(rows.device).record_event()
        self._pending.append((event, copy, check, reset_count()))

    def run(self) -> None:
        """Runs the checks whose values have arrived."""
        while self._pending and self._pending[0][0].query():  # type: ignore[no-untyped-call]
            _, rows, check, group = self._pending.popleft()
            if group == reset_count():  # otherwise, the collective may have been aborted
                check(rows.tolist())

    def clear(self) -> None:
        """Drops all checks, so that no other rank reports the same fault again."""
        self._pending.clear()


late_checks = LateChecks()
