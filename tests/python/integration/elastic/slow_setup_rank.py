"""An elastic script in which rank 1 is killed once, and its replacement waits for a file.

Usage: slow_setup_rank.py FOLDER POINT [WARNING_RANK]

POINT is where the replacement waits for FOLDER/continue: "before init", "setup" or "training".
With "deadlock in setup", it instead runs a collective that no reset callback repeats. With
"deadlock in callback", only a reset callback runs that collective.

With WARNING_RANK, only that rank prints stall warnings. Otherwise, the faster rank prints them.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import hora
import hora.elastic
import numpy
from hora.diagnosis import explanations
from hora.elastic.state import BaseObjectState

FOLDER = Path(sys.argv[1])
IS_REPLACEMENT = os.environ["RANK"] == "1" and (FOLDER / "killed").exists()


def reach(point: str) -> None:
    while IS_REPLACEMENT and point == sys.argv[2] and not (FOLDER / "continue").exists():
        time.sleep(0.01)


def warm_up() -> None:
    hora.allreduce(numpy.ones(1), name="warm-up")


@hora.elastic.run
def train(state: Any) -> None:
    reach("training")
    state.commit()
    if hora.rank() == 1 and not IS_REPLACEMENT:
        (FOLDER / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    state.commit()


if __name__ == "__main__":
    if sys.argv[3:] and sys.argv[3] != os.environ["RANK"]:
        explanations.explain_stall = lambda *_: ""
    reach("before init")
    hora.init()
    reach("setup")
    if sys.argv[2] == "deadlock in setup":
        warm_up()
    state = BaseObjectState()
    if sys.argv[2] == "deadlock in callback":
        state.register_reset_callbacks([warm_up])
    train(state)
