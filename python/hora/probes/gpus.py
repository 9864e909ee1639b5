"""Detection of this host's GPUs, driver and NCCL.

CUDA is never initialized in the calling process, because that process would then hold GPU memory
and could no longer fork.
"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hora._internal.kernel_files import read_kernel_file
from hora.errors import ResourceError
from hora.probes.plugins import CUDA_FILE, first_line, omission_reason, plugin_folder, run_probe

# The fix for a build without CUDA.
BUILD_WITH_CUDA = (
    "run 'pip install --config-settings=cmake.define.HORA_CUDA=REQUIRED .' in the source tree"
)
_NCCL = "libnccl.so.2"
_LISTED = re.compile(r"^(?P<indent>\s*)(?:GPU|MIG)\b.*\(UUID:\s*(?P<uuid>[^\s)]+)\)")


@dataclass(frozen=True)
class Gpu:
    """A visible GPU or MIG slice. ``compute`` is the compute capability, such as "9.0"."""

    name: str
    uuid: str
    compute: str
    memory_bytes: int

    @property
    def is_slice(self) -> bool:
        """Whether this is a MIG slice."""
        return " MIG " in f"{self.name} "


@dataclass(frozen=True)
class GpuInfo:
    """The GPU support on this host. ``problem`` is empty, or says why no GPU is usable.

    ``cuda`` has the plugin's and the driver's version: "CUDA 13.0, driver 13.0". ``nccl_version``
    is 22809 for 2.28.9. It is 0 if NCCL is missing, and ``nccl_problem`` then lists the attempts.
    """

    cuda: str
    gpus: tuple[Gpu, ...]
    problem: str
    nccl_version: int
    nccl_path: str
    nccl_problem: str = ""


def has_cuda_plugin() -> bool:
    """Returns whether hora was built with its CUDA plugin."""
    return (plugin_folder() / CUDA_FILE).exists()


def missing_plugin_reason() -> str:
    """Returns why there is no CUDA plugin. A build that omits the plugin records its reason."""
    return omission_reason(plugin_folder() / CUDA_FILE)


def probe_gpus(*, runs_kernel: bool = False) -> GpuInfo:
    """Queries the plugin and NCCL in a subprocess. Takes about a second on a host with GPUs.

    With ``runs_kernel``, the subprocess also runs one of hora's kernels on the first GPU.
    """
    probe = str(Path(__file__).with_name("gpu_probe.py"))
    plugin = str(plugin_folder() / CUDA_FILE)
    arguments = [plugin, "run" if runs_kernel else "query", *nccl_libraries(os.environ)]
    code, text = run_probe([sys.executable, "-I", probe, *arguments])
    try:
        found = json.loads(text.strip().splitlines()[-1])
        gpus = tuple(Gpu(**fields) for fields in found.pop("gpus"))
        return GpuInfo(gpus=gpus, **found)
    except (ValueError, TypeError, KeyError, IndexError):
        message = f"the GPU probe exited with status {code}: {first_line(text)}"
        return GpuInfo("", (), message, 0, "", message)


def nccl_libraries(environ: Mapping[str, str]) -> list[str]:
    """Returns the NCCL libraries to try: HORA_NCCL_LIBRARY, or else PyTorch's and the system's."""
    if configured := environ.get("HORA_NCCL_LIBRARY"):
        return [configured]
    try:
        spec = importlib.util.find_spec("nvidia.nccl")
    except (ImportError, ValueError):
        spec = None
    folders = (spec.submodule_search_locations if spec else None) or []
    wheels = [str(Path(folder) / "lib" / _NCCL) for folder in folders]
    return [*(path for path in wheels if Path(path).exists()), _NCCL]


def nccl_text(version: int) -> str:
    """Formats the version code 22809 as "2.28.9"."""
    return f"{version // 10000}.{version // 100 % 100}.{version % 100}"


def torch_cuda_version() -> str | None:
    """Returns PyTorch's CUDA version, such as "13.0", without importing it.

    Returns "" for a CPU-only build, and None if PyTorch is not installed.
    """
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return None
    try:
        text = Path(spec.origin).with_name("version.py").read_text(encoding="utf-8")
    except OSError:
        return None
    found = re.search(r"^cuda\b[^=\n]*=\s*['\"]([^'\"]+)['\"]", text, re.MULTILINE)
    return found[1] if found else ""


def driver_version() -> str | None:
    """Returns the NVIDIA driver's version, such as "580.95.05", or None if it is not loaded."""
    text = read_kernel_file("/proc/driver/nvidia/version")
    found = re.search(r"Kernel Module(?: for \S+)?\s+(\d+(?:\.\d+)+)", text)
    if found:
        return found[1]
    program = shutil.which("nvidia-smi")
    if program is None:
        return None
    argv = [program, "--query-gpu=driver_version", "--format=csv,noheader"]
    code, text = run_probe(argv)
    return first_line(text) if code == 0 else None


def is_exclusive(gpu: Gpu) -> bool:
    """Returns whether nvidia-smi reports that only one process may use the GPU."""
    program = shutil.which("nvidia-smi")
    if program is None:
        return False
    query = ["--query-gpu=compute_mode", "--format=csv,noheader"]
    code, text = run_probe([program, f"--id={gpu.uuid}", *query])
    return code == 0 and first_line(text).startswith("Exclusive")


def listed_gpus() -> list[str]:
    """Returns the UUIDs of this host's GPUs. A partitioned GPU is replaced by its MIG slices.

    Uses nvidia-smi and so ignores CUDA_VISIBLE_DEVICES. Raises ``ResourceError``.
    """
    program = shutil.which("nvidia-smi")
    if program is None:
        raise ResourceError("the GPUs cannot be listed: there is no nvidia-smi on the PATH")
    code, text = run_probe([program, "-L"])
    if code != 0:
        raise ResourceError(f"the GPUs cannot be listed: {program} -L: {first_line(text)}")
    found: list[str] = []
    is_after_gpu = False
    for match in filter(None, map(_LISTED.match, text.splitlines())):
        if match["indent"] and is_after_gpu:  # The first slice of that GPU.
            found.pop()
        is_after_gpu = not match["indent"]
        found.append(match["uuid"])
    return found
