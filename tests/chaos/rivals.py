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

_RANK = str(Path(__file__).with_name("rivals_rank.py"))
_LIMIT_S = 180.0
_EVERY = 10  # steps between torchrun's checkpoints
# Without this variable, ranks that torchrun restarts read the stale addresses of earlier ranks.
_ENVIRON = {"OMP_NUM_THREADS": "1", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


@dataclass
class Outcome:
    """Result of one job. If the job failed or hung, only ``error`` is set."""

    error: str = ""
    took_s: float = 0.0
    pauses_s: tuple[float, ...] = ()  # from each kill to the next step
    repeated: tuple[int, ...] = ()  # steps repeated after each kill
    wrong: int = 0  # samples that were not counted exactly once per epoch
    kept: bool = False  # the surviving processes were not restarted


def _horarun(size: int, folder: Path) -> list[str]:
    argv = ["-m", "hora.launch", "--no-prefix", "-np", str(size), "--min-np", "1"]
    return [sys.executable, *argv, sys.executable, _RANK, "hora", str(folder)]


def _torchrun(size: int, folder: Path) -> list[str]:
    argv = ["--standalone", "--nproc-per-node", str(size), "--max-restarts", "20"]
    run = [sys.executable, "-m", "torch.distributed.run", *argv]
    return [*run, _RANK, "torchrun", str(folder), str(_EVERY)]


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
        began = time.monotonic()
        with (folder / "output").open("w") as output:
            job = subprocess.Popen(
                LAUNCHERS[launcher](size, folder), stdout=output, stderr=output,
                start_new_session=True, env={**os.environ, **_ENVIRON},
            )  # fmt: skip
            try:
                code = job.wait(_LIMIT_S)
            except subprocess.TimeoutExpired:
                return Outcome(f"timed out after {_LIMIT_S:g} s")
            finally:
                _stop(job)
        if code != 0:
            print((folder / "output").read_text(), file=sys.stderr)
            return Outcome(f"exited with code {code}")
        return _read(folder, time.monotonic() - began)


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


def _read(folder: Path, took_s: float) -> Outcome:
    steps = [line.split() for line in (folder / "steps").read_text().splitlines()]
    lines = sorted((float(when), int(step), pid) for pid, step, when in steps)
    pauses, repeated, kept = [], [], True
    for line in (folder / "kills").read_text().splitlines():
        killed, when = line.split()
        before = [one for one in lines if one[0] < float(when)]
        after = [one for one in lines if one[0] > float(when)]
        pauses.append(after[0][0] - float(when))
        repeated.append(max((step for _, step, _ in before), default=0) + 1 - after[0][1])
        last = {pid for _, _, pid in before[-64:]} - {killed}
        kept &= after[0][2] in last
    wrong = int((folder / "wrong").read_text())
    return Outcome("", took_s, tuple(pauses), tuple(repeated), wrong, kept)


def compare(size: int, seed: int) -> None:
    """Prints a table with a column for each launcher."""
    steps = range(55, 500, 150)
    kills = list(zip(random.Random(seed).sample(range(size), size), steps, strict=False))
    found = {launcher: run(launcher, size, kills) for launcher in LAUNCHERS}
    rows: dict[str, Callable[[Outcome], str]] = {
        "from a kill to the next step, median": lambda one: (
            f"{statistics.median(one.pauses_s):.2f} s"
        ),
        "… longest": lambda one: f"{max(one.pauses_s):.2f} s",
        "steps done again": lambda one: str(sum(one.repeated)),
        "samples counted twice or never": lambda one: str(one.wrong),
        "the other processes": lambda one: "go on" if one.kept else "start again",
        "the whole training": lambda one: f"{one.took_s:.1f} s",
    }
    print(f"{size} ranks, of which {len(kills)} are killed: {kills} (seed {seed})")
    print(f"{'':40}" + "".join(f"{launcher:>16}" for launcher in found))
    for name, show in rows.items():
        cells = ("–" if one.error else show(one) for one in found.values())
        print(f"{name:40}" + "".join(f"{cell:>16}" for cell in cells))
    for launcher, one in found.items():
        if one.error:
            print(f"{launcher}: {one.error}")
