"""``hora test``: a 30-second self-test of the installation, on one or more hosts.

It launches two jobs with ``horarun``: one checks results and speed, the other kills a rank to check
failure detection. ``--json`` prints one object with stable keys:

    format, hora, passed, ranks, hosts, seconds
    parts     {part: {"state": "passed", "failed" or "skipped", "detail"}}
    figures   {"allreduce_4B_us", "allreduce_64MiB_ms", "allreduce_64MiB_busbw_GBps"}

``--gpu`` adds the same figures with the prefix "torch_nccl_", the figures "hora_step_ms" and
"ddp_step_ms", between hosts "nccl_step_ms" and "staged_step_ms",
"warnings": [text] and "environment": {name: text}.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import hora
from hora.cli import environment
from hora.cli.arguments import ArgumentParser
from hora.cli.interrupts import Interrupted, raise_on_signal
from hora.cli.self_test.report import (
    FAILED,
    FAILURE_DETECTION,
    INSTALLATION,
    PASSED,
    SKIPPED,
    Report,
    Verdict,
)
from hora.config.parsers import seconds
from hora.errors import UsageError
from hora.launch.cli import EXIT_USAGE, parse
from hora.launch.options.flags import argparse_type
from hora.launch.options.parser import build_parser
from hora.probes.gpus import Gpu, is_exclusive, probe_gpus

_FORMAT = 1
_SECONDS = "30"
_MAX_DEFAULT_RANKS = 4
_FAILURE_TEST_SHARE = 0.2  # The share of the progress bar for the failure test.
# A job may exceed --seconds by this much, to start up and to finish its current part.
_GRACE_S = 60.0
_GPU_GRACE_S = 600.0  # NCCL can take a minute to create each communicator.
_KILL_AFTER_S = 20.0
_STALL_ABORT_S = "20"
_LOGGED_WARNING = re.compile(r"hora(?:\[rank \d+\])? warning: (.*)")
_COLORS = {PASSED: "\x1b[32m", FAILED: "\x1b[1;31m", SKIPPED: "\x1b[2m"}

MessageHandler = Callable[[dict[str, Any]], None]


def main(argv: Sequence[str]) -> int:
    """Runs ``hora test``. Returns 0 if all parts passed, 1 if one failed, 2 on a usage error."""
    parser = _parser()
    args, flags = parser.parse_known_args(argv)
    flags = _flags(args, flags)
    try:
        flags, shares_gpu = _with_default_size(flags, args.gpu)
        spec = parse([*flags, "--", sys.executable], "hora test")
    except UsageError as error:
        print(f"hora test: {error}\nTry 'hora test --help'.", file=sys.stderr)
        return EXIT_USAGE
    if spec is None:  # A flag such as --version.
        return 0
    begin = time.monotonic()
    with raise_on_signal():
        try:
            devices = {"gpu": args.gpu, "shares_gpu": shares_gpu}
            report = _run(flags, float(args.seconds), spec.size, args.json, devices)
        except Interrupted as error:
            print("hora test: interrupted; all ranks have exited", file=sys.stderr)
            return 128 + int(error.args[0])
    if args.json:
        print(json.dumps(_to_json(report, time.monotonic() - begin, spec.settings), indent=2))
        return 0 if report.passed else 1
    if args.gpu:
        for warning in report.warnings:
            print(f"warning  {warning}")
        print(f"\n{environment.format_fields(_gpu_environment(spec.settings))}\n")
    failed = [verdict.part for verdict in report.verdicts if verdict.state == FAILED]
    print(f"FAILED: {', '.join(failed)}" if failed else "All parts passed.")
    return 0 if report.passed else 1


def _parser() -> ArgumentParser:
    parser = ArgumentParser(
        prog="hora test",
        usage="hora test [-np N] [-H h1:2,h2:2 | --hostfile F] [--gpu] [--seconds S] [--json] "
        "[horarun options]",
        description="Run a self-test: every collective, process sets, join, an optimizer and "
        "failure detection. Also measures latency and bandwidth.",
        epilog="Other options are passed to horarun, for example --backend gloo or --ssh-port P. "
        "Exit status: 0 if all parts passed, otherwise 1.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "-np",
        "-n",
        "--num-proc",
        dest="size",
        metavar="N",
        help="number of ranks (default: all slots of the hosts; on this host, 2 to "
        f"{_MAX_DEFAULT_RANKS} depending on the cores)",
    )
    parser.add_argument("-H", "--hosts", metavar="H:N,…", help="hosts and their number of slots")
    parser.add_argument("-hostfile", "--hostfile", metavar="F", help="read the hosts from a file")
    parser.add_argument(
        "--seconds",
        type=argparse_type(seconds(3600, low=1)),
        default=_SECONDS,
        metavar="S",
        help=f"approximate duration (default: {_SECONDS})",
    )
    parser.add_argument(
        "--gpu",
        action="store_true",
        help="test CUDA tensors, side streams, mixed-precision training, PyTorch's NCCL backend "
        "and a late rank, by default on one rank per GPU or on two ranks if there is one GPU, and "
        "describe the host for a bug report",
    )
    parser.add_argument("--json", action="store_true", help="print the report as one JSON object")
    parser.other_options = build_parser("hora test").options()
    return parser


def _flags(args: argparse.Namespace, others: Sequence[str]) -> list[str]:
    flags = [] if others[:1] == ["--"] else list(others)
    values = {"--hosts": args.hosts, "--hostfile": args.hostfile, "--num-proc": args.size}
    return flags + [f"{flag}={value}" for flag, value in values.items() if value is not None]


def _with_default_size(flags: list[str], on_gpu: bool = False) -> tuple[list[str], bool]:
    """Adds a default number of ranks if the flags do not determine one. Raises UsageError.

    Also returns whether the added ranks must share the host's only GPU to test NCCL.
    """
    try:
        parse([*flags, "--", sys.executable], "hora test")
    except UsageError:
        if any(flag.startswith("--num-proc=") for flag in flags):
            raise
        size = max(2, min(_MAX_DEFAULT_RANKS, len(os.sched_getaffinity(0))))
        shares_gpu = False
        if on_gpu:
            gpus = probe_gpus().gpus
            shares_gpu = len(gpus) == 1 and _may_share(gpus[0], flags)
            size = 2 if shares_gpu else max(1, len(gpus))
        return [*flags, f"--num-proc={size}"], shares_gpu
    return flags, False


def _may_share(gpu: Gpu, flags: list[str]) -> bool:
    """Returns whether the options and the GPU allow two ranks on it."""
    spec = parse([*flags, "--num-proc=1", "--", sys.executable], "hora test")
    if spec is None or {**os.environ, **spec.settings}.get("HORA_GPUS_PER_RANK"):
        return False
    return not is_exclusive(gpu)


def _run(
    flags: list[str], limit_s: float, size: int, as_json: bool, devices: Mapping[str, bool]
) -> Report:
    """Runs both jobs. ``devices`` has the entries of a task that select the ranks' devices."""
    report = Report(devices["gpu"], None if as_json else _print_verdict, devices["shares_gpu"])
    with _progress(limit_s) as show:

        def on_message(message: dict[str, Any]) -> None:
            if message.get("kind") == "progress":
                show(str(message["part"]))
            else:
                report.handle(message)

        _check_installation(report)
        if not report.passed:
            return report
        work_s = limit_s * (1 - _FAILURE_TEST_SHARE)
        task = {"part": "work", "seconds": work_s, **devices}
        reason, report.warnings = _run_job(flags, task, limit_s, on_message)
        report.end_work(reason)
        if size == 1:
            report.add(FAILURE_DETECTION, SKIPPED, "needs two ranks")
        elif not report.size:
            report.add(FAILURE_DETECTION, SKIPPED, "the ranks did not start")
        else:
            show(FAILURE_DETECTION)
            task = {"part": "death", **devices}
            reason, _ = _run_job(flags, task, limit_s, on_message, expects_failure=True)
            report.end_failure_test(reason)
    return report


def _check_installation(report: Report) -> None:
    """Adds a verdict for the checks of ``hora check`` that can prevent ranks from starting."""
    from hora.cli.check import required_findings

    failed = [finding for finding in required_findings() if finding.state == FAILED]
    if failed:
        lines = [f"{each.part}: {each.detail} (fix: {each.advice})" for each in failed]
        report.add(INSTALLATION, FAILED, "; ".join(lines))
    else:
        report.add(INSTALLATION, PASSED, f"hora {hora.__version__}")


def _gpu_environment(settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the fields of ``hora env``, this host's GPUs and NCCL's variables.

    ``settings`` has the variables that the options set for the ranks.
    """
    from hora.cli.check.gpus import gpu_findings

    fields = environment.collect()
    environ = {**os.environ, **settings}
    for each in gpu_findings(environ):
        is_problem = each.state != "ok" and each.advice
        fields[each.part] = f"{each.detail} (fix: {each.advice})" if is_problem else each.detail
    names = sorted(name for name in environ if name.startswith(("NCCL_", "TORCH_NCCL_")))
    return fields | {f"${name}": environ[name] for name in names}


def _run_job(
    flags: list[str],
    task: dict[str, Any],
    limit_s: float,
    handle: MessageHandler,
    expects_failure: bool = False,
) -> tuple[str, list[str]]:
    """Runs a job and passes its messages to ``handle``. Returns its error or "", and its warnings.

    ``expects_failure`` means that a rank will be killed. No rank outlives this call.
    """
    worker = [sys.executable, "-m", "hora.cli.self_test.worker", json.dumps(task)]
    argv = [sys.executable, "-m", "hora.launch", *flags, "--no-prefix", "--", *worker]
    defaults = {"OMP_NUM_THREADS": "1"}
    if task["gpu"]:
        defaults["HORA_NCCL_SINGLE_RANK"] = "1"  # Even a single GPU then tests NCCL.
    else:  # On GPUs, this timeout would also limit the start of NCCL.
        defaults["HORA_STALL_ABORT_SECONDS"] = _STALL_ABORT_S
    with tempfile.TemporaryFile("w+") as errors:
        # In a new session, so that Ctrl-C reaches the ranks only once, through this process.
        process = subprocess.Popen(
            argv,
            env={**defaults, **os.environ},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            start_new_session=True,
        )
        timeout_s = limit_s + (_GPU_GRACE_S if task["gpu"] else _GRACE_S)
        timers = [
            threading.Timer(timeout_s, process.send_signal, [signal.SIGTERM]),
            threading.Timer(timeout_s + _KILL_AFTER_S, process.kill),
        ]
        deadline = time.monotonic() + timeout_s
        try:
            for timer in timers:
                timer.start()
            other_output = _read_messages(process, handle)
            code = process.wait()
        except BaseException as error:
            signum = error.args[0] if isinstance(error, Interrupted) else signal.SIGTERM
            process.send_signal(signum)
            process.communicate()
            raise
        finally:
            for timer in timers:
                timer.cancel()
        errors.seek(0)
        output = [*errors.read().splitlines(), *other_output]
    warnings = list(dict.fromkeys(_LOGGED_WARNING.findall("\n".join(output))))
    if time.monotonic() > deadline:
        return f"timed out after {timeout_s:g} s without a result", warnings
    if code == 0 or expects_failure:
        return "", warnings
    last_lines = "; ".join(line.strip() for line in output[-5:] if line.strip())
    return last_lines or f"exit code {code}", warnings


def _read_messages(process: subprocess.Popen[str], handle: MessageHandler) -> list[str]:
    """Passes the ranks' messages to ``handle`` and returns all other lines of output."""
    assert process.stdout is not None
    other_output = []
    for line in process.stdout:
        try:
            handle(json.loads(line))
        except (LookupError, TypeError, ValueError, AttributeError):
            other_output.append(line.rstrip())
    return other_output


@contextmanager
def _progress(total_s: float) -> Iterator[Callable[[str], None]]:
    """Shows a progress bar on a terminal. Yields a function that shows the current part."""
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    bar = Progress(
        TextColumn("{task.description}"),
        BarColumn(),
        TimeElapsedColumn(),
        console=Console(stderr=True),
        transient=True,
        disable=not sys.stderr.isatty(),
    )
    begin = time.monotonic()
    with bar:
        task = bar.add_task("starting", total=total_s)

        def show(part: str) -> None:
            bar.update(task, completed=min(time.monotonic() - begin, total_s), description=part)

        yield show


def _print_verdict(verdict: Verdict) -> None:
    state = f"{verdict.state.upper() if verdict.state == FAILED else verdict.state:8}"
    if sys.stdout.isatty():
        state = f"{_COLORS[verdict.state]}{state}\x1b[0m"
    print(f"{state} {verdict.part:17} {verdict.detail}", flush=True)


def _to_json(report: Report, spent_s: float, settings: Mapping[str, str]) -> dict[str, Any]:
    document: dict[str, Any] = {
        "format": _FORMAT,
        "hora": hora.__version__,
        "passed": report.passed,
        "ranks": report.size,
        "hosts": report.hosts,
        "seconds": round(spent_s, 1),
        "parts": {
            verdict.part: {"state": verdict.state, "detail": verdict.detail}
            for verdict in report.verdicts
        },
        "figures": report.figures,
    }
    if report.on_gpu:
        document |= {"warnings": report.warnings, "environment": _gpu_environment(settings)}
    return document
