"""The costs of fault tolerance. Each goal runs a script of ../training, and has no target."""

from __future__ import annotations

import re
import statistics
import sys

from benchmarks.goals import peers
from benchmarks.goals.jobs import require_hosts, run_program
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.paired import Figures
from benchmarks.goals.results import ROOT

SCRIPTS = ROOT / "benchmarks" / "training"
TRAINERS = {"transformers": "Hugging Face `Trainer`", "lightning": "Lightning"}
RESTARTS = {
    f"{label}, lost {failure}": (trainer, failure)
    for failure in ("rank", "host")
    for trainer, label in TRAINERS.items()
}


@goal("R1")
def commit_time(bench: Bench) -> None:
    """Time of an elastic commit."""
    command = [sys.executable, SCRIPTS / "commits.py", f"--steps={8 if bench.is_quick else 40}"]
    for case, options in {"Gradients present": [], "After `zero_grad()`": ["--zero-grad"]}.items():
        figures = re.findall(r"(step|commit) ([\d.]+) ms", run_program(*command, *options))
        bench.record("commits", case, {name: float(ms) / 1e3 for name, ms in figures})


@goal("R2", RESTARTS)
def trainer_restart_time(bench: Bench) -> None:
    """Time from a kill to a trainer's next step, against torchrun."""
    path = peers.python_path("Transformers", "Accelerate", "Lightning")
    command = ["env", f"PYTHONPATH={path}", sys.executable, SCRIPTS / "restarts.py"]
    command += [f"--kills={bench.turns or (1 if bench.is_quick else 3)}"]
    for case in filter(bench.selects, RESTARTS):
        trainer, failure = RESTARTS[case]
        if failure == "host":
            require_hosts()
        options = f"--failures={failure}", f"--trainers={trainer}"
        output = run_program(*command, *options, timeout_s=900)
        own, other = ([*map(float, x.split())] for x in re.findall(r"median of ([\d. ]+)", output))
        times = Figures({"hora": own, "torchrun": other}, [("hora", "torchrun")], statistics.median)
        bench.record("restarts", case, times)
