"""Sections that run other benchmark programs: training (P12) and negotiation (P14)."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import report
from measuring import p90

Progress = Callable[[str], None]
BENCHMARKS = Path(__file__).resolve().parents[1]
MODELS = ("digits", "gpt", "wide")
LARGEST_JOB = 131_072
FAN_OUT = 8  # hora's default
STEPS = {"training": len(MODELS), "negotiation": 2}


class ProgramError(RuntimeError):
    """A benchmark program failed."""


def _check_output(*command: str, timeout: float) -> str:
    try:
        result = subprocess.run(
            command, check=True, capture_output=True, text=True, timeout=timeout
        )
    except FileNotFoundError as error:
        raise ProgramError(f"{command[0]} is not built") from error
    except subprocess.TimeoutExpired as error:
        raise ProgramError(f"{command[0]} timed out after {timeout} s") from error
    except subprocess.CalledProcessError as error:
        last = (error.stderr or error.stdout or "no output").strip().splitlines()[-1]
        raise ProgramError(f"{command[0]} exited with status {error.returncode}: {last}") from error
    return result.stdout


def training(progress: Progress) -> Iterator[dict[str, Any]]:
    """Measures a training step without communication, with hora and with DDP (train_step.py)."""
    script = BENCHMARKS / "training" / "train_step.py"
    for model in MODELS:
        progress(f"training steps, {model}")
        with tempfile.TemporaryDirectory() as folder:
            target = Path(folder) / "steps.jsonl"
            command = (sys.executable, str(script), "-np", "2", "--model", model)
            _check_output(*command, "--output", str(target), timeout=300)
            yield from ({"section": "training"} | step for step in report.read_jsonl(target))
        progress("")


def negotiation(progress: Progress, programs: Path) -> Iterator[dict[str, Any]]:
    """Measures a two-rank negotiation of 161 cached tensors and reports a large job's root load.

    ``programs`` is the directory of the microbenchmarks. The root load is read from the stored
    simulation results, whose counts and modeled times do not depend on the machine.
    """
    progress("negotiating")
    command = (str(programs / "negotiator_bench"), "--benchmark_filter=CachedRound/161$")
    repetitions = ("--benchmark_repetitions=20", "--benchmark_min_time=0.1")
    text = _check_output(*command, *repetitions, "--benchmark_format=json", timeout=120)
    runs = [run for run in json.loads(text)["benchmarks"] if run["run_type"] == "iteration"]
    assert runs[0]["time_unit"] == "ns"
    times = [run["real_time"] / 1e3 for run in runs]
    timings = {"time_us": statistics.median(times), "p90_us": p90(times)}
    yield {"section": "negotiation", "what": "round"} | timings
    progress("")
    simulated = report.RESULTS / "coordinator.jsonl"
    if simulated.exists():
        for record in report.read_jsonl(simulated):
            if (record["ranks"], record["fan_out"]) == (LARGEST_JOB, FAN_OUT):
                yield {"section": "negotiation", "what": "coordinator"} | record
    progress("")
