"""A small regression task for the trainer tests: two ranks must match single-process training.

Each step uses all samples, so the result does not depend on how they are split between ranks.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset

EXAMPLES = Path(__file__).parents[3] / "examples"
STEPS = 5
SAMPLES = 16
RATE = 0.1
DEADLINE_S = 300
_GRACE_PERIOD_S = 10
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
ALONE = (sys.executable,)  # the script starts the ranks


def horarun(*options: str, ranks: int = 2) -> tuple[str, ...]:
    """Returns a launcher for ``run``, which is a command up to the interpreter of the ranks."""
    return (sys.executable, "-m", "hora.launch", "-np", str(ranks), *options, sys.executable)


HORARUN = horarun()
# Ray and Spark log the traceback of a task that fails. Its replacement has no state of its own.
loses_a_task = pytest.mark.allow_stderr(
    r"(Error|Exception|Exit)\b|^Traceback ",
    "with the result of rank",
    "without the rank-local state",
)


def needs(*packages: str) -> pytest.MarkDecorator:
    """Returns a mark that skips tests if a package is missing. Does not import the packages."""
    absent = [name for name in packages if importlib.util.find_spec(name) is None]
    return pytest.mark.skipif(bool(absent), reason=f"{', '.join(absent)} is not installed")


def make_model() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def make_data() -> TensorDataset:
    generator = torch.Generator().manual_seed(2)
    inputs = torch.randn(SAMPLES, 4, generator=generator)
    return TensorDataset(inputs, inputs.square().sum(1, keepdim=True))


def run(
    launcher: tuple[str, ...], script: str, folder: Path, *args: str, deadline_s: int = DEADLINE_S
) -> str:
    """Runs the script under ``launcher`` and returns its output."""
    from support.jobs.stderr_check import check_stderr  # the ranks cannot import this package

    output = folder / "output"
    with output.open("w") as file:
        process = subprocess.Popen(
            [*launcher, script, str(folder), *args],
            env=os.environ | {"OMP_NUM_THREADS": "1"},
            cwd=folder,
            stdout=file,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        process.wait(deadline_s)
    except subprocess.TimeoutExpired:
        process.terminate()  # the launcher stops its ranks, which may be in other sessions
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_GRACE_PERIOD_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    printed = output.read_text()
    assert process.wait() == 0, printed
    check_stderr(process.returncode, printed)
    return printed


def keep(model: nn.Module, folder: str) -> None:
    """Saves this rank's trained model for ``check_ranks``."""
    assert dist.get_backend() == "hora"
    torch.save(model.state_dict(), Path(folder, f"{dist.get_rank()}.pt"))


def single_process_weights() -> dict[str, torch.Tensor]:
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    inputs, targets = make_data().tensors
    for _ in range(STEPS):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    return dict(model.state_dict())


def check_ranks(folder: Path) -> None:
    """Asserts that both ranks saved the model that single-process training produces."""
    assert sorted(path.name for path in folder.glob("*.pt")) == ["0.pt", "1.pt"]
    for rank in range(2):
        trained = torch.load(folder / f"{rank}.pt")
        torch.testing.assert_close(trained, single_process_weights(), rtol=0, atol=1e-6)


def run_cases(name: str, folder: Path) -> None:
    """Runs the tests of a file in this folder on two ranks, with the Horovod alias enabled."""
    launcher = horarun("--horovod")
    arguments = [
        "--noconftest",
        "-x",
        "--disable-warnings",  # the cases check their own warnings
        "-p",
        "no:cacheprovider",
        str(Path(__file__).with_name(name)),
    ]
    (folder / "cases.py").write_text(f"import pytest, sys\nsys.exit(pytest.main({arguments}))")
    run(launcher, str(folder / "cases.py"), folder, deadline_s=600)
