"""Worker for the memory leak scenario. The last slot is killed after its commits in every group.

Slot 0 prints by how many KiB it and the launcher grew over 1,000 groups.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "python"))

from hora.elastic import run
from support.jobs import bare as hvd
from support.recovery import checksum_job

WARMUP_GROUPS = 200
MEASURED_GROUPS = 1000


def resident_kib(pid: int) -> int:
    gc.collect()
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().split("Anonymous:")[1].split()[0])


@run
def train(state: checksum_job.State, size: int, samples_kib: list[list[int]]) -> None:
    """``state.done`` counts the groups."""
    state.done += 1
    for _ in range(3):
        state.commit()
    state.committed.clear()
    if state.plan.slot == 0 and state.done >= WARMUP_GROUPS + MEASURED_GROUPS * len(samples_kib):
        samples_kib.append([resident_kib(os.getpid()), resident_kib(os.getppid())])
    if state.done >= WARMUP_GROUPS + MEASURED_GROUPS:
        return
    if state.plan.slot == size - 1:
        os.kill(os.getpid(), signal.SIGKILL)
    hvd.allreduce_(checksum_job.int64_tensor(0), "never")


if __name__ == "__main__":
    samples_kib: list[list[int]] = []
    train(checksum_job.State(checksum_job.Plan(sys.argv[1], {})), int(sys.argv[2]), samples_kib)
    print(*(after - before for before, after in zip(*samples_kib, strict=True)))
