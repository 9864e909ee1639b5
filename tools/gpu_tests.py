"""Runs the steps of tools/gpu_steps.py on this machine's GPU and records each as it ends.

    python tools/gpu_tests.py [--parts "cpp np1 …"] [--limit S] [--fresh] [--list]

A step that passed with the same sources on the same GPU is not repeated, so a rerun resumes an
interrupted run. Writes RESULTS/gpu-tests.jsonl and gpu-tests.md. Exit status: 0 if every step
passed or was skipped, 1 if a step failed, 75 if the time limit was reached.
"""

from __future__ import annotations

import argparse
import datetime
import hashlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import gpu_steps
from gpu_steps import Paths, Step

Record = dict[str, Any]
ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "benchmarks" / "results"
SOURCES = ("CMakeLists.txt", "cmake", "csrc", "python", "tests/gpu", "tests/cpp/collectives",
           "tests/cpp/simulated_device", "tests/python/parallel", "tests/python/simulated_gpu.py",
           "tools/gpu_steps.py", "tools/gpu_tests.py", "tools/sanitizer_errors.py")  # fmt: skip
PASSED, FAILED, SKIPPED, CUT = "passed", "FAILED", "skipped", "not run yet"
SHORTEST_S = 5
TIME_IS_UP = 75


def sources_hash(root: Path) -> str:
    """Returns a hash of the relative paths and contents of SOURCES."""
    found = hashlib.sha256()
    for name in SOURCES:
        top = root / name
        for path in sorted(top.rglob("*")) if top.is_dir() else [top]:
            parts = path.relative_to(root).parts
            if path.is_file() and not any(p == "__pycache__" or p.startswith(".") for p in parts):
                found.update(f"{'/'.join(parts)}\0".encode() + path.read_bytes() + b"\0")
    return found.hexdigest()[:16]


def machine(command: str) -> Record:
    """Returns the GPU, driver, versions and commit, as benchmarks/gpu/run.py records them."""
    sys.path.insert(0, str(ROOT / "benchmarks" / "gpu"))
    import run

    found: Record = run.machine(command)
    return {name: value for name, value in found.items() if name not in ("section", "when")}


class DeferredSigterm:
    """A SIGTERM handler that defers the exit until the child process is known and can be killed."""

    def __init__(self) -> None:
        self._is_pending = self._is_allowed = False

    def handle(self, *_: object) -> None:
        """Records the signal, and exits if that is allowed."""
        self._is_pending = True
        if self._is_allowed:
            raise SystemExit(128 + signal.SIGTERM)

    def allow(self, is_allowed: bool) -> None:
        """Allows or defers exits. Raises SystemExit for a signal that arrived while deferred."""
        self._is_allowed = is_allowed
        if is_allowed and self._is_pending:
            raise SystemExit(128 + signal.SIGTERM)


SIGTERM_HANDLER = DeferredSigterm()


def run_command(
    command: Sequence[str], environ: dict[str, str], output: Path, limit_s: float
) -> int:
    """Returns the exit status, or -1 on a timeout. Always terminates the process group."""
    with output.open("wb") as out:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=out, stderr=subprocess.STDOUT,
            env={**os.environ, **environ}, start_new_session=True,
        )  # fmt: skip
        try:
            SIGTERM_HANDLER.allow(True)
            return process.wait(limit_s)
        except subprocess.TimeoutExpired:
            return -1
        finally:
            SIGTERM_HANDLER.allow(False)
            _terminate(process)


def _terminate(process: subprocess.Popen[bytes]) -> None:
    """Sends SIGTERM, so that a launcher can stop its ranks, and then SIGKILL."""
    for signum, timeout_s in ((signal.SIGTERM, 15.0), (signal.SIGKILL, None)):
        try:
            os.killpg(process.pid, signum)
        except ProcessLookupError:
            break
        try:
            process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            continue


def run_step(step: Step, paths: Paths, limit_s: float, is_cut: bool) -> Record:
    """Runs a step and returns its record. With ``is_cut``, a timeout is not a failure."""
    print(f"test-gpu: {step.name}: {shlex.join(step.command)}", flush=True)
    folder = paths.logs / step.name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    begin = time.monotonic()
    try:
        code = run_command(step.command, step.environ, folder / "output", limit_s)
    except OSError as error:
        return {"result": FAILED, "reason": str(error), "seconds": 0}
    seconds = round(time.monotonic() - begin)
    if code == -1 and is_cut:
        return {"result": CUT, "reason": "time limit reached", "seconds": seconds}
    if code == -1:
        reason = f"timed out after {limit_s:.0f} s"
    else:
        reason = f"exit status {code}" if code else step.failure_reason(folder)
    _print_tail(step, folder, 40 if reason else 3)
    return {"result": FAILED if reason else PASSED, "reason": reason, "seconds": seconds}


def _print_tail(step: Step, folder: Path, lines: int) -> None:
    """Prints the last lines of rank 0's output or, for more than 3 lines, of all logs."""
    paths = step.outputs(folder)[:1]
    if lines > 3:
        paths = sorted({folder / "output", *folder.glob("**/std*")})
    for path in paths:
        end = path.read_text(errors="replace").splitlines()[-lines:]
        if len(paths) > 1 and end:
            print(f"--- the end of {path}")
        print("\n".join(end))


def why_no_sanitizer(paths: Paths) -> str:
    """Returns the reason why compute-sanitizer cannot be used, or "" if it can."""
    if not paths.sanitizer:
        return "compute-sanitizer not found (it is part of the CUDA Toolkit)"
    paths.logs.mkdir(parents=True, exist_ok=True)
    log = paths.logs / "sanitizer-probe"
    code = run_command(gpu_steps.probe(paths), {}, log, 120)
    text = log.read_text(errors="replace")
    for line in text.splitlines():
        if "not supported" in line:
            return line.strip("= ")
    return "" if code == 0 else f"compute-sanitizer exited with status {code} on one test: {log}"


def previous_records(path: Path, info: Record) -> dict[str, Record]:
    """Returns the last record of each step for the same sources and machine."""
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except OSError:
        return {}
    records = [json.loads(line) for line in lines if line.strip()]
    same = ("sources", "gpu", "driver", "hora_cuda", "torch", "nccl")
    return {item["step"]: item for item in records if all(item.get(k) == info.get(k) for k in same)}


def run_steps(
    chosen: Iterable[Step], paths: Paths, known: dict[str, Record], end: float
) -> Iterator[tuple[Step, Record]]:
    """Runs the steps that have not passed yet, until the ``time.monotonic`` deadline ``end``."""
    no_sanitizer: str | None = None
    for step in chosen:
        before = known.get(step.name, {})
        if before.get("result") == PASSED:
            yield step, before
            continue
        left_s = end - time.monotonic()
        if left_s < SHORTEST_S:
            yield step, {"result": CUT, "reason": "time limit reached", "seconds": 0}
            continue
        if step.is_sanitized and no_sanitizer is None:
            no_sanitizer = why_no_sanitizer(paths)
        if step.is_sanitized and no_sanitizer:
            yield step, {"result": SKIPPED, "reason": no_sanitizer, "seconds": 0}
            continue
        limit_s = min(left_s, gpu_steps.STEP_LIMIT_S)
        yield step, run_step(step, paths, limit_s, limit_s < gpu_steps.STEP_LIMIT_S)


def format_report(records: Sequence[Record]) -> str:
    """Returns the Markdown report of the machine and the results."""
    info = records[0]
    lines = [
        "# Tests on a GPU", "",
        f"{info['gpu']}, driver {info['driver']}; CUDA {info['cuda']}, PyTorch {info['torch']}, "
        f"NCCL {info['nccl']}; {info['cpu']}; commit {info['commit']}: `{info['command']}`", "",
        "| step | result | seconds | when |", "|---|---|---|---|",
    ]  # fmt: skip
    for item in records:
        result = item["result"] + (f": {item['reason']}" if item["reason"] else "")
        lines.append(f"| {item['step']} | {result} | {item['seconds']} | {item['when']} |")
    return "\n".join(lines) + "\n"


def write(folder: Path, records: Sequence[Record]) -> None:
    """Writes the JSONL and Markdown files, each atomically."""
    folder.mkdir(parents=True, exist_ok=True)
    lines = "".join(json.dumps(item, ensure_ascii=False) + "\n" for item in records)
    for name, text in (("gpu-tests.jsonl", lines), ("gpu-tests.md", format_report(records))):
        new = folder / f"{name}.new"
        new.write_text(text, encoding="utf-8")
        new.replace(folder / name)


def run_all(chosen: Sequence[Step], paths: Paths, args: argparse.Namespace) -> int:
    """Runs the steps, records each result immediately, and returns the exit status."""
    end = time.monotonic() + (args.limit or float("inf"))
    info = machine(args.command) | {"sources": sources_hash(ROOT)}
    known = {} if args.fresh else previous_records(args.results / "gpu-tests.jsonl", info)
    records: dict[str, Record] = dict(known)
    results: list[Record] = []
    for step, outcome in run_steps(chosen, paths, known, end):
        record = {"step": step.name, **outcome}
        if "when" not in outcome:
            now = datetime.datetime.now(datetime.timezone.utc).isoformat(timespec="seconds")
            record |= {"when": now, "run": shlex.join(step.command), **info}
        records[step.name] = record
        results.append(record)
        write(args.results, list(records.values()))
    return report(results, args.results)


def report(records: Sequence[Record], results: Path) -> int:
    """Prints one line per step and returns the exit status."""
    for item in records:
        reason = f" ({item['reason']})" if item["reason"] else f" ({item['seconds']} s)"
        print(f"test-gpu: {item['result']}: {item['step']}{reason}")
    print(f"test-gpu: recorded in {results / 'gpu-tests.md'}")
    found = {item["result"] for item in records}
    if FAILED in found:
        return 1
    if CUT in found:
        print("test-gpu: time limit reached; run the same command again to resume")
        return TIME_IS_UP
    return 0


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--build", type=Path, default=Path("build/gpu"), metavar="D")
    parser.add_argument("--results", type=Path, default=RESULTS, metavar="D")
    parser.add_argument("--parts", default=" ".join(gpu_steps.PARTS), help="parts or steps")
    parser.add_argument("--limit", type=float, default=0, metavar="S", help="time limit in seconds")
    parser.add_argument("--command", default="make test-gpu", help="command line to record")
    parser.add_argument("--fresh", action="store_true", help="also repeat steps that have passed")
    parser.add_argument("--list", action="store_true", help="print the steps and run nothing")
    args = parser.parse_args(argv)
    sanitizer = gpu_steps.installed_sanitizer() or ""
    logs, nccl = args.build / "test-logs", gpu_steps.installed_nccl()
    paths = Paths(sys.executable, args.build, logs, sanitizer, nccl)
    wanted, every = args.parts.split(), list(gpu_steps.steps(paths))
    names = {*gpu_steps.PARTS, *(item.name for item in every)}
    if unknown := sorted(set(wanted) - names):
        parser.error(f"unknown part {', '.join(unknown)}; choose from: {', '.join(sorted(names))}")
    chosen = [item for item in every if item.part in wanted or item.name in wanted]
    if args.list:
        print(
            *(f"{item.part}: {item.name}: {shlex.join(item.command)}" for item in chosen), sep="\n"
        )
        return 0
    before = signal.signal(signal.SIGTERM, SIGTERM_HANDLER.handle)
    try:
        return run_all(chosen, paths, args)
    finally:
        signal.signal(signal.SIGTERM, before)


if __name__ == "__main__":
    sys.exit(main())
