"""The build backend: scikit-build-core, plus NVIDIA's compiler from PyPI if no toolkit is usable.

As a script, prints the path of that compiler if it is installed and needed. CMake calls this.
With --requirements, prints the packages that this machine needs.
"""

from __future__ import annotations

import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# 13.0 is the first release with nvcc on PyPI, and needs the oldest driver. The packages must match.
_OLDEST_NVCC = (
    "nvidia-cuda-nvcc==13.0.88",
    "nvidia-nvvm==13.0.88",
    "nvidia-cuda-crt==13.0.88",
    "nvidia-cuda-runtime==13.0.96",
    "nvidia-cuda-cccl==13.0.85",
)
# The newest GCC, Clang and glibc with which that release works, by their version macros.
_OLDEST_NVCC_LIMITS = {"__GNUC__": 15, "__clang_major__": 20, "__GLIBC_MINOR__": 41}
_NEWEST_NVCC = (
    "nvidia-cuda-nvcc==13.5.79.post1",
    "nvidia-nvvm==13.5.79",
    "nvidia-cuda-crt==13.5.79",
    "nvidia-cuda-runtime==13.5.76",
    "nvidia-cuda-cccl==13.3.5.0.6",
)
_OLDEST_TOOLKIT = (12, 8)
_OFF = ("OFF", "0", "NO", "FALSE")


def compiler_requirements(settings: Mapping[str, Any] | None = None) -> list[str]:
    """Returns the packages that a build with these ``--config-settings`` needs for its kernels."""
    text = " ".join(f"{name}={value}" for name, value in (settings or {}).items())
    text += f" {os.environ.get('CMAKE_ARGS', '')} {os.environ.get('SKBUILD_CMAKE_DEFINE', '')}"
    values = re.findall(r"HORA_(?:CUDA|PLUGINS)(?::\w+)?=(\w+)", text)
    has_packages = platform.machine() in ("x86_64", "aarch64") and platform.libc_ver()[0] == "glibc"
    if not has_packages or any(value.upper() in _OFF for value in values) or _has_toolkit():
        return []
    return list(_OLDEST_NVCC if _supports_oldest_nvcc() else _NEWEST_NVCC)


def _host_compiler() -> list[str]:
    return shlex.split(os.environ.get("CUDAHOSTCXX") or os.environ.get("CXX") or "c++")


def _output(*command: str) -> str | None:
    """Returns the output of a command, or None if it fails."""
    try:
        done = subprocess.run(command, capture_output=True, check=True, errors="replace")
    except (OSError, subprocess.CalledProcessError):
        return None
    return done.stdout


def _supports_oldest_nvcc() -> bool:
    # The compiler is asked for the C library too, because conda's compilers have their own.
    text = _output(*_host_compiler(), "-dM", "-E", "-include", "features.h", "-xc++", os.devnull)
    macros = dict(re.findall(r"^#define (\w+) (\d+)$", text or "", re.MULTILINE))
    return all(int(macros.get(name, 0)) <= limit for name, limit in _OLDEST_NVCC_LIMITS.items())


def _has_toolkit() -> bool:
    """Returns whether CudaPlugin.cmake finds a recent nvcc that works with the host's compiler."""
    homes = [os.environ.get("CUDA_HOME"), os.environ.get("CUDA_PATH")]
    folders = [*(f"{home}/bin" for home in homes if home), *os.get_exec_path()]
    path = os.pathsep.join([*folders, "/usr/local/cuda/bin"])
    nvcc = shutil.which(os.environ.get("CUDACXX") or "nvcc", path=path)
    if nvcc is None:
        return False
    release = re.search(r"release (\d+)\.(\d+)", _output(nvcc, "--version") or "")
    if release is None or tuple(map(int, release.groups())) < _OLDEST_TOOLKIT:
        return False
    command = [nvcc, "-ccbin", _host_compiler()[0], *shlex.split(os.environ.get("CUDAFLAGS", ""))]
    with tempfile.TemporaryDirectory() as folder:
        return (
            _output(*command, "-x", "cu", "-c", os.devnull, "-o", f"{folder}/empty.o") is not None
        )


def get_requires_for_build_wheel(config_settings: dict[str, Any] | None = None) -> list[str]:
    """Implements the hook of PEP 517."""
    others = __getattr__("get_requires_for_build_wheel")(config_settings)
    return [*others, *compiler_requirements(config_settings)]


def get_requires_for_build_editable(config_settings: dict[str, Any] | None = None) -> list[str]:
    """Implements the hook of PEP 660."""
    others = __getattr__("get_requires_for_build_editable")(config_settings)
    return [*others, *compiler_requirements(config_settings)]


def __getattr__(name: str) -> Any:
    """Returns the other hooks."""
    if name.startswith("_"):
        raise AttributeError(name)
    from scikit_build_core import build

    return getattr(build, name)


if __name__ == "__main__" and sys.argv[1:] == ["--requirements"]:
    sys.stdout.writelines(f"{each}\n" for each in compiler_requirements())
elif __name__ == "__main__":
    # `make setup` uses a folder of its own, because PyTorch pins other versions of these packages.
    compilers = [Path(each, "nvidia/cu13/bin/nvcc") for each in (f"{sys.prefix}/nvcc", *sys.path)]
    if (compiler := next(filter(Path.exists, compilers), None)) and not _has_toolkit():
        print(compiler, end="")
