"""Comparison of horarun and torchrun on the same training with the same kills."""

from __future__ import annotations

import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy

_RANK_SCRIPT = str(Path(__file__).with_name("launcher_comparison_rank.py"))
_TIMEOUT_S = 180.0
_CHECKPOINT_INTERVAL = 10  # steps between torchrun's checkpoints
# Without this variable, ranks that torchrun restarts read the stale addresses of earlier ranks.
_ENVIRON = {"OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


@dataclass
class Outcome:
    """Result of one job. If the job failed or hung, only ``error`` is set."""

    error: str = ""
    duration_s: float = 0.0
    pauses_s: tuple[float, ...] = ()  # from each kill to the next step
    repeated: tuple[int, ...] = ()  # steps repeated after each kill
    miscounted: int = 0  # samples that were not counted exactly once per epoch
    has_survivors: bool = False  # the surviving processes were not restarted


def _horarun(size: int, folder: Path) -> list[str]:
    argv = ["-m", "hora.launch", "--no-prefix", "-np", str(size), "--min-np", "1"]
    return [sys.executable, *argv, sys.executable, _RANK_SCRIPT, "hora", str(folder)]


def _torchrun(size: int, folder: Path) -> list[str]:
    argv = ["--standalone", "--nproc-per-node", str(size), "--max-restarts", "20"]
    run = [sys.executable, "-m", "torch.distributed.run", *argv]
    return [*run, _RANK_SCRIPT, "torchrun", str(folder), str(_CHECKPOINT_INTERVAL)]


LAUNCHERS: dict[str, Callable[[int, Path], list[str]]] = {"hora": _horarun, "torchrun": _torchrun}


def run(launcher: str, size: int, kills: list[tuple[int, int]]) -> Outcome:
    """Runs one job. ``kills`` holds (rank, step) pairs."""
    from sklearn.datasets import load_digits

    digits = load_digits()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        numpy.savez(folder / "digits.npz", data=digits.data, target=digits.target)
        for rank, step in kills:
            (folder / f"{rank}.{step}").touch()
        start = time.monotonic()
        with (folder / "output").open("w") as output:
            job = subprocess.Popen(
                LAUNCHERS[launcher](size, folder), stdout=output, stderr=output,
                start_new_session=True, env={**os.environ, **_ENVIRON},
            )  # fmt: skip
            try:
                code = job.wait(_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                return Outcome(f"timed out after {_TIMEOUT_S:g} s")
            finally:
                _stop(job)
        if code != 0:
            print((folder / "output").read_text(), file=sys.stderr)
            return Outcome(f"exited with code {code}")
        return _read_outcome(folder, time.monotonic() - start)


def _stop(job: subprocess.Popen[bytes]) -> None:
    """Stops the job with SIGTERM first, since its ranks may be in other sessions."""
    if job.poll() is not None:
        return
    job.terminate()
    try:
        job.wait(20)
    except subprocess.TimeoutExpired:
        os.killpg(job.pid, signal.SIGKILL)
        job.wait()


def _read_outcome(folder: Path, duration_s: float) -> Outcome:
    steps = [line.split() for line in (folder / "steps").read_text().splitlines()]
    lines = sorted((float(timestamp), int(step), pid) for pid, step, timestamp in steps)
    pauses, repeated, has_survivors = [], [], True
    for line in (folder / "kills").read_text().splitlines():
        killed, timestamp = line.split()
        before = [step for step in lines if step[0] < float(timestamp)]
        after = [step for step in lines if step[0] > float(timestamp)]
        pauses.append(after[0][0] - float(timestamp))
        repeated.append(max((step for _, step, _ in before), default=0) + 1 - after[0][1])
        last = {pid for _, _, pid in before[-64:]} - {killed}
        has_survivors &= after[0][2] in last
    miscounted = int((folder / "miscounted").read_text())
    return Outcome("", duration_s, tuple(pauses), tuple(repeated), miscounted, has_survivors)


def compare(size: int, seed: int) -> None:
    """Prints a table with a column for each launcher."""
    steps = range(55, 500, 150)
    kills = list(zip(random.Random(seed).sample(range(size), size), steps, strict=False))
    outcomes = {launcher: run(launcher, size, kills) for launcher in LAUNCHERS}
    rows: dict[str, Callable[[Outcome], str]] = {
        "from a kill to the next step, median": lambda outcome: (
            f"{statistics.median(outcome.pauses_s):.2f} s"
        ),
        "from a kill to the next step, maximum": lambda outcome: f"{max(outcome.pauses_s):.2f} s",
        "repeated steps": lambda outcome: str(sum(outcome.repeated)),
        "lost or duplicated samples": lambda outcome: str(outcome.miscounted),
        "other processes": lambda outcome: "continue" if outcome.has_survivors else "restart",
        "total time": lambda outcome: f"{outcome.duration_s:.1f} s",
    }
    print(f"{size} ranks, of which {len(kills)} are killed: {kills} (seed {seed})")
    print(f"{'':40}" + "".join(f"{launcher:>16}" for launcher in outcomes))
    for name, show in rows.items():
        cells = ("–" if outcome.error else show(outcome) for outcome in outcomes.values())
        print(f"{name:40}" + "".join(f"{cell:>16}" for cell in cells))
    for launcher, outcome in outcomes.items():
        if outcome.error:
            print(f"{launcher}: {outcome.error}")
