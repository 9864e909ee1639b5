"""Metrics, debug state, the timeline, and queries for the features of this build."""

from __future__ import annotations

import functools
import os
from pathlib import Path
from typing import Any, Literal, overload

from hora import _core
from hora.config.parsers import rank_path
from hora.core.worker_topology import current_topology
from hora.diagnosis.metrics import Metrics, all_series, prometheus_text
from hora.diagnosis.report import own_report
from hora.errors import UsageError

__all__ = [
    "DebugState",
    "ccl_built",
    "cuda_built",
    "ddl_built",
    "debug_state",
    "gloo_built",
    "gloo_enabled",
    "is_homogeneous",
    "metrics",
    "mpi_built",
    "mpi_enabled",
    "mpi_threads_supported",
    "nccl_built",
    "rocm_built",
    "set_log_level",
    "start_timeline",
    "stop_timeline",
]


class DebugState(dict[str, Any]):
    """The result of ``debug_state``: a dict that prints as a table."""

    def __repr__(self) -> str:
        if not self["initialized"]:
            return "hora: not initialized"
        lines = [f"hora: rank {self['rank']} of {self['size']}"]
        for set_id, ranks in sorted(self["process_sets"].items()):
            lines.append(f"  process set {set_id}: ranks {_format_ranks(ranks)}")
        lines.append(f"  pending operations: {len(self['pending'])}")
        for op in self["pending"]:
            where = f" in process set {op['process_set']}" if op["process_set"] else ""
            lines.append(f"    {op['seconds']:8.3f} s  {op['kind']} '{op['name']}'{where}")
        for title in ("metrics", "tuning"):
            counters = ", ".join(f"{name} {value}" for name, value in self[title].items())
            lines.append(f"  {title}: {counters}")
        return "\n".join(lines)

    __str__ = __repr__


def debug_state() -> DebugState:
    """Returns a snapshot of this rank's state. Safe from any thread, even while others block.

    The key ``initialized`` is always present. After ``init`` there are also ``rank``, ``size``,
    ``local_rank``, ``local_size``, ``process_sets`` (global ranks by id), ``metrics``, ``tuning``
    and ``pending``. ``pending`` lists the unfinished operations, oldest first, as dicts with
    ``process_set``, ``kind``, ``name`` and the age in ``seconds``.
    """
    if not _core.is_initialized():
        return DebugState(initialized=False)
    topology = current_topology()
    pending = [
        dict(zip(("process_set", "kind", "name", "seconds"), op, strict=True))
        for op in sorted(_core.pending(), key=lambda op: -op[3])
    ]
    return DebugState(
        initialized=True,
        rank=topology.rank,
        size=topology.size,
        local_rank=topology.local_rank,
        local_size=topology.local_size,
        process_sets=_core.process_sets(),
        pending=pending,
        metrics=_core.metrics(),
        tuning=_core.tuning(),
    )


@overload
def metrics(format: None = None) -> dict[str, Any]: ...
@overload
def metrics(format: Literal["prometheus"]) -> str: ...
def metrics(format: str | None = None) -> dict[str, Any] | str:
    """Returns this rank's counters: operations, bytes, failures, and times of waits and transfers.

    The counters cover all process sets and ``torch.distributed`` groups, and need ``init`` or one
    such group. Each value is a number. The key of a counter for one group, rank or host has labels,
    as in ``peer_wait_seconds{group="process set 0",peer="2"}``.

    With ``format="prometheus"``, returns Prometheus text with one ``hora_<name>_total{rank="…"}``
    per counter. This requires prometheus-client (``hora[metrics]``).
    """
    counters = _core.metrics()
    if format not in (None, "prometheus"):
        raise UsageError(f"format={format!r} is neither None nor 'prometheus'")
    report = own_report(is_complete=True)
    values = all_series(counters, report)
    if format is None:
        return Metrics({str(series): value for series, value in values.items()})
    return prometheus_text(values, report["rank"])


def start_timeline(file_path: str | os.PathLike[str], mark_cycles: bool = False) -> None:
    """Records this rank's activity as a Chrome trace, for Perfetto, until ``stop_timeline``.

    All ranks may pass the same path: for ``trace.json``, rank 0 writes that file and rank 3 writes
    ``trace.rank3.json``. Any rank may call this at any time; a running timeline is closed first.
    ``mark_cycles`` adds a marker for each negotiation cycle. Raises ``ResourceError`` if the file
    cannot be written.
    """
    rank = _core.topology().rank
    _core.start_timeline(str(rank_path(Path(file_path), rank)), bool(mark_cycles))


def stop_timeline() -> None:
    """Closes the timeline file. Raises ``UsageError`` if no timeline is being recorded."""
    _core.stop_timeline()


def set_log_level(level: str) -> None:
    """Sets this rank's log level: trace, debug, info, warning, error or off."""
    _core.set_log_level(level)


def is_homogeneous() -> bool:
    """Returns whether all hosts have the same number of ranks. Raises ``NotInitializedError``."""
    topology = current_topology()
    return topology.local_size * topology.cross_size == topology.size


def mpi_threads_supported() -> bool:
    """Returns False, because hora's control plane does not use MPI."""
    return False


def mpi_enabled() -> bool:
    """Returns False, because hora has its own control plane."""
    return False


def mpi_built() -> bool:
    """Returns whether the MPI plugin and an MPI library are available for ``HORA_BACKEND=mpi``.

    The result does not depend on the launcher. The first call probes in a subprocess, so that this
    process does not load MPI.
    """
    return _plugin_is_usable("mpi")


def gloo_enabled() -> bool:
    """Returns False, because hora has its own control plane."""
    return False


def gloo_built() -> bool:
    """Returns whether the Gloo plugin and its library are available for ``HORA_BACKEND=gloo``.

    The first call probes in a subprocess.
    """
    return _plugin_is_usable("gloo")


@functools.cache
def nccl_built() -> int:
    """Returns NCCL's version code (22809 for 2.28.9), or 0 if NCCL or CUDA support is missing.

    The library is ``HORA_NCCL_LIBRARY``, else PyTorch's, else the system's. No GPU is needed. The
    first call probes in a subprocess.
    """
    from hora.probes.gpus import probe_gpus

    return probe_gpus().nccl_version if cuda_built() else 0


def ddl_built() -> bool:
    """Returns False, because hora does not support DDL."""
    return False


def ccl_built() -> bool:
    """Returns False, because hora does not support oneCCL."""
    return False


def cuda_built() -> bool:
    """Returns whether hora was built with CUDA. No GPU is needed."""
    from hora.probes.gpus import has_cuda_plugin

    return has_cuda_plugin()


def rocm_built() -> bool:
    """Returns False, because hora does not support ROCm."""
    return False


@functools.cache
def _plugin_is_usable(engine: str) -> bool:
    from hora.probes import plugins  # Imported late to keep the import of hora fast.

    return plugins.is_usable(engine)


def _format_ranks(ranks: list[int]) -> str:
    if len(ranks) > 2 and ranks == list(range(ranks[0], ranks[-1] + 1)):
        return f"{ranks[0]} to {ranks[-1]}"
    return ", ".join(map(str, ranks))
