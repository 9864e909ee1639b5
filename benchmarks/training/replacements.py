"""Measures how long an elastic job takes to replace a killed rank.

    python benchmarks/training/replacements.py -np 2 --spares 1

The job trains a small network with Adam. Ranks are killed one at a time; with --spares, only when
a spare is ready. The time runs from the kill to the end of the replacement's first step.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

_SPARE = "spare_is_ready"  # preloaded module that creates a marker file
_MIN_STEPS = 20  # between kills


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("-np", "--num-proc", type=int, default=2, help="ranks (%(default)s)")
    parser.add_argument("--spares", type=int, default=0, help="spare processes (%(default)s)")
    parser.add_argument(
        "--kills", type=int, default=4, help="number of kills, at most 2 per rank (%(default)s)"
    )
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def run_worker(args: argparse.Namespace) -> None:
    """Runs the benchmark on one rank."""
    import hora.torch as hvd
    import torch

    folder: Path = args.folder
    killed = folder / "killed"
    killed_at = float(killed.read_text()) if killed.exists() else None
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.ReLU(), torch.nn.Linear(256, 10))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.Adam(model.parameters()), model.named_parameters()
    )
    state = hvd.elastic.TorchState(model, optimizer, left=args.kills + 1)
    inputs = torch.randn(32, 64)

    def is_ready_for_kill(steps: int) -> bool:
        is_complete = steps >= _MIN_STEPS and hvd.size() == args.num_proc
        return is_complete and (not args.spares or any(folder.glob("ready.*")))

    @hvd.elastic.run
    def train(state: hvd.elastic.TorchState) -> None:
        nonlocal killed_at
        steps = 0
        while state.left:
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            steps += 1
            if killed_at is not None:
                print(time.monotonic() - killed_at, flush=True)
                killed_at = None
            all_ready = hvd.allreduce(torch.tensor(float(is_ready_for_kill(steps))), op=hvd.Min)
            state.left -= int(all_ready)
            state.commit()
            if all_ready and state.left and int(os.environ["RANK"]) == state.left % args.num_proc:
                for marker in folder.glob("ready.*"):
                    marker.unlink()
                killed.write_text(str(time.monotonic()))
                os.kill(os.getpid(), signal.SIGKILL)

    train(state)


def main() -> int:
    args = parse_arguments()
    if args.folder:
        run_worker(args)
        return 0
    with tempfile.TemporaryDirectory() as folder:
        marker = f"import os\nopen(f'{folder}/ready.{{os.getpid()}}', 'w')\n"
        Path(folder, f"{_SPARE}.py").write_text(marker)
        os.environ["PYTHONPATH"] = f"{folder}:{os.environ.get('PYTHONPATH', '')}"
        os.environ.setdefault("OMP_NUM_THREADS", "1")
        options = ["-np", str(args.num_proc), "--min-np", "1", "--spares", str(args.spares)]
        launch = [sys.executable, "-m", "hora.launch", *options, "--preload", _SPARE, "--no-prefix"]
        command = [*launch, sys.executable, *sys.argv, "--folder", folder]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    times = [float(line) for line in result.stdout.splitlines()]
    if result.returncode == 0 and times:
        print(f"{len(times)} kills, {args.spares} spares: training resumed after", end=" ")
        print(f"{statistics.median(times):.2f} s (median), {max(times):.2f} s (longest)")
    return result.returncode


if __name__ == "__main__":
    sys.exit(main())
