"""The table of situations: what ``hora status`` must say about each program of situation_ranks.py.

The docstring of each program states the true cause. This command records the reports of all or some
programs again, which takes a few minutes:

    python tests/python/support/diagnosis/situations.py [NAME...]
"""

from __future__ import annotations

import ast
import functools
import re
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from hora.cli.status.jobs import Job, find_jobs
from hora.cli.status.processes import own_processes
from hora.diagnosis.collect import RankReport

sys.path.insert(0, str(Path(__file__).parents[2]))  # this file also runs as a script

from support.jobs import launched
from support.jobs.fork_server import forked_python

PROGRAMS = Path(__file__).with_name("situation_ranks.py")
RECORDINGS = Path(__file__).parents[2] / "unit/diagnosis/situations"


class Situation(NamedTuple):
    """In the texts, <n> stands for a number, <line> for a file and a line, and <any> for a word."""

    ranks: int
    state: str
    first_sentence: str
    rest: str = ""  # all further sentences, so that no other cause can appear
    slowest_rank: int | None = None

    def matches(self, conclusion: Sequence[str]) -> bool:
        pattern = re.escape(f"{self.first_sentence} {self.rest}".rstrip())
        for name, part in ("<n>", r"[\d.]+"), ("<line>", r"\S+:\d+"), ("<any>", r"\S+"):
            pattern = pattern.replace(name, part)
        return re.fullmatch(pattern, " ".join(conclusion)) is not None


_ADVANCES = "The job advances at <n> calls/<any>"
_NO_DELAY = "No rank or link delays the job."
_LATE = "on <any> arrived last in <n> % of the calls and has cost <n> s (<n> % of the last <n> s)."
_PIPELINE = (
    "The ranks wait for <n> % of the last <n> s, with much of it in send and recv, and no rank is "
    "the cause. That is normal in a pipeline."
)
_UNEVEN = (
    "Rank 0 has left the loop that rank 1 is still in, so the ranks have uneven batch counts: make "
    "them equal, or"
)
_DEADLOCK = "This is a deadlock: ranks 0-1 wait for each other."
_DDP = "all_reduce #<n>"
_WORLD = "in group '0' (default_pg)"


def _waits_for(
    late: int, place: str, callers: list[str], operation: str, advice: str = ""
) -> Situation:
    """Returns a situation in which the other rank of two waits for ``late``."""
    group = "" if operation.startswith("allreduce") else f" {_WORLD}"
    site = ", called from ".join([place, *(f"{caller} at <line>" for caller in callers)])
    return Situation(
        2,
        "stalled",
        f"No call for <n> s; rank {late} is in {place}, and rank {1 - late} is in {operation}.",
        f"Rank {1 - late} waits for rank {late} in {operation}{group}. Rank {late} on <any> is not "
        f"waiting for another rank: it is in {site}. {advice}",
    )


SITUATIONS = {
    "healthy": Situation(2, "advancing", f"{_ADVANCES}, as earlier.", _NO_DELAY),
    "single_rank": Situation(1, "advancing", f"{_ADVANCES}.", _NO_DELAY),
    "long_steps": Situation(
        2,
        "advancing",
        "The job advances at 6.0 calls/min.",
        "Its last call was <n> s ago, and its steps pause for up to 10 s. No rank or link has "
        "delayed the earlier steps. At the moment, all ranks are in steps at <line>.",
    ),
    "pipeline": Situation(3, "advancing", f"{_ADVANCES}.", _PIPELINE),
    "pipeline_with_long_stages": Situation(
        3,
        "advancing",
        f"{_ADVANCES}.",
        f"Its last call was <n> s ago, and its steps pause for up to 16 s. {_PIPELINE}",
    ),
    "pipeline_with_slow_stage": Situation(
        3,
        "advancing",
        f"{_ADVANCES}.",
        "Rank 1 on <any> kept other ranks waiting in send and recv and has cost <n> s (<n> % of "
        "the last <n> s).",
        slowest_rank=1,
    ),
    "straggler": Situation(2, "advancing", f"{_ADVANCES}.", f"Rank 1 {_LATE}", slowest_rank=1),
    "straggler_in_long_steps": Situation(
        2,
        "advancing",
        "The job advances at 6.0 calls/min.",
        f"Its last call was <n> s ago, and its steps pause for up to 10 s. Rank 1 {_LATE}",
        slowest_rank=1,
    ),
    "recovered_straggler": Situation(
        2, "advancing", f"{_ADVANCES}, up from <n> calls/<any> earlier.", _NO_DELAY
    ),
    "new_straggler": Situation(
        3, "advancing", f"{_ADVANCES}, up from <n> calls/min earlier.", f"Rank 2 {_LATE}", 2
    ),
    "ranks_take_turns": Situation(
        3,
        "advancing",
        f"{_ADVANCES}.",
        "All ranks wait, typically for <n> % of the last <n> s, and the last rank varies: "
        "the step times are uneven. Look for batches of different cost, garbage "
        "collection and shared cores.",
    ),
    "all_ranks_slow_down": Situation(
        2,
        "advancing",
        f"{_ADVANCES}, down from <n> calls/s earlier.",
        "No rank or link is the cause. At the moment, all ranks are in steps at <line>.",
    ),
    "rank_in_join": Situation(2, "advancing", f"{_ADVANCES}.", _NO_DELAY),
    "training_thread": Situation(2, "advancing", f"{_ADVANCES}.", _NO_DELAY),
    "slow_loaders": Situation(
        2,
        "advancing",
        f"{_ADVANCES}.",
        "At the moment, all ranks are in DataLoader. If further queries show the same, data "
        "loading limits the job.",
    ),
    "first_step": Situation(
        2,
        "paused",
        "No call for <n> s; all ranks are in steps at <line>.",
        "This may be the setup or the first step.",
    ),
    "repeated_pause": Situation(
        2,
        "paused",
        "No call for <n> s; all ranks are in steps at <line>.",
        "An earlier pause ended after 12 s.",
    ),
    "frozen": Situation(2, "stalled", "No call for <n> s; all ranks are in hang at <line>."),
    "frozen_after_long_steps": Situation(
        2, "stalled", "No call for <n> s; all ranks are in hang at <line>."
    ),
    "frozen_with_heartbeats": Situation(
        2,
        "stalled",
        "No call for <n> s; all ranks are in hang at <line>.",
        "The calls of background threads do not count.",
    ),
    "frozen_loaders": Situation(2, "stalled", "No call for <n> s; all ranks are in DataLoader."),
    "stuck_loader": _waits_for(
        1,
        "DataLoader",
        ["stuck_loader"],
        _DDP,
        "Check its dataset and the workers of its loader.",
    ),
    "rank_0_evaluates": _waits_for(0, "evaluate at <line>", ["rank_0_evaluates"], _DDP),
    "rank_0_saves": Situation(
        2,
        "stalled",
        "No call for <n> s; rank 0 is in torch.save, and rank 1 is in allreduce <any>.",
        "Rank 1 waits for rank 0 in allreduce <any>. Rank 0 on <any> is not waiting for another "
        "rank: it is in hang at <line>, called from torch.save, called from rank_0_saves at "
        "<line>.",
    ),
    "lock": _waits_for(1, "lock at <line>", [], _DDP),
    "exception_handler": _waits_for(
        1,
        "hang at <line>",
        ["exception_handler"],
        _DDP,
        "Rank 1 is handling an exception at <line>, and may have skipped the call.",
    ),
    "uneven_batches": _waits_for(
        0,
        "evaluate at <line>",
        ["uneven_batches"],
        _DDP,
        f"{_UNEVEN} run the loop under DDP's join().",
    ),
    "uneven_batches_with_horovod": _waits_for(
        0,
        "evaluate at <line>",
        ["uneven_batches_with_horovod"],
        "allreduce <any>",
        f"{_UNEVEN} call hvd.join() after the loop.",
    ),
    "monitored_barrier": _waits_for(
        1, "hang at <line>", ["monitored_barrier"], "monitored_barrier"
    ),
    "stopped_rank": Situation(
        2,
        "stalled",
        "No call for <n> s; rank 1 is stopped by a signal or a debugger, and rank 0 is in "
        "allreduce 'loss'.",
        "Rank 0 waits for rank 1 in allreduce 'loss'. Rank 1 on <any> is stopped by a signal or a "
        "debugger.",
    ),
    "stuck_rank_with_heartbeats": Situation(
        2,
        "stalled",
        "No call on rank 0 for <n> s, while other ranks make calls; rank 0 is in barrier #2.",
        f"Rank 0 waits for rank 1 in barrier #2 {_WORLD}. Rank 1 on <any> is not waiting for "
        "another rank: it is in hang at <line>, called from stuck_rank_with_heartbeats at <line>.",
    ),
    "call_in_another_group": Situation(
        2,
        "stalled",
        "No call for <n> s; rank 0 is in barrier #<n>, and rank 1 is in barrier #1.",
        f"Rank 0 waits for rank 1 in barrier #<n> {_WORLD}. Rank 1 waits for rank 0 in barrier #1 "
        f"in group '1' (metrics). {_DEADLOCK} Issue the operations in the same order on every "
        "rank.",
    ),
    "conditional_collective": Situation(
        2,
        "stalled",
        "No call for <n> s; rank 0 is in allreduce 'accuracy', and rank 1 is in allreduce <any>.",
        "Rank 0 waits for rank 1 in allreduce 'accuracy'. Rank 1 waits for rank 0 in allreduce "
        f"<any>. {_DEADLOCK} Rank 0 makes its call under the condition at <line>, and rank 1 has "
        "not made it. Every member of the group must make the call.",
    ),
    "uneven_batches_before_a_metric": Situation(
        2,
        "stalled",
        "No call for <n> s; rank 0 is in allreduce 'accuracy', and rank 1 is in allreduce <any>.",
        "Rank 0 waits for rank 1 in allreduce 'accuracy'. Rank 1 waits for rank 0 in allreduce "
        f"<any>. {_DEADLOCK} {_UNEVEN} call hvd.join() after the loop.",
    ),
    "new_group_of_members": Situation(
        3,
        "stalled",
        "No call for <n> s; ranks 1-2 are in barrier #1, and rank 0 is in barrier #2.",
        "Rank 1 waits for rank 2 in barrier #1 in group '2'. Rank 2 waits for rank 1 in barrier #1 "
        "in group '1'. This is a deadlock: ranks 1-2 wait for each other. The group of ranks 1-2 "
        "is '2' on rank 1 but '1' on rank 2, so a rank has skipped a call of new_group. Every rank "
        "must call new_group for every group, in the same order, even if it is no member.",
    ),
}


@contextmanager
def running(
    ranks: int, *command: str | Path, python: str = sys.executable
) -> Iterator[tuple[int, float]]:
    """Starts a job. Yields the process of a rank, and the delay that the job asks for."""
    options = ["-np", str(ranks), "--replace-gloo", "--no-prefix", "--grace-period=0.2"]
    with launched.start(*options, *command, python=python, stderr=None) as job:
        delay_s, _, pid = job.wait_for(1, "query in ")[0].split()
        yield int(pid), float(delay_s)


def job_of(pid: int) -> Job:
    """Returns the job in which the process is a rank."""
    return next(job for job in find_jobs(own_processes()) if pid in job.pids)


# --- Recordings ----------------------------------------------------------------------------------

_UNUSED_KEYS = {"pid", "is_blocked", "total_wait_s", "total_transfer_s", "has_failed", "rack"}
_LISTS_BESIDE = {  # a recording omits these lists if they are empty
    "size": ("links",),
    "key": ("pending", "timed_out"),
    "calls": ("waited_for", "waited_for_messages"),
    "waiter": ("waiting_for",),
}
_FRAME = re.compile(r'File "(.*)", line (\d+) in (.*)')


def load(name: str) -> list[RankReport]:
    """Returns the recorded reports of a situation."""
    ranks = yaml.safe_load((RECORDINGS / f"{name}.yaml").read_text())
    return [
        RankReport(rank, each["state"], 1, "h1", _expanded(each["report"]), _stack(each["stack"]))
        for rank, each in enumerate(ranks)
    ]


def record(name: str) -> None:
    """Runs a program, and stores the reports of its ranks."""
    command = sys.executable, PROGRAMS, name
    with running(SITUATIONS[name].ranks, *command, python=forked_python()) as (pid, delay_s):
        time.sleep(delay_s)
        entries = job_of(pid).collect(timeout_s=30)
    ranks = [
        {"state": each.state, "report": _compact(each.report), "stack": _frames(each.stack, name)}
        for each in entries
    ]
    text = yaml.safe_dump(ranks, default_flow_style=None, sort_keys=False, width=200)
    (RECORDINGS / f"{name}.yaml").write_text(text)


def _compact(value: Any) -> Any:
    if isinstance(value, dict):
        kept = {key: each for key, each in value.items() if key not in _UNUSED_KEYS and each != []}
        return {key: "h1" if key == "host" else _compact(each) for key, each in kept.items()}
    if isinstance(value, list):
        return [_compact(each) for each in value]
    return round(value, 3) if isinstance(value, float) else value


def _expanded(value: Any) -> Any:
    if isinstance(value, dict):
        lists = {name: [] for key in value for name in _LISTS_BESIDE.get(key, ())}
        return lists | {key: _expanded(each) for key, each in value.items()}
    return [_expanded(each) for each in value] if isinstance(value, list) else value


@functools.cache
def _first_lines() -> dict[str, int]:
    nodes = ast.walk(ast.parse(PROGRAMS.read_text()))
    return {node.name: node.lineno for node in nodes if isinstance(node, ast.FunctionDef)}


def _frames(stack: str, program: str) -> list[str]:
    """Returns the frames from the program's function inward, without the paths of this machine."""
    frames: list[str] = []
    for file, line, function in reversed(_FRAME.findall(stack)):
        if Path(file).name == PROGRAMS.name and (frames or function == program):
            frames.append(f"{function} +{int(line) - _first_lines()[function]}")
        elif frames:
            path = re.sub(r".*(?=/site-packages/)|.*(?=/lib/python3)", "", file, count=1)
            frames.append(f"{function} {path}:{line}")
    return frames


def _stack(frames: Sequence[str]) -> str:
    lines = []
    for function, place in (frame.split(maxsplit=1) for frame in reversed(frames)):
        file, _, line = place.rpartition(":")
        number = line if file else _first_lines()[function] + int(line)
        lines.append(f'  File "{file or PROGRAMS}", line {number} in {function}\n')
    return "".join(lines)


if __name__ == "__main__":
    RECORDINGS.mkdir(exist_ok=True)
    forked_python()
    with ThreadPoolExecutor(8) as pool:  # the programs mostly sleep
        list(pool.map(record, sys.argv[1:] or SITUATIONS))
