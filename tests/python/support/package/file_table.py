"""Runs the rows of the training guide's table of files and logs, on the ranks of a job.

Each rank has its own folder, as on hosts without a shared file system. A row is right if rank 0
has the outputs of one process, the other ranks have none, and all ranks get the same values.
"""

from __future__ import annotations

import contextlib
import glob
import importlib
import io
import logging
import os
import re
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import numpy
import torch

from support.package.manual import ROOT


class Usage(NamedTuple):
    """The statements with which a script continues after the line of a row."""

    text: str = ""  # sets ``result``, if the row computes a value
    needs: str = ""  # a name of another package, as "package.name"


USAGES = {
    "Saving a checkpoint": Usage(),
    "Loading a checkpoint": Usage("result = weights"),
    "Testing for a file": Usage("result = resume"),
    "Listing checkpoints, as to find the newest": Usage("result = paths"),
    "Writing, copying or deleting another file": Usage(),
    "Creating an output folder": Usage(),
    "A name from the clock": Usage("result = name"),
    "An open log file": Usage("with log: print(0.5, file=log)"),
    "`logging` to a file": Usage("logger.handlers = [handler]; logger.error(0.5); handler.close()"),
    "`logging` to stderr": Usage("logger.addHandler(logging.StreamHandler()); logger.info(0.5)"),
    "TensorBoard": Usage(
        "writer.add_scalar('loss', 0.5, 1); writer.close()", "tensorboardX.SummaryWriter"
    ),
    "A progress bar": Usage("result = list(bar)", "tqdm.tqdm"),
    "The script's own `get_rank()`, which returns 0 without DDP": Usage(
        "if is_main: os.mkdir('output')"
    ),
    "A test of `WORLD_SIZE`, `RANK` or `LOCAL_RANK`, which `horarun` sets": Usage(
        "result = use_ddp"
    ),
}
_PAGE = (ROOT / "docs/guides/training.md").read_text()
_TABLE = _PAGE.partition("| Case | One process | With hora |\n|---|---|---|\n")[2].split("\n\n")[0]
# Maps each case to its line for one process and its line with hora.
ROWS = {
    case: (original.strip("`"), converted.strip("`"))
    for case, original, converted in (row[2:-2].split(" | ") for row in _TABLE.splitlines())
}


class Outcome(NamedTuple):
    """The value that a process has computed, and its outputs."""

    result: object
    files: list[str]  # the new files and folders
    has_stderr: bool


def check_row(hvd: Any, case: str) -> None:
    """Asserts that the row's line with hora is right, and that its original line is not."""
    original, converted = ROWS[case]
    with mock.patch.dict(os.environ):
        os.environ.pop("WORLD_SIZE", None)
        alone = _run(original, USAGES[case], hvd, rank=0)
    expected = [alone, *[Outcome(alone.result, [], False)] * (hvd.size() - 1)]
    with mock.patch.dict(os.environ, WORLD_SIZE=str(hvd.size())):
        found = hvd.allgather_object(_run(converted, USAGES[case], hvd, hvd.rank()))
        unconverted = hvd.allgather_object(_run(original, USAGES[case], hvd, hvd.rank()))
    assert found == expected, (case, found, expected)
    assert unconverted != expected, case


def _run(line: str, usage: Usage, hvd: Any, rank: int) -> Outcome:
    """Runs a line and its usage in a new folder, in which rank 0 has an earlier checkpoint."""
    names = {
        "hvd": hvd, "torch": torch, "numpy": numpy, "os": os, "glob": glob, "logging": logging,
        "weights": {"step": 2}, "scores": [0.5], "loader": range(3), "path": "model.pt",
        "logger": logging.Logger("script"), "get_rank": lambda: 0,
        "time": SimpleNamespace(strftime=lambda _: f"12000{rank}"),  # the ranks' clocks differ
    }  # fmt: skip
    if usage.needs:
        package, name = usage.needs.split(".")
        names[name] = getattr(importlib.import_module(package), name)
    with contextlib.ExitStack() as stack:
        folder, temporary = (stack.enter_context(tempfile.TemporaryDirectory()) for _ in range(2))
        names["tempfile"] = SimpleNamespace(mkdtemp=lambda: tempfile.mkdtemp(dir=temporary))
        stack.callback(os.chdir, Path.cwd())
        os.chdir(folder)
        if rank == 0 and "save" not in line:
            torch.save({"step": 1}, "model.pt")
        before = set(Path().rglob("*"))
        stderr = stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
        with contextlib.suppress(FileNotFoundError):  # leaves no result
            exec(f"{line}\n{usage.text}", names)
        files = sorted(map(_describe, set(Path().rglob("*")) - before))
        return Outcome(names.get("result"), files, bool(stderr.getvalue()))


def _describe(path: Path) -> str:
    """Returns the name and the contents of a file, without the parts that depend on the time."""
    if path.is_dir() or "tfevents" in path.name:
        return re.sub(r"tfevents.*", "tfevents", str(path))
    return f"{path}: {torch.load(path) if path.suffix == '.pt' else path.read_bytes()!r}"
