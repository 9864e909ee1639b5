"""``hora status``: shows why a running job is slow or stuck."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from hora._core import start_ticks
from hora.cli.arguments import ArgumentParser
from hora.cli.status.jobs import Job, find_jobs
from hora.cli.status.other_jobs import describe_other_job
from hora.cli.status.processes import own_processes
from hora.cli.status.render import render, render_jobs
from hora.cli.status.rendezvous import (
    RendezvousReport,
    describe_rendezvous,
    query_rendezvous,
    snapshot_of_start,
)
from hora.cli.status.snapshot import Snapshot, take_snapshot
from hora.errors import HoraError

_CLEAR_SCREEN = "\x1b[H\x1b[2J"
_MAX_SECONDS = 3600


def main(argv: Sequence[str]) -> int:
    """Runs ``hora status``. Returns 1 if no job matches, and 2 if several do."""
    args = _parse(argv)
    processes = own_processes()
    found = find_jobs(processes)
    jobs = [
        job
        for job in found
        if job.id.startswith(args.job) and (args.pid is None or job.belongs_to(args.pid))
    ]
    try:
        if args.list:
            _list(jobs, args.json)
        elif len(jobs) != 1:
            ranks = {pid for job in found for pid in job.pids}
            other = "" if jobs or args.job else describe_other_job(processes, args.pid, ranks)
            print(f"hora status: {other or _selection_error(jobs, args)}", file=sys.stderr)
            return 2 if jobs else 1
        elif args.watch:
            _watch(jobs[0], args)
        else:
            _show(jobs[0], args)
    except HoraError as error:
        print(f"hora status: {error}", file=sys.stderr)
        return 1
    except BrokenPipeError:  # Python would report the error again when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return 0


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = ArgumentParser(
        prog="hora status",
        description="Show why a running job is slow or stuck. Run it on any host of the job, as "
        "the user who started the job.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("job", nargs="?", default="", metavar="JOB", help="the job's id, if several jobs run here")
    add("--pid", type=int, help="select the job by the process of a rank or of its launcher")
    add("--list", action="store_true", help="list the jobs without querying them")
    add("--stacks", action="store_true", help="show the Python stacks, grouping identical ones")
    add("--all", action="store_true", help="show every rank, stack and frame instead of a summary")
    add("--json", action="store_true", help="print one JSON object per query")
    add("--watch", action="store_true", help="refresh until the job ends")
    duration = partial(add, type=_seconds, default=2.0, metavar="SECONDS")
    duration("--interval", help="the pause between refreshes (default: 2)")
    duration("--timeout", help="how long to wait for a rank that does not answer (default: 2)")
    return parser.parse_args(argv)


def _seconds(text: str) -> float:
    try:
        if 0.01 <= (seconds := float(text)) <= _MAX_SECONDS:
            return seconds
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"expected 0.01 to {_MAX_SECONDS} seconds, got {text!r}")


def _width() -> int:
    return max(shutil.get_terminal_size((100, 24)).columns, 40)


def _print(text: str) -> None:
    encoding = sys.stdout.encoding or "utf-8"
    print(text.encode(encoding, "backslashreplace").decode(encoding), flush=True)


def _selection_error(jobs: Sequence[Job], args: argparse.Namespace) -> str:
    if jobs:
        table = render_jobs(jobs, _width())
        return f"{len(jobs)} jobs are running. Select one: hora status JOB\n{table}"
    if args.job or args.pid is not None:
        conditions = [f"has the id {args.job!r}"] if args.job else []
        conditions += [] if args.pid is None else [f"belongs to process {args.pid}"]
        return (
            f"no job of yours on this host {' and '.join(conditions)}. "
            "`hora status --list` shows your jobs"
        )
    return (
        "no job of yours is running on this host. Run the command on a host of the job, in its "
        "container and as its user, after the ranks have called hvd.init() or init_process_group()"
    )


def _list(jobs: Sequence[Job], as_json: bool) -> None:
    if not as_json:
        _print(render_jobs(jobs, _width()))
        return
    entries = [
        {"job": job.id, "size": job.size, "pids": sorted(job.pids), "command": job.command()}
        for job in jobs
    ]
    _print(json.dumps({"format": 1, "jobs": entries}))


def _query(job: Job, rendezvous: RendezvousReport | None, timeout_s: float) -> Snapshot:
    if job.is_starting:
        return snapshot_of_start(job, rendezvous)
    start = time.monotonic()
    reports = job.collect(timeout_s)
    window_s = time.monotonic() - start
    snapshot = take_snapshot(job.id, job.command(), reports, window_s)
    if rendezvous is None:
        return snapshot
    return replace(snapshot, conclusion=[describe_rendezvous(rendezvous), *snapshot.conclusion])


def _show(job: Job, args: argparse.Namespace) -> None:
    rendezvous = query_rendezvous(job, args.timeout)
    snapshot = _query(job, rendezvous, args.timeout)
    if args.json:
        wait = rendezvous and {"address": rendezvous["address"], "missing": rendezvous["missing"]}
        _print(json.dumps({**snapshot.as_json(args.stacks), "rendezvous": wait}))
        return
    text = render(snapshot, _width(), with_stacks=args.stacks, shows_all=args.all)
    if args.watch:
        text = _one_screen(text) if sys.stdout.isatty() else f"{text}\n"
    _print(text)


def _one_screen(text: str) -> str:
    """Clears the terminal, and omits the lines that would scroll the conclusion off it."""
    width, height = shutil.get_terminal_size()
    height = max(height - 1, 2)  # the cursor takes the last line
    lines = [
        line[i : i + width] for line in text.split("\n") for i in range(0, len(line) or 1, width)
    ]
    if len(lines) > height:
        lines[height - 1 :] = [f"... {len(lines) - height + 1} more lines"]
    return _CLEAR_SCREEN + "\n".join(lines)


def _watch(job: Job, args: argparse.Namespace) -> None:
    """Follows the job's processes, because an elastic job changes its id when it forms again."""
    # The start time distinguishes a process from a later one with the same pid.
    started = {pid: start_ticks(pid) for pid in job.pids}
    while started:
        jobs = find_jobs(own_processes())
        if current := next((each for each in jobs if each.pids & started.keys()), None):
            started |= {pid: start_ticks(pid) for pid in current.pids - started.keys()}
            _show(current, args)
        time.sleep(args.interval)
        started = {pid: ticks for pid, ticks in started.items() if start_ticks(pid) == ticks >= 0}
    print("hora status: the job's ranks on this host have exited", file=sys.stderr)
