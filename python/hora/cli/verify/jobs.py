"""Runs a script under ``horarun`` with the patches of ``hora verify``, and reads its records."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from hora.cli.verify import records
from hora.cli.verify.files.tracer import Tracer
from hora.cli.verify.records import Process, Reason, Run, Statistics
from hora.errors import ResourceError
from hora.launch.options.gpu_slices import visible_gpus
from hora.launch.ranks.process_tree import die_with_parent

_HORARUN = sys.executable, "-m", "hora.launch"
_TAIL_LINES = 20
_MAX_LINE_LENGTH = 1000
_ENGINE_WARNING = re.compile(r"hora(?:\[rank \d+\])? warning: ")
_VARIABLES = {
    "PYTORCH_JIT": "0",  # TorchScript would bypass the patches
    "NVIDIA_TF32_OVERRIDE": "0",
}


@dataclass(frozen=True)
class Task:
    """What the processes of one run do.

    Attributes:
        command: The script and its arguments.
        size: The number of processes.
        steps: The number of steps after which they end.
        is_distributed: Whether the script sees the variables of the launcher.
        has_other_seeds: Changes the random numbers of a step that the worker cannot replace.
        keeps_noise: The script keeps its own seeds and random numbers.
        keeps_autocast: The script keeps its autocast, because it has failed without.
        has_manual_steps: The reference has no optimizer, so the script's may never take a step.
        examines_totals: Records the gradients of ``batch_mean`` and ``batch_sum`` even in a call
            whose results agree.
        statistics: Those that each ``BatchNorm`` uses after the first step. The reference gets
            None, and measures them.
        kept: The folders in which the script changes the real files.
    """

    command: list[str]
    size: int
    steps: int
    is_distributed: bool = True
    has_other_seeds: bool = False
    keeps_noise: bool = False
    keeps_autocast: bool = False
    has_manual_steps: bool = False
    examines_totals: bool = False
    statistics: dict[str, Statistics] | None = None
    kept: Sequence[str] = ()

    @property
    def label(self) -> str:
        """The script and its number of processes."""
        ranks = f"on {self.size} rank{'s' * (self.size != 1)}"
        return f"{self.command[0]} {ranks if self.is_distributed else 'in one process'}"


def run(task: Task) -> Run:
    """Blocks until the run has ended. No process outlives the call, even if it raises.

    Raises:
        ProtectionError: The run would have changed an existing file.
    """
    with (
        tempfile.TemporaryDirectory(prefix="hora-verify-") as folder,
        Tracer(Path(folder), task.kept) as tracer,
    ):
        Path(folder, "task").write_text(json.dumps(asdict(task)))  # may be too long for an argument
        worker = [sys.executable, "-m", "hora.cli.verify.worker", folder]
        options = ["-np", str(task.size), "--no-prefix"]
        # In a new session, so that Ctrl-C reaches the ranks only once, through this process.
        with subprocess.Popen(
            [*_HORARUN, *options, "--", *worker],
            env=_environment(task.size),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
            preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGTERM),  # noqa: PLW1509
        ) as launcher:
            assert launcher.stdout is not None
            try:
                tracer.start()
                tail = _read_output(launcher.stdout)
            except BaseException:
                launcher.terminate()
                launcher.communicate()
                raise
        processes = [records.read(Path(folder), rank) for rank in range(task.size)]
    failure = describe_failure(processes, tail)
    return Run(task.label, processes, failure, tracer.discarded, tracer.shared_files)


def _environment(size: int) -> dict[str, str]:
    """Returns the variables of a run. Ranks that must share GPUs stage without a warning."""
    environment = os.environ | _VARIABLES
    with suppress(ResourceError):  # there is no driver
        if size > 1 and 0 < len(visible_gpus(environment)) < size:
            environment.setdefault("HORA_GPU_BACKEND", "staged")
    return environment


def _read_output(lines: Iterable[str]) -> str:
    """Returns the last lines. Shows stall warnings at once."""
    tail: deque[str] = deque(maxlen=_TAIL_LINES)
    for line in filter(str.strip, lines):
        tail.append(line.rstrip()[:_MAX_LINE_LENGTH])
        if _ENGINE_WARNING.match(line):
            print(line, end="", file=sys.stderr, flush=True)
    return "\n".join(tail)


def describe_failure(processes: list[Process], output: str) -> str:
    """Returns the first failure of a run, or "". ``output`` is the end of what it has printed."""
    failures = [
        (each.end.time_ns, rank, each.end.detail)
        for rank, each in enumerate(processes)
        if each.end and each.end.reason is Reason.FAILURE
    ]
    if not failures and all(each.end for each in processes):
        return ""
    ending = f"Its output ended with:\n{output}" if output else "It printed nothing."
    if not failures:
        return f"ended unexpectedly. {ending}"
    _, rank, detail = min(failures)
    where = f" on rank {rank}" if len(processes) > 1 else ""
    steps = len(processes[rank].steps)
    when = f"after step {steps}" if steps else "before its first step"
    return f"failed{where} {when}. {detail or ending}"
