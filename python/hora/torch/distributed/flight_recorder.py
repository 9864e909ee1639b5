"""The last operations of this process, in the format of PyTorch's flight recorder."""

from __future__ import annotations

import functools
import os
import pickle
import secrets
import sys
import threading
import weakref
from datetime import datetime
from pathlib import Path
from typing import Any, Protocol

from hora import _core
from hora.errors import UsageError
from hora.torch.distributed.communicator import GroupSpec

_FORMAT_VERSION = "2.10"
_DEFAULT_CAPACITY = 2000
_NS_PER_S = 10**9


class RecordedGroup(Protocol):
    """A process group. It may also have ``group_name`` and ``group_desc``."""

    _spec: GroupSpec
    _calls: _core.GroupCalls


_groups: weakref.WeakValueDictionary[int, RecordedGroup] = weakref.WeakValueDictionary()
_dump_lock = threading.Lock()
_dumped_ids: set[int] = set()  # the ID of the last record in each dump


def add_group(number: int, group: RecordedGroup) -> None:
    """Includes the operations of the engine's group ``number`` in the trace."""
    _start_recording()
    _groups[number] = group


def _live_groups() -> dict[int, RecordedGroup]:
    """Copies ``_groups``. Iterating over it fails if another thread creates or frees a group."""
    references: list[Any] = _groups.valuerefs()  # one atomic copy
    return {each.key: group for each in references if (group := each()) is not None}


@functools.cache
def _start_recording() -> bool:
    """Configures the recorder, once. Returns whether it is enabled."""
    text = os.environ.get("TORCH_FR_BUFFER_SIZE") or str(_DEFAULT_CAPACITY)
    if not text.isdecimal():
        raise UsageError(
            f"TORCH_FR_BUFFER_SIZE={text} is not a number of operations; 0 disables it"
        )
    _core.configure_flight_recorder(int(text), dump_after_timeout)
    return int(text) != 0


def flight_recorder_trace() -> dict[str, Any]:
    """Returns the last operations of this process on hora's process groups.

    The result has the format of PyTorch's flight recorder; ``"entries"`` lists the operations,
    oldest first. ``torchfrtrace`` analyzes a folder with one pickled result per rank.
    """
    groups = _live_groups()
    for group in groups.values():
        group._calls.poll()  # marks collectives that no caller has waited for
    labels = {number: _labels(group) for number, group in groups.items()}
    now_ns = int(datetime.now().timestamp() * _NS_PER_S)
    entries = [
        _entry(record, groups[record["group"]]._spec, labels[record["group"]], now_ns)
        for record in _core.flight_records()
        if record["group"] in groups
    ]
    config = {
        name: {"name": name, "desc": description, "ranks": str(list(groups[number]._spec.ranks))}
        for number, (name, description) in labels.items()
    }
    return {"version": _FORMAT_VERSION, "pg_config": config, "pg_status": {}, "entries": entries}


def dump_after_timeout() -> None:
    """Writes the trace to this rank's file, unless it has no new operation, and logs the path."""
    with _dump_lock:
        trace = flight_recorder_trace()
        groups = list(_live_groups().values())
        if not groups or not _start_recording():
            return
        entries = trace["entries"]
        last_id = entries[-1]["record_id"] if entries else -1
        if last_id in _dumped_ids:
            return
        _dumped_ids.add(last_id)
        spec = groups[0]._spec
        rank = spec.ranks[spec.rank]
        path = _dump_path(rank)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            # torchfrtrace reads every file whose name contains the common prefix of the dumps.
            partial = path.with_name(f".{secrets.token_hex(8)}.tmp")
            try:
                partial.write_bytes(pickle.dumps(trace))
                partial.replace(path)
            finally:
                partial.unlink(missing_ok=True)
            outcome = f"wrote its last {len(entries)} operation(s) to {path}"
        except OSError as error:
            outcome = f"cannot write {path} ({error.strerror}); set TORCH_FR_DUMP_TEMP_FILE"
        last = f". Last operation: {_describe(entries[-1])}" if entries else ""
        sys.stderr.write(f"hora: rank {rank}: the flight recorder {outcome}{last}\n")
        sys.stderr.flush()


def _dump_path(rank: int) -> Path:
    """Returns the file that PyTorch's flight recorder would write."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    prefix = os.environ.get("TORCH_FR_DUMP_TEMP_FILE") or f"{cache}/torch/comm_lib_trace_rank_"
    return Path(f"{prefix}{rank}")


def _labels(group: RecordedGroup) -> tuple[str, str]:
    name = getattr(group, "group_name", "") or str(list(group._spec.ranks))
    return name, getattr(group, "group_desc", "") or "undefined"


def _describe(entry: dict[str, Any]) -> str:
    number = entry["p2p_seq_id" if entry["is_p2p"] else "collective_seq_id"]
    operation = entry["profiling_name"].partition(":")[2]
    return f"{operation} #{number} in group '{entry['process_group'][0]}' ({entry['state']})"


def _entry(
    record: dict[str, Any], spec: GroupSpec, labels: tuple[str, str], now_ns: int
) -> dict[str, Any]:
    operation = record["operation"]
    peer = record["peer"]
    arrow = {"send": "->", "recv": "<-"}.get(operation)
    entry = {
        "record_id": record["id"],
        "pg_id": record["group"],
        "process_group": labels,
        "collective_seq_id": 0 if arrow else record["number"],
        "p2p_seq_id": record["number"] if arrow else 0,
        "op_id": record["number"],
        "is_p2p": arrow is not None,
        # torchfrtrace rejects the names of backends other than PyTorch's own.
        "profiling_name": f"gloo:{operation}" + (f" {spec.rank}{arrow}{peer}" if arrow else ""),
        "state": "completed" if record["is_completed"] else "scheduled",
        "retired": record["is_completed"],
        "time_created_ns": _time_ns(record["age_s"], now_ns),
        "time_discovered_started_ns": _time_ns(record["started_age_s"], now_ns),
        "time_discovered_completed_ns": _time_ns(record["completed_age_s"], now_ns),
        "timeout_ms": int((record["timeout_s"] or spec.timeout_s) * 1000),
        "thread_id": str(record["thread"]),
        "thread_name": "",
        "frames": [],
    }
    operands = record["tensors"]
    count = record["input_count"]
    for side, tensors in (("input", operands[:count]), ("output", operands[count:])):
        listed = _stacked(tensors) if operation in ("all_gather", "reduce_scatter") else tensors
        entry[f"{side}_sizes"] = [shape for shape, _ in listed]
        entry[f"{side}_dtypes"] = [dtype for _, dtype in listed]
    return entry


def _time_ns(age_s: float | None, now_ns: int) -> int | None:
    return None if age_s is None else now_ns - int(age_s * _NS_PER_S)


def _stacked(tensors: list[tuple[list[int], str]]) -> list[tuple[list[int], str]]:
    """Describes several equal (shape, dtype) pairs as one tensor, as the format expects."""
    if len(tensors) < 2 or tensors.count(tensors[0]) != len(tensors):
        return tensors
    shape, dtype = tensors[0]
    return [([len(tensors), *shape], dtype)]
