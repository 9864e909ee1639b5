"""The build backend: scikit-build-core, plus NVIDIA's compiler from PyPI where there is no toolkit.

As a script, prints the path of that compiler if it is installed and needed. CMake calls this.
With --requirements, prints the packages that this machine needs.
"""

from __future__ import annotations

import contextlib
import os
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# 13.0 is the first release with nvcc on PyPI, and needs the oldest driver. The packages must match.
_COMPILER = (
    "nvidia-cuda-nvcc==13.0.88",
    "nvidia-nvvm==13.0.88",
    "nvidia-cuda-crt==13.0.88",
    "nvidia-cuda-runtime==13.0.96",
    "nvidia-cuda-cccl==13.0.85",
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
    return list(_COMPILER)


def _has_toolkit() -> bool:
    """Returns whether CudaPlugin.cmake finds a recent nvcc by itself."""
    homes = [os.environ.get("CUDA_HOME"), os.environ.get("CUDA_PATH")]
    folders = [*(f"{home}/bin" for home in homes if home), *os.get_exec_path()]
    path = os.pathsep.join([*folders, "/usr/local/cuda/bin"])
    if nvcc := shutil.which(os.environ.get("CUDACXX") or "nvcc", path=path):
        with contextlib.suppress(OSError):
            output = subprocess.run([nvcc, "--version"], capture_output=True, check=False).stdout
            if release := re.search(rb"release (\d+)\.(\d+)", output):
                return tuple(map(int, release.groups())) >= _OLDEST_TOOLKIT
    return False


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
elif __name__ == "__main__" and not _has_toolkit():
    # `make setup` uses a folder of its own, because PyTorch pins other versions of these packages.
    compilers = [Path(each, "nvidia/cu13/bin/nvcc") for each in (f"{sys.prefix}/nvcc", *sys.path)]
    print(next(filter(Path.exists, compilers), ""), end="")
