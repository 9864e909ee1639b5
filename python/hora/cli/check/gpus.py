"""Checks the CUDA plugin, the driver, the devices, PyTorch's CUDA, NCCL and the GPU backend."""

from __future__ import annotations

import re
from collections.abc import Mapping

from hora._internal.kernel_files import read_kernel_file
from hora.cli.check.components import Finding
from hora.config.env_vars import GPU_BACKEND_BY_NETWORK, get_value
from hora.probes.gpu_probe import KERNEL_FAILURE
from hora.probes.gpus import (
    BUILD_WITH_CUDA,
    GpuInfo,
    driver_version,
    has_cuda_plugin,
    missing_plugin_reason,
    nccl_text,
    probe_gpus,
    torch_cuda_version,
)
from hora.probes.plugins import CUDA_FILE, plugin_folder

_OLDEST_NCCL = 21800
_BACKENDS = {
    "auto": "NCCL within each host and staging between hosts; only staging if ranks share a GPU",
    "prefer-nccl": "NCCL, also between hosts, if all ranks have their own GPU, otherwise staged",
    "nccl": "always NCCL; an error if it is unavailable",
    "staged": "GPU tensors are staged through pinned host memory",
}


def check_cuda_plugin() -> Finding:
    """Checks whether hora was built with its CUDA plugin."""
    key = "plugin_cuda"
    part = "CUDA plugin"
    if has_cuda_plugin():
        return Finding(key, part, "ok", str(plugin_folder() / CUDA_FILE))
    return Finding(key, part, "absent", missing_plugin_reason(), BUILD_WITH_CUDA)


def gpu_findings(environ: Mapping[str, str]) -> list[Finding]:
    """Checks GPU support. No finding is "failed", because ranks also run without GPUs."""
    info = probe_gpus(runs_kernel=True)
    driver = driver_version()
    has_driver = driver is not None  # Missing support is a warning only on a host with a GPU.
    return [
        _check_driver(driver),
        *_check_devices(info, has_driver),
        _check_torch(info, has_driver),
        _check_nccl(info, has_driver),
        _check_backend(environ, info),
    ]


def _check_driver(version: str | None) -> Finding:
    if version is None:
        detail = "not found: this host has no NVIDIA GPU, or the driver is not loaded"
        return Finding("gpu_driver", "NVIDIA driver", "absent", detail)
    return Finding("gpu_driver", "NVIDIA driver", "ok", version)


def _versions(info: GpuInfo) -> tuple[tuple[int, int], tuple[int, int]] | None:
    """Returns the plugin's CUDA version and the newest that the driver supports, or None."""
    match = re.search(r"CUDA (\d+)\.(\d+), driver (\d+)\.(\d+)", info.cuda)
    if match is None:
        return None
    built, built_minor, supported, supported_minor = map(int, match.groups())
    return (built, built_minor), (supported, supported_minor)


def _newer_driver(cuda: int) -> str:
    """Describes the minimum driver for a CUDA major version."""
    return f"a driver for CUDA {cuda} ({530 if cuda == 12 else 580} or newer)"


def _advice_for_devices(info: GpuInfo) -> str:
    """Returns the fix for ``info.problem`` on a host that has a GPU."""
    if not has_cuda_plugin():
        return BUILD_WITH_CUDA
    versions = _versions(info)
    if versions is None:  # The plugin does not load.
        return "reinstall hora on this host"
    (built, _), supported = versions
    if (0, 0) < supported < (12, 1):
        return f"install {_newer_driver(built)}"
    if 0 < supported[0] < built:
        return f"install {_newer_driver(built)}, or reinstall hora with nvcc 12.8 or 12.9"
    if info.problem.startswith(KERNEL_FAILURE):
        return "check with nvidia-smi that the GPU is free, and update the driver if it is"
    return "check nvidia-smi and CUDA_VISIBLE_DEVICES; a container needs --gpus all"


def _check_devices(info: GpuInfo, has_driver: bool) -> list[Finding]:
    """Returns a summary and one finding per visible GPU or MIG slice."""
    if info.problem or not has_cuda_plugin():
        detail = "cannot be used without the CUDA plugin"
        if has_cuda_plugin():
            detail = f"{info.cuda}: {info.problem}" if info.cuda else info.problem
        if not has_driver:
            return [Finding("gpus", "GPUs", "absent", detail)]
        return [Finding("gpus", "GPUs", "warning", detail, _advice_for_devices(info))]
    total = Finding("gpus", "GPUs", "ok", f"{len(info.gpus)} visible; {info.cuda}")
    return [total] + [
        Finding(
            f"gpu_{index}",
            f"GPU {index}",
            "ok",
            f"{gpu.name}, {gpu.memory_bytes >> 20} MiB, compute {gpu.compute}, {gpu.uuid}"
            + (", a MIG slice: one rank per slice" if gpu.is_slice else ""),
        )
        for index, gpu in enumerate(info.gpus)
    ]


def _check_torch(info: GpuInfo, has_driver: bool) -> Finding:
    """Checks that the driver supports PyTorch's CUDA version, which may differ from hora's."""
    key = "torch_cuda"
    part = "PyTorch's CUDA"
    version = torch_cuda_version()
    if version is None:
        return Finding(key, part, "absent", "PyTorch is not installed", "pip install torch")
    if not version:
        detail = "none: this is a CPU-only build of PyTorch"
        if has_driver or info.gpus:
            return Finding(key, part, "warning", detail, "install a PyTorch build for CUDA")
        return Finding(key, part, "absent", detail)
    major = int(version.partition(".")[0])
    versions = _versions(info)
    supported = versions[1] if versions else (0, 0)
    if 0 < supported[0] < major:
        detail = f"{version}, but the driver supports only CUDA {supported[0]}.{supported[1]}"
        advice = f"install PyTorch for CUDA {supported[0]}, or {_newer_driver(major)}"
        return Finding(key, part, "warning", detail, advice)
    return Finding(key, part, "ok", version)


def _check_nccl(info: GpuInfo, has_driver: bool) -> Finding:
    key = "nccl"
    part = "NCCL"
    if info.nccl_version >= _OLDEST_NCCL:
        detail = f"{nccl_text(info.nccl_version)} ({info.nccl_path})"
        return Finding(key, part, "ok", detail)
    major = (torch_cuda_version() or "").partition(".")[0]
    package = f"nvidia-nccl-cu{major}" if major else "nvidia-nccl-cu13 (-cu12 for CUDA 12)"
    advice = (
        f"pip install --upgrade {package}, or set HORA_NCCL_LIBRARY; without NCCL, GPU tensors are "
        "staged through host memory"
    )
    state = "warning" if has_driver or info.gpus else "absent"
    if info.nccl_version:
        detail = (
            f"{nccl_text(info.nccl_version)} ({info.nccl_path}) is too old: hora needs "
            f"{nccl_text(_OLDEST_NCCL)} or later"
        )
        return Finding(key, part, state, detail, advice)
    return Finding(key, part, state, f"not found: {info.nccl_problem}", advice)


def _describe_default_backend(environ: Mapping[str, str], ranks: int) -> str:
    """Returns the choice that this host would make in a job with one rank on each GPU."""
    if ranks == 0:
        return GPU_BACKEND_BY_NETWORK
    try:
        from hora import _core
        from hora.launch.ranks.environment import nccl_variables
        from hora.membership.store import configured_interfaces
    except ImportError:  # another finding reports that
        return GPU_BACKEND_BY_NETWORK
    interfaces = configured_interfaces(environ) or _interfaces_of_default_route()
    variables = {**environ, **nccl_variables(environ)}
    variables["HORA_BACKEND"] = get_value("HORA_BACKEND", environ)
    variables = {
        name: value.encode(errors="replace").decode()
        for name, value in variables.items()
        if name.startswith(("NCCL_", "HORA_BACKEND", "HOME"))
    }
    network = _core.assess_network_of_host(interfaces, ranks, variables)
    if network.favors_staging:
        choice = "NCCL within each host, and hora's transport between hosts like this one"
    else:
        choice = "NCCL, also between hosts, without encryption"
    return f"default: {choice}: {network.reason}"


def _interfaces_of_default_route() -> list[str]:
    """Returns the interface of the preferred default route for IPv4, if there is one."""
    routes = (line.split() for line in read_kernel_file("/proc/net/route").splitlines())
    return [fields[0] for fields in routes if fields[1:2] == fields[7:8] == ["00000000"]][:1]


def _check_backend(environ: Mapping[str, str], info: GpuInfo) -> Finding:
    """Describes HORA_GPU_BACKEND. ``setting_findings`` validates the value."""
    key = "gpu_backend"
    part = "GPU backend"
    backend = get_value("HORA_GPU_BACKEND", environ)
    if backend != GPU_BACKEND_BY_NETWORK:
        detail = f"{backend}: {_BACKENDS[backend]}"
    elif given := environ.get("HORA_GPU_BACKEND"):
        detail = f"{given}: not one of {', '.join(_BACKENDS)}"
    else:
        detail = _describe_default_backend(environ, len(info.gpus))
    is_encrypted = get_value("HORA_DATA_PLANE", environ) == "tls"
    if is_encrypted and backend in ("auto", "nccl"):
        detail += "; HORA_DATA_PLANE=tls forbids NCCL between hosts"
    if not info.gpus:
        return Finding(key, part, "absent", f"{detail} (no usable GPU on this host)")
    if backend == "nccl" and info.nccl_version < _OLDEST_NCCL:
        advice = "unset HORA_GPU_BACKEND to stage GPU tensors through host memory"
        return Finding(key, part, "warning", f"{detail} (NCCL is unavailable here)", advice)
    return Finding(key, part, "ok", detail)
