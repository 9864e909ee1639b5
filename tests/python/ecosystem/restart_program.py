"""A rank that trains one case of ``lightning_cases.py`` or ``transformers_cases.py``.

Usage: restart_program.py FOLDER LIBRARY CASE [EVENT ...]

Attempt n sends SIGKILL to the last rank in the step that the nth EVENT names. "0" is no event, and
"term:RANK:STEP" sends SIGTERM. Without events, the program does not import ``hora.recovery``.
"""

from __future__ import annotations

import importlib
import os
import signal
import sys
from pathlib import Path

import torch

ATTEMPT = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
RANK = int(os.environ["RANK"])


def on_step(step: int) -> None:
    """Runs in each forward pass, with the number of the step from 1 on."""
    if RANK == 0:
        print(f"attempt {ATTEMPT} step {step}", flush=True)
    event = [*sys.argv[4:], "0", "0", "0"][ATTEMPT]
    if event == f"term:{RANK}:{step}":
        os.kill(os.getpid(), signal.SIGTERM)
    elif event == str(step) and int(os.environ["WORLD_SIZE"]) - 1 == RANK:
        os.kill(os.getpid(), signal.SIGKILL)


def main(folder: str, library: str, case: str, *events: str) -> None:
    os.chdir(folder)
    if events:
        importlib.import_module(f"hora.recovery.{library}")
    cases = importlib.import_module(f"{library}_cases")
    torch.manual_seed(0)
    result = cases.train(on_step, **cases.CASES[case]())
    torch.save(result, Path(f"result-{RANK}.pt"))


if __name__ == "__main__":
    main(*sys.argv[1:])
