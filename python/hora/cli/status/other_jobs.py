"""Recognizes from /proc the jobs that have no group of hora, and thus cannot be queried."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from hora._internal.message_text import escape, ranks_text
from hora.cli.status.processes import command_line, has_joined, lineage, read_file, thread_names
from hora.config.env_vars import REPLACE_GLOO, get_value
from hora.membership.launchers.horarun import ELASTIC_TIMEOUT, VARIABLE

_GLOO_THREADS = {"pt_gloo_runloop", "gloo_tcp_loop"}
_FIX = "start it with `horarun --replace-gloo`, or set HORA_REPLACE_GLOO=1 for all ranks"


def describe_other_job(pids: Iterable[int], ancestor: int | None, ranks_of_hora: set[int]) -> str:
    """Returns a paragraph about such a job among ``pids``, or "".

    ``ancestor`` selects a process and its tree.
    """
    environments = {pid: _environment(pid) for pid in sorted(pids)}
    others = [
        pid
        for pid in environments
        if (ancestor is None or ancestor in lineage(pid)) and ranks_of_hora.isdisjoint(lineage(pid))
    ]
    candidates = [pid for pid in others if b"/libtorch_cpu.so" in read_file(pid, "maps")]
    replacing = {pid for pid in candidates if get_value(REPLACE_GLOO, environments[pid]) == "1"}
    for pid in candidates:
        if not _GLOO_THREADS.isdisjoint(thread_names(pid)):
            advice = f"To query such a job, {_FIX}"
            if pid in replacing:
                advice = f"{REPLACE_GLOO} is set but has had no effect. Check the job's warnings"
            return f"{_name(pid)} is a PyTorch job that runs on Gloo. {advice}"
    for pid in others:
        if environments[pid].get(VARIABLE) and environments[pid].get(ELASTIC_TIMEOUT):
            return (
                f"{_name(pid)} belongs to an elastic job that has no group on this host at the "
                "moment. The job may be starting, or waiting for new processes to reach --min-np. "
                f"{'It may also have finished without exiting. ' * has_joined(pid)}"
                f"{_describe_missing_ranks(pid, environments)}Check the output of horarun, and "
                "that new processes begin to initialize"
            )
    for pid in filter(has_joined, others):
        rank = f", rank {escape(environments[pid]['RANK'])}," if "RANK" in environments[pid] else ""
        return (
            f"{_name(pid)}{rank} has left its group and has not exited. If its work is finished, "
            "look for a thread or a child process that it waits for, such as that of a logger"
        )
    for pid in candidates:
        has_store = any(name.startswith("pt_tcpstore") for name in thread_names(pid))
        if has_store or environments[pid].get("WORLD_SIZE"):
            advice = "" if pid in replacing else f". If it asks for Gloo, {_FIX}"
            return (
                f"{_name(pid)} is part of a PyTorch job that has no group of hora or of Gloo. It "
                f"may still be starting, or have destroyed its group without exiting{advice}"
            )
    return ""


def _describe_missing_ranks(pid: int, environments: Mapping[int, Mapping[str, str]]) -> str:
    """Compares the job's processes on this host with the layout in which ``pid`` has started."""
    try:
        names = "RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "WORLD_SIZE"
        rank, local_rank, local_size, size = (int(environments[pid][name]) for name in names)
        _, parent, *_ = lineage(pid)
    except (KeyError, ValueError):
        return ""
    running = {env.get("RANK") for each, env in environments.items() if parent in lineage(each)}
    local = range(rank - local_rank, rank - local_rank + local_size)
    missing = [each for each in local if str(each) not in running]
    state = f"this host has no process for {ranks_text(missing)}"
    state = state if missing else f"this host has a process for {ranks_text(local)}"
    return f"Of the {size} ranks with which this process started, {state}. "


def _environment(pid: int) -> dict[str, str]:
    """Returns the variables with which the process has started. As in getenv, the first wins."""
    entries = read_file(pid, "environ").decode(errors="replace").split("\0")
    return {name: value for name, _, value in (each.partition("=") for each in reversed(entries))}


def _name(pid: int) -> str:
    return f"Process {pid} ({escape(command_line(pid)[:80])})"
