"""The first collective of an elastic call, in which the survivors wait for new processes.

The survivors run the reset callbacks as soon as hora has restored all that they may use, or earlier
if a new process is blocked in a collective that only they can match.

A new process either reaches the call, or blocks in a collective of its setup code that needs the
survivors. It then stays there until they act, so the outcome does not depend on when they look.
One survivor reads the ranks' reports, and stores its finding at rank 0 for the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from hora import _core, runtime
from hora.core import numpy_ops
from hora.diagnosis.collect import collect_reports
from hora.diagnosis.elastic_stalls import ARRIVAL
from hora.diagnosis.report import Report, own_report
from hora.errors import MismatchError, WaitTimeoutError
from hora.process_sets import AGREEMENT

_POLL_INTERVAL_S = 0.1
_REQUEST_TIMEOUT_S = 2.0
_VALUE_TTL_S = 30 * 86400.0  # the values end with their group
_OUTSIDE = [-1] * 3  # the numbers of a rank that is not in an elastic call
_NEEDS_FILE = [-2] * 3  # those of such a rank in load_from_primary

_file_servers: list[Callable[[], None]] = []


class Setup(NamedTuple):
    """The actions with which a survivor matches the collectives of a new process's setup code."""

    is_restored: Callable[[], bool]  # the callbacks need no further collective of hora
    add_next_sets: Callable[[], bool]  # returns False if no process set is missing
    run_callbacks: Callable[[], None]  # matches all the remaining collectives


def gather_on_arrival(numbers: Sequence[int], setup: Setup | None) -> list[list[int]]:
    """Returns the ``numbers`` of all ranks. Meanwhile, runs the due actions of ``setup``."""
    if setup is not None and setup.is_restored():
        setup.run_callbacks()
        setup = None
    attempt = 0
    while True:
        handle, wait = _start_arrival(numbers)
        has_run_callbacks = setup is not None and _match_setup(handle, setup, attempt)
        try:
            if _NEEDS_FILE in (gathered := wait()):
                _file_servers[-1]()
            elif _OUTSIDE not in gathered:
                return gathered
        except MismatchError:  # a new process has called join(), which fails an allgather
            if setup is None:
                raise
            if not has_run_callbacks:
                setup.run_callbacks()
            has_run_callbacks = True
        setup = None if has_run_callbacks else setup
        attempt += 1


def are_all_outside() -> bool:
    """Returns whether all ranks make this call. The others answer it in ``gather_on_arrival``."""
    _, wait = _start_arrival(_OUTSIDE)
    return all(numbers == _OUTSIDE for numbers in wait())


def request_file() -> bool:
    """Works like ``are_all_outside``, but the ranks in an elastic call then run the file server."""
    _, wait = _start_arrival(_NEEDS_FILE)
    return all(numbers == _NEEDS_FILE for numbers in wait())


def set_file_server(serve: Callable[[], None]) -> None:
    """Sets the function with which this rank matches a new process's ``load_from_primary``."""
    _file_servers[:] = [serve]


def _start_arrival(numbers: Sequence[int]) -> tuple[_core.Handle, Callable[[], list[list[int]]]]:
    import numpy

    rows = [numpy.array([numbers], numpy.int64)]
    handle = numpy_ops.submit("allgather", ARRIVAL, _core.Options(_core.ALLGATHER), rows)

    def wait() -> list[list[int]]:
        gathered: Any = numpy_ops.wait_gathered(handle, rows)[0][0]
        return list(gathered.tolist())

    return handle, wait


def _match_setup(arrival: _core.Handle, setup: Setup, attempt: int) -> bool:
    """Returns True after running the callbacks, or False if ``arrival`` has not needed them."""
    step = 0
    while name := _next_setup_collective(arrival, f"setup collective {attempt}.{step}"):
        if name != AGREEMENT or not setup.add_next_sets() or setup.is_restored():
            setup.run_callbacks()
            return True
        step += 1
    return False


def _next_setup_collective(arrival: _core.Handle, key: str) -> str:
    """Waits for ``arrival`` or for a blocked process. Returns "" or the name of its collective."""
    rank = str(runtime.rank())
    previous = ""
    while not _completes_soon(arrival):
        found = ""
        if _set_default("setup observer", rank) == rank:
            reports = [each.report for each in collect_reports(_REQUEST_TIMEOUT_S) if each.report]
            found = find_setup_collective([*reports, own_report()])
        # A report is not atomic, so one sample may show a collective that has just completed.
        if name := _set_default(key, found if found == previous else ""):
            return name
        previous = found
    return _set_default(key, "")  # other survivors may have matched a process set's collective


def _completes_soon(arrival: _core.Handle) -> bool:
    try:
        arrival.wait(_POLL_INTERVAL_S)
    except (WaitTimeoutError, MismatchError):  # the next wait repeats a failure
        return arrival.completed()
    return True


def _set_default(key: str, value: str) -> str:
    return _core.status_setdefault(0, key, value, _VALUE_TTL_S, _REQUEST_TIMEOUT_S) or ""


def find_setup_collective(reports: Sequence[Report]) -> str:
    """Returns the name of a collective that needs a rank which has already arrived, or ""."""
    calls: dict[str, int] = {}  # the collectives that the arrived ranks have started, by group
    late = []
    for report in reports:
        groups = [group for group in report["groups"] if group["process_set"] is not None]
        if any(each["name"] == ARRIVAL for group in groups for each in group["pending"]):
            for group in groups:
                calls[group["key"]] = max(group["calls"], calls.get(group["key"], 0))
        else:
            late.append(groups)
    for groups in late:
        shared = [group for group in groups if group["key"] in calls]
        # With fewer calls, the report is outdated. With more, the rank has passed the arrival.
        if all(group["calls"] == calls[group["key"]] for group in shared):
            for pending in (each for group in shared for each in group["pending"]):
                if not pending["has_started"]:
                    return pending["name"] or pending["kind"]
    return ""
