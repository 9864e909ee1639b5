"""A rank that is inside large operations most of the time, and checks every number of them.

It prints a line of JSON when an operation fails, and at its second commit in each group. SIGUSR1
makes it raise. The job ends when there is a file "calm" in the folder that it is given.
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

sys.path.insert(0, str(Path(__file__).parents[1] / "python" / "integration"))

import bare as hvd
import ledger
from hora.elastic import run
from hora.errors import HostsUpdatedInterrupt

COUNT = 1_250_000  # numbers of 8 bytes


def say(**words: Any) -> None:
    words |= {"place": int(os.environ["RANK"]), "pid": os.getpid(), "at": time.monotonic()}
    os.write(1, f"{json.dumps(words)}\n".encode())


def step(state: ledger.State) -> None:
    """As in ``ledger``, with gradients of 10 MB."""
    gradients = hvd.Tensor(array("q", [state.done + hvd.rank() + 1]) * COUNT)
    sums = hvd.allreduce_(gradients, "gradients").values
    assert sums == sums[:1] * COUNT, "the sums differ"
    state.total += sums[0]
    state.done += hvd.size()
    assert state.total == state.done * (state.done + 1) // 2, "a sample was lost, or came twice"


@run
def train(state: ledger.State, calm: Path) -> None:
    """Commits each step."""
    begun = state.done
    try:
        while not ledger.maximum(calm.exists()):
            step(state)
            state.commit()
            if state.done == begun + 2 * hvd.size():
                say(size=hvd.size(), rank=hvd.rank(), begun=begun, pause=state.longest_pause())
                del state.committed[:-1]
    except HostsUpdatedInterrupt:
        raise
    except hvd.HoraError as error:
        say(error=str(error), committed=state.saved[0])
        raise


def fail(*_: object) -> None:
    raise RuntimeError("planned")


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, fail)
    train(ledger.State(ledger.Plan(sys.argv[1], {})), Path(sys.argv[1], "calm"))
