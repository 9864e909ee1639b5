"""A standalone program that loads the CUDA plugin and NCCL. ``hora.probes.gpus`` runs it.

Usage: ``python -I gpu_probe.py PLUGIN query|run [LIBNCCL…]``. The last line of output is a JSON
object with the fields of ``GpuInfo``. The program imports nothing from hora.
"""

from __future__ import annotations

import ctypes
import json
import sys
from collections.abc import Sequence
from ctypes import byref, c_int32, c_size_t, c_void_p
from pathlib import Path
from typing import Any

_ABI = 3  # HORA_CUDA_ABI. This value and the structures mirror csrc/hora/cuda/cuda_abi.h.
KERNEL_FAILURE = "cannot run a kernel on GPU 0"


class _Error(ctypes.Structure):
    _fields_ = (("text", ctypes.c_char * 512), ("lost", c_int32))


class _Properties(ctypes.Structure):
    _fields_ = (
        ("name", ctypes.c_char * 256),
        ("uuid", ctypes.c_char * 64),
        ("compute_major", c_int32),
        ("compute_minor", c_int32),
        ("memory_bytes", ctypes.c_uint64),
    )


def _function(*arguments: Any) -> Any:
    """Returns the type of a function of ``hora_cuda`` that has these arguments before its error."""
    return ctypes.CFUNCTYPE(ctypes.c_int, *arguments, ctypes.POINTER(_Error))


class _Table(ctypes.Structure):
    """The members of ``hora_cuda``. Those that the probe does not call have no type."""

    _fields_ = (
        ("abi", ctypes.c_uint32),
        ("describe", _function(ctypes.c_char_p, c_size_t, c_void_p)),
        ("get_properties", _function(c_int32, c_void_p)),
        ("make_current_and_current", c_void_p * 2),
        ("create_stream", _function(c_int32, c_int32, c_void_p)),
        ("destroy_stream_to_is_done", c_void_p * 8),
        ("allocate_device", _function(c_int32, c_size_t, c_void_p)),
        ("free_device_to_free_pinned", c_void_p * 3),
        ("copy", _function(c_void_p, c_void_p, c_size_t, c_void_p)),
        ("copy_many", c_void_p),
        ("fill", _function(c_void_p, c_void_p, c_size_t, ctypes.c_uint64, c_void_p)),
    )


def probe_cuda(plugin: str, runs_kernel: bool = False) -> dict[str, Any]:
    """Queries the plugin. ``problem`` is empty if there is a driver and a device."""
    result: dict[str, Any] = {"cuda": "", "gpus": [], "problem": ""}
    try:
        _query_plugin(plugin, runs_kernel, result)
    except (OSError, AttributeError, RuntimeError) as error:
        result["problem"] = str(error)
    return result


def _query_plugin(plugin: str, runs_kernel: bool, result: dict[str, Any]) -> None:
    """Fills in ``cuda`` and ``gpus`` of ``result``. Raises if the plugin or a GPU is unusable."""
    if not Path(plugin).exists():
        raise RuntimeError(f"{plugin} does not exist")
    get = ctypes.CDLL(plugin).hora_cuda_get
    get.restype = ctypes.POINTER(_Table)
    table = get().contents
    if table.abi != _ABI:
        raise RuntimeError(f"{plugin} belongs to another version of hora")
    error = _Error()
    text = ctypes.create_string_buffer(256)
    count = c_int32()
    failed = table.describe(text, len(text), byref(count), byref(error))
    result["cuda"] = text.value.decode(errors="replace")
    if failed or count.value == 0:
        no_device = "there is no device, or none is visible"
        raise RuntimeError(error.text.decode(errors="replace") if failed else no_device)
    if runs_kernel:
        _run_kernel(table)
    for device in range(count.value):
        properties = _Properties()
        if table.get_properties(device, byref(properties), byref(error)):
            raise RuntimeError(error.text.decode(errors="replace"))
        result["gpus"].append(
            {
                "name": properties.name.decode(errors="replace"),
                "uuid": properties.uuid.decode(errors="replace"),
                "compute": f"{properties.compute_major}.{properties.compute_minor}",
                "memory_bytes": properties.memory_bytes,
            }
        )


def _run_kernel(table: _Table) -> None:
    """Fills memory on the first GPU and reads it back. Raises ``RuntimeError`` on a failure."""
    error = _Error()
    stream = c_void_p()
    memory = c_void_p()
    written = c_int32(0x686F7261)
    read = c_int32()
    # A copy to pageable memory returns when it is complete.
    if (
        table.create_stream(0, 0, byref(stream), byref(error))
        or table.allocate_device(0, 4, byref(memory), byref(error))
        or table.fill(memory, byref(written), 4, 1, stream, byref(error))
        or table.copy(byref(read), memory, 4, stream, byref(error))
    ):
        raise RuntimeError(f"{KERNEL_FAILURE}: {error.text.decode(errors='replace')}")
    if read.value != written.value:
        raise RuntimeError(f"{KERNEL_FAILURE}: its result is wrong")


def probe_nccl(candidates: Sequence[str]) -> dict[str, Any]:
    """Returns the version and path of the first library that loads."""
    errors = []
    for name in candidates:
        try:
            library = ctypes.CDLL(name)
            version = ctypes.c_int()
            code = library.ncclGetVersion(byref(version))
        except (OSError, AttributeError) as error:
            errors.append(str(error))
            continue
        if code == 0:
            return {"nccl_version": version.value, "nccl_path": _path_of("libnccl", name)}
        errors.append(f"{name}: ncclGetVersion failed with error {code}")
    return {"nccl_version": 0, "nccl_path": "", "nccl_problem": "; ".join(errors)}


def _path_of(library: str, name: str) -> str:
    """Returns the path at which ``library`` is mapped, or ``name`` if it is not found."""
    if "/" in name:
        return name
    with open("/proc/self/maps") as maps:
        paths = {line.split()[-1] for line in maps if f"/{library}" in line}
    return min(paths, default=name)


if __name__ == "__main__":
    print(json.dumps(probe_cuda(sys.argv[1], sys.argv[2] == "run") | probe_nccl(sys.argv[3:])))
