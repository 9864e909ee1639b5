"""The time of a restart, which ../training/restarts.py measures. The goal has no target."""

from __future__ import annotations

import re
import statistics
import sys

from benchmarks.goals import peers
from benchmarks.goals.jobs import require_hosts, run_program
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.paired import Figures
from benchmarks.goals.results import ROOT

SCRIPT = ROOT / "benchmarks" / "training" / "restarts.py"
TRAINERS = {"transformers": "Hugging Face `Trainer`", "lightning": "Lightning"}
RESTARTS = {
    f"{label}, lost {failure}": (trainer, failure)
    for failure in ("rank", "host")
    for trainer, label in TRAINERS.items()
}


@goal("R2", RESTARTS)
def trainer_restart_time(bench: Bench) -> None:
    """Time from a kill to a trainer's next step, against torchrun."""
    path = peers.python_path("Transformers", "Accelerate", "Lightning")
    command = ["env", f"PYTHONPATH={path}", sys.executable, SCRIPT]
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
