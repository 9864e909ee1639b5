"""A rank of an elastic job that trains for ten steps, after which rank 0 saves the model.

Usage: endings_rank.py FOLDER STATE HANDLER EVENT...

STATE is "object" or "torch". HANDLER says how the script handles SIGTERM: "exit", "os._exit",
"exit later" or "return later". An EVENT is SLOTS:POINT:ACTION. POINT is a step, "start", "setup"
or "end". The event occurs once in each of the slots, or in every process if it ends with "!".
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
from hora.elastic.state import BaseObjectState

FOLDER = Path(sys.argv[1])
STATE, HANDLER, *EVENTS = sys.argv[2:]
SLOT = os.environ["RANK"]
received_signals: list[int] = []


def handle_sigterm(signum: int, _: object) -> None:
    if HANDLER == "exit":
        sys.exit(0)
    if HANDLER == "os._exit":
        os._exit(0)
    received_signals.append(signum)


def take_action(point: object) -> str:
    """Returns the action that this slot has planned for ``point``, or ""."""
    marker = FOLDER / f"{SLOT}.{point}"
    for event in EVENTS:
        slots, planned, action = event.split(":")
        if SLOT in slots and planned == str(point) and (action[-1] == "!" or not marker.exists()):
            marker.touch()
            return action.removesuffix("!")
    return ""


def reach(point: object) -> bool:
    """Performs the planned action. Returns whether the training function must return."""
    (FOLDER / f"reached {SLOT}.{point}").touch()
    action = take_action(point)
    while action and not all((FOLDER / f"reached {slot}.{point}").exists() for slot in "01"):
        time.sleep(0.01)  # so that the action does not interrupt the peer's last commit
    if action.startswith("SIG"):
        signal.raise_signal(signal.Signals[action])
    elif action.startswith("exit "):
        sys.exit(int(action.removeprefix("exit ")))
    elif action == "lose host":
        os.kill(os.getppid(), signal.SIGKILL)
    while action in ("lose host", "pause"):
        time.sleep(0.01)
    if received_signals and HANDLER == "exit later":
        sys.exit(0)
    return action == "return" or bool(received_signals)


@hora.elastic.run
def train(state: Any) -> None:
    while state.step < 10:
        state.step += 1
        state.commit()
        if reach(state.step):
            return


def main() -> None:
    signal.signal(signal.SIGTERM, handle_sigterm)
    assert signal.getsignal(signal.SIGTERM) is handle_sigterm
    reach("start")
    hora.init()
    assert signal.signal(signal.SIGTERM, handle_sigterm) is handle_sigterm
    reach("setup")
    if STATE == "torch":
        from hora.torch.elastic import TorchState

        state: Any = TorchState(step=0)
    else:
        state = BaseObjectState(step=0)
    train(state)
    reach("end")
    if hora.rank() == 0:
        print(f"saved step {state.step}")


if __name__ == "__main__":
    main()
