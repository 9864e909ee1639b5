"""A standalone program that loads the CUDA plugin and NCCL. ``hora.probes.gpus`` runs it.

Usage: ``python -I gpu_probe.py PLUGIN [LIBNCCL…]``. The last line of output is a JSON object with
the fields of ``GpuInfo``. The program imports nothing from hora.
"""

from __future__ import annotations

import ctypes
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

_ABI = 2  # HORA_CUDA_ABI. This value and the structures mirror csrc/hora/cuda/cuda_abi.h.


class _Error(ctypes.Structure):
    _fields_ = (("text", ctypes.c_char * 512), ("lost", ctypes.c_int32))


class _Properties(ctypes.Structure):
    _fields_ = (
        ("name", ctypes.c_char * 256),
        ("uuid", ctypes.c_char * 64),
        ("compute_major", ctypes.c_int32),
        ("compute_minor", ctypes.c_int32),
        ("memory_bytes", ctypes.c_uint64),
    )


class _Table(ctypes.Structure):
    """The leading members of ``hora_cuda``."""

    _fields_ = (
        ("abi", ctypes.c_uint32),
        ("describe", ctypes.CFUNCTYPE(
            ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t, ctypes.POINTER(ctypes.c_int32),
            ctypes.POINTER(_Error))),
        ("get_properties", ctypes.CFUNCTYPE(
            ctypes.c_int, ctypes.c_int32, ctypes.POINTER(_Properties), ctypes.POINTER(_Error))),
    )  # fmt: skip


def probe_cuda(plugin: str) -> dict[str, Any]:
    """Queries the plugin. ``problem`` is empty if there is a driver and a device."""
    result: dict[str, Any] = {"cuda": "", "gpus": [], "problem": ""}
    try:
        _query_plugin(plugin, result)
    except (OSError, AttributeError, RuntimeError) as error:
        result["problem"] = str(error)
    return result


def _query_plugin(plugin: str, result: dict[str, Any]) -> None:
    """Fills in ``cuda`` and ``gpus`` of ``result``. Raises if the plugin or a GPU is unusable."""
    if not Path(plugin).exists():
        raise RuntimeError(f"{plugin} does not exist")
    get = ctypes.CDLL(plugin).hora_cuda_get
    get.restype = ctypes.POINTER(_Table)
    table = get().contents
    if table.abi != _ABI:
        raise RuntimeError(f"{plugin} belongs to another version of hora")
    error, text, count = _Error(), ctypes.create_string_buffer(256), ctypes.c_int32()
    failed = table.describe(text, len(text), ctypes.byref(count), ctypes.byref(error))
    result["cuda"] = text.value.decode(errors="replace")
    if failed or count.value == 0:
        no_device = "there is no device, or none is visible"
        raise RuntimeError(error.text.decode(errors="replace") if failed else no_device)
    for device in range(count.value):
        properties = _Properties()
        if table.get_properties(device, ctypes.byref(properties), ctypes.byref(error)):
            raise RuntimeError(error.text.decode(errors="replace"))
        result["gpus"].append({
            "name": properties.name.decode(errors="replace"),
            "uuid": properties.uuid.decode(errors="replace"),
            "compute": f"{properties.compute_major}.{properties.compute_minor}",
            "memory_bytes": properties.memory_bytes,
        })  # fmt: skip


def probe_nccl(candidates: Sequence[str]) -> dict[str, Any]:
    """Returns the version and path of the first library that loads."""
    errors = []
    for name in candidates:
        try:
            library = ctypes.CDLL(name)
            version = ctypes.c_int()
            code = library.ncclGetVersion(ctypes.byref(version))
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
    print(json.dumps(probe_cuda(sys.argv[1]) | probe_nccl(sys.argv[2:])))
