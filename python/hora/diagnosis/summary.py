"""The summary that rank 0 prints at exit if a late rank or a slow link has delayed a long run.

Other ranks may have exited by then, and an exit must not wait for them. A thread of rank 0
therefore analyzes the job at growing intervals, and the exit hook only prints the last result.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Sequence

from hora._internal.service_thread import asynchronous_signals_blocked
from hora.config.env_vars import get_value
from hora.core.exit_hooks import uncaught_exception, when_main_thread_ends
from hora.diagnosis.collect import RankReport, collect_reports
from hora.diagnosis.report import own_report
from hora.errors import HoraError

MIN_RUN_S = 60.0
_GROWTH = 1.1  # the last analysis covers at least 1 / 1.1 of the run
_MAX_CPU_SHARE = 0.0005  # a large job is analyzed less often
_MAX_FINDINGS = 3

_owner_pid = 0  # the process in which the thread runs


class Summary:
    """The result of the last complete analysis. Times are seconds since the job first formed."""

    def __init__(self) -> None:
        self._result: tuple[float, tuple[str, ...]] = (0.0, ())

    def update(self, entries: Sequence[RankReport]) -> None:
        """Analyzes the reports, unless the job is ending or has formed again only recently."""
        from hora.diagnosis.performance import analyze  # only rank 0 of a long job needs it

        reports = [entry.report for entry in entries if entry.report]
        if not reports or any(entry.state == "exited" for entry in entries):
            return
        measured_s = max(report["elapsed_s"] for report in reports)
        if measured_s >= MIN_RUN_S / 2:
            self._result = measured_s, analyze(reports).findings

    def text(self, run_s: float) -> str:
        """Returns the lines to print at the end of a run, or "" if there is nothing to say."""
        measured_s, findings = self._result
        if run_s <= MIN_RUN_S or not findings:
            return ""
        lines = [f"this job was delayed (measured over {measured_s:.0f} s of {run_s:.0f} s):"]
        lines += [f"  {finding}" for finding in findings[:_MAX_FINDINGS]]
        if len(findings) > _MAX_FINDINGS:
            lines.append(f"  There are {len(findings) - _MAX_FINDINGS} smaller causes.")
        lines.append("`hora status` shows a running job. HORA_SUMMARY=0 turns this summary off.")
        return "".join(f"hora: {line}\n" for line in lines)


def start_summary(rank: int, size: int) -> None:
    """Prepares the summary, once per process, if this process is rank 0 of several ranks."""
    global _owner_pid  # noqa: PLW0603
    pid = os.getpid()
    if rank != 0 or size == 1 or _owner_pid == pid or get_value("HORA_SUMMARY", os.environ) == "0":
        return
    _owner_pid = pid
    summary = Summary()
    began = time.monotonic()

    def print_summary() -> None:
        if os.getpid() == pid and uncaught_exception() is None:
            with contextlib.suppress(OSError, ValueError):  # stderr is closed
                print(summary.text(time.monotonic() - began), end="", file=sys.stderr, flush=True)

    thread = threading.Thread(target=_analyze_job, args=(summary, began), name="hora-summary")
    thread.daemon = True
    with contextlib.suppress(RuntimeError):  # the job also runs without this thread
        with asynchronous_signals_blocked():
            thread.start()
        when_main_thread_ends(print_summary)


def _analyze_job(summary: Summary, began: float) -> None:
    pause_s = MIN_RUN_S / _GROWTH
    never = threading.Event()  # programs patch time.sleep
    while not never.wait(pause_s):
        cpu_s = time.thread_time()
        with contextlib.suppress(HoraError):
            # In an elastic job, another process may have become rank 0.
            if own_report()["rank"] == 0:
                summary.update(collect_reports())
        cpu_s = time.thread_time() - cpu_s
        run_s = time.monotonic() - began
        pause_s = max((_GROWTH - 1) * run_s, min(cpu_s / _MAX_CPU_SHARE, run_s))
