"""Runs the manual's commands as a reader would, in a directory with a training script."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from support.cli import conversions
from support.jobs.bare import BARE
from support.package import manual

_TRAIN = f"""{BARE}
import os
hvd.init()
for step in range(400 if "HORA_AUTOTUNE" in os.environ else 1):
    total = hvd.allreduce_(hvd.ones(100), "x").tolist()
assert total == [hvd.size()] * 100
os.write(1, f"rank {{hvd.rank()}} of {{hvd.size()}}\\n".encode())
"""
# Arguments to append to the commands that would be slow or would modify the machine.
_DRY_RUN_ARGS = {
    "make ": "--dry-run",
    "pip install ": "--dry-run --no-deps --no-build-isolation --disable-pip-version-check",
    "hora test": "--dry-run",
}


def prepare(folder: Path, page: str) -> dict[str, str]:
    """Writes the files that the page assumes into ``folder``. Returns the environment."""
    (folder / "train.py").write_text(_TRAIN)
    (folder / "examples").symlink_to(manual.ROOT / "examples")
    (folder / "jobs").mkdir(mode=0o700)
    (folder / "verify").mkdir()  # only hora verify needs a train.py that imports PyTorch
    conversions.write(folder / "verify", conversions.CLASSIFIER)
    for name, text in manual.files(page).items():
        (folder / name).write_text(text)
    return {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "HORA_RENDEZVOUS_DIR": str(folder / "jobs"),
        "OMP_NUM_THREADS": "1",
    }


def shell(command: str, folder: Path) -> list[str]:
    """Returns the argv that runs ``command`` in ``folder``; pip and make run in the repository."""
    extra_args = next(
        (args for prefix, args in _DRY_RUN_ARGS.items() if command.startswith(prefix)), ""
    )
    directory = manual.ROOT if extra_args and "hora" not in command else folder
    if command.startswith("hora verify"):
        directory = folder / "verify"
    if command.startswith("torchrun"):  # use fewer ranks, because each one imports torch
        command = command.replace(" 4 ", " 2 ")
    return ["bash", "-ec", f"cd {directory}\n{command} {extra_args}"]


def check(command: str, output: str) -> None:
    """Asserts that all ranks that the command requests have trained together."""
    if command.startswith("hora verify"):
        assert "PASSED: The gradients agree in 6 steps" in output, output
        return
    if "train.py" not in command or "hora kubernetes" in command:
        return
    found = [(int(rank), int(size)) for rank, size in re.findall(r"rank (\d+) of (\d+)", output)]
    requested = re.search(r" (?:-np|-n|--nproc-per-node) (\d+)", command)
    has_size = requested and not re.search("torchrun|--nnodes", command)
    if "--stdout-ranks 0 " in command:
        assert found == [(0, 2)], output
        return
    size = int(requested[1]) if has_size else max(1, len(found))
    assert sorted(found) == [(rank, size) for rank in range(size)], output
