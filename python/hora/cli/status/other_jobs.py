"""Recognizes from /proc the jobs that have no group of hora, and thus cannot be queried."""

from __future__ import annotations

from hora._internal.message_text import escape
from hora.cli.status.processes import command_line, lineage, own_processes, read_file, thread_names
from hora.membership.launchers.horarun import ELASTIC_TIMEOUT, VARIABLE

_GLOO_THREADS = {"pt_gloo_runloop", "gloo_tcp_loop"}
_FIX = "start it with `horarun --replace-gloo`, or set HORA_REPLACE_GLOO=1 for all ranks"


def describe_other_job(ancestor: int | None, ranks_of_hora: set[int]) -> str:
    """Returns a paragraph about such a job, or "". ``ancestor`` selects a process and its tree."""
    others = [
        pid
        for pid in sorted(own_processes())
        if (ancestor is None or ancestor in lineage(pid)) and ranks_of_hora.isdisjoint(lineage(pid))
    ]
    candidates = [pid for pid in others if b"/libtorch_cpu.so" in read_file(pid, "maps")]
    for pid in candidates:
        if not _GLOO_THREADS.isdisjoint(thread_names(pid)):
            return f"{_name(pid)} is a PyTorch job that runs on Gloo. To query such a job, {_FIX}"
    for pid in others:
        if _has_variable(pid, VARIABLE) and _has_variable(pid, ELASTIC_TIMEOUT):
            return (
                f"{_name(pid)} belongs to an elastic job that has no group on this host at the "
                "moment. The job may be starting, or waiting for new processes to reach --min-np. "
                "Check the output of horarun, and that new processes begin to initialize"
            )
    for pid in filter(_is_rank, candidates):
        return (
            f"{_name(pid)} is part of a PyTorch job that has no group of hora or of Gloo. It may "
            f"still be starting. If it asks for Gloo, {_FIX}"
        )
    return ""


def _is_rank(pid: int) -> bool:
    has_store = any(name.startswith("pt_tcpstore") for name in thread_names(pid))
    return has_store or _has_variable(pid, "WORLD_SIZE")


def _has_variable(pid: int, name: str) -> bool:
    return f"\0{name}=".encode() in b"\0" + read_file(pid, "environ")


def _name(pid: int) -> str:
    return f"Process {pid} ({escape(command_line(pid)[:80])})"
