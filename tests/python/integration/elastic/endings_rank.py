"""A rank of an elastic job that trains for ten steps, after which rank 0 saves the model.

Usage: endings_rank.py FOLDER STATE HANDLER EVENT...

STATE is "object" or "torch". HANDLER says how the script handles SIGTERM: "exit", "os._exit",
"exit later" or "return later". An EVENT is SLOTS:POINT:ACTION. POINT is a step, "start", "setup"
or "end". The event occurs once in each of the slots, or in every process if it ends with "!".
The POINT "between" divides the training into two calls. An unknown ACTION waits for the peer.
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


def outlast_peer() -> None:
    """Leaves the group, and waits until slot 1 has exited."""
    hora.shutdown()
    while Path("/proc", (FOLDER / "pid 1").read_text()).exists():
        time.sleep(0.01)


def reach(point: object) -> bool:
    """Performs the planned action. Returns whether the training function must return."""
    (FOLDER / f"reached {SLOT}.{point}").touch()
    action = take_action(point)
    awaited = "" if action in ("", "outlast peer") else "01"
    while not all((FOLDER / f"reached {slot}.{point}").exists() for slot in awaited):
        time.sleep(0.01)  # so that the action does not interrupt the peer's last commit
    if action.startswith("SIG"):
        signal.raise_signal(signal.Signals[action])
    elif action.startswith("exit "):
        sys.exit(int(action.removeprefix("exit ")))
    elif action == "outlast peer":
        outlast_peer()
    elif action == "lose host":
        os.kill(os.getppid(), signal.SIGKILL)
    while action in ("lose host", "pause"):
        time.sleep(0.01)
    if received_signals and HANDLER == "exit later":
        sys.exit(0)
    return action == "return" or bool(received_signals)


@hora.elastic.run
def train(state: Any, steps: int) -> None:
    while state.step < steps:
        state.step += 1
        state.commit()
        if reach(state.step):
            return


def main() -> None:
    signal.signal(signal.SIGTERM, handle_sigterm)
    assert signal.getsignal(signal.SIGTERM) is handle_sigterm
    (FOLDER / f"pid {SLOT}").write_text(str(os.getpid()))
    reach("start")
    hora.init()
    assert signal.signal(signal.SIGTERM, handle_sigterm) is handle_sigterm
    reach("setup")
    if STATE == "torch":
        from hora.torch.elastic import TorchState

        state: Any = TorchState(step=0)
    else:
        state = BaseObjectState(step=0)
    if any(":between:" in event for event in EVENTS):
        train(state, 5)
        reach("between")
    train(state, 10)
    is_root = hora.rank() == 0
    reach("end")
    if is_root:
        print(f"saved step {state.step}")


if __name__ == "__main__":
    main()
