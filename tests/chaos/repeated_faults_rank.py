"""Worker that spends most of its time in large allreduces and checks every element.

It prints a JSON line when an operation fails and at its second commit in each group. SIGUSR1
makes it raise. The job ends once the file "stop" exists in the given folder.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from array import array
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "python"))

from hora.elastic import run
from hora.errors import HostsUpdatedInterrupt
from support.jobs import bare as hvd
from support.recovery import checksum_job

BATCHES = 5
COUNT = 250_000  # int64 elements of each batch


def report(**fields: Any) -> None:
    fields |= {"slot": int(os.environ["RANK"]), "pid": os.getpid(), "time": time.monotonic()}
    os.write(1, f"{json.dumps(fields)}\n".encode())


def step(state: checksum_job.State) -> None:
    """Runs a step of ``checksum_job`` with 10 MB of gradients, in batches that overlap over TCP."""
    value = array("q", [state.done + hvd.rank() + 1])
    gradients = [hvd.Tensor(value * COUNT) for _ in range(BATCHES)]
    handles = [  # different priorities prevent fusion
        hvd.allreduce_async_(each, f"gradients.{index}", hvd.Sum, priority=-index)
        for index, each in enumerate(gradients)
    ]
    for handle in handles:
        hvd.synchronize(handle)
    sums = gradients[0].values[:1] * COUNT
    assert all(each.values == sums for each in gradients), "the sums differ"
    state.total += sums[0]
    state.done += hvd.size()
    assert state.total == state.done * (state.done + 1) // 2, "a sample was lost or duplicated"


@run
def train(state: checksum_job.State, stop_file: Path) -> None:
    """Commits each step."""
    resumed_at = state.done
    try:
        while not checksum_job.maximum(stop_file.exists()):
            step(state)
            state.commit()
            if state.done == resumed_at + 2 * hvd.size():
                report(
                    size=hvd.size(),
                    rank=hvd.rank(),
                    resumed_at=resumed_at,
                    pause=state.longest_pause(),
                )
                del state.committed[:-1]
    except HostsUpdatedInterrupt:
        raise
    except hvd.HoraError as error:
        report(error=str(error), committed=state.saved[0])
        raise


def fail(*_: object) -> None:
    raise RuntimeError("injected failure")


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, fail)
    train(checksum_job.State(checksum_job.Plan(sys.argv[1], {})), Path(sys.argv[1], "stop"))
