"""The costs of fault tolerance. Each goal runs a script of ../training, and has no target."""

from __future__ import annotations

import re
import sys

from benchmarks.goals import peers
from benchmarks.goals.jobs import require_hosts, run_program
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.results import ROOT

SCRIPTS = ROOT / "benchmarks" / "training"
TRAINERS = {"transformers": "Hugging Face `Trainer`", "lightning": "Lightning"}


@goal("R1")
def commit_time(bench: Bench) -> None:
    """Time of an elastic commit."""
    command = [sys.executable, SCRIPTS / "commits.py", f"--steps={8 if bench.is_quick else 40}"]
    for case, options in {"Gradients present": [], "After `zero_grad()`": ["--zero-grad"]}.items():
        figures = re.findall(r"(step|commit) ([\d.]+) ms", run_program(*command, *options))
        bench.record("commits", case, {name: float(ms) / 1e3 for name, ms in figures})


@goal("R2")
def trainer_restart_time(bench: Bench) -> None:
    """Time from a kill to a trainer's next step, against torchrun."""
    path = peers.python_path("Transformers", "Accelerate", "Lightning")
    command = ["env", f"PYTHONPATH={path}", sys.executable, SCRIPTS / "restarts.py"]
    command += [f"--kills={1 if bench.is_quick else 3}"]
    for failure in ("rank", "host"):
        if failure == "host":
            require_hosts()
        for trainer, label in TRAINERS.items():
            options = f"--failures={failure}", f"--trainers={trainer}"
            output = run_program(*command, *options, timeout_s=900)
            own, other = map(float, re.findall(r"([\d.]+) s \(median\)", output))
            bench.record("restarts", f"{label}, lost {failure}", {"hora": own, "torchrun": other})
