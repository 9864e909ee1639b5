"""Checks hora's compiled components and the third-party programs and libraries that it can use."""

from __future__ import annotations

import importlib
import importlib.util
import platform
import re
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from hora._internal.torch_releases import NEWEST, OLDEST, release_of, release_text, tested_releases
from hora.cli.environment import package_version
from hora.errors import core_import_fix
from hora.probes import plugins
from hora.probes.plugins import PLUGINS, Plugin, first_line

_APT = "apt-get install"


@dataclass(frozen=True)
class Finding:
    """The result of checking one component. ``key`` is stable; the other texts are for people.

    ``state`` is "ok", "absent" (optional and missing), "warning" (usable with a drawback) or
    "failed" (a single-host job cannot run). ``advice`` is the suggested fix.
    """

    key: str
    part: str
    state: str
    detail: str
    advice: str = ""


def built_findings() -> list[Finding]:
    """Checks hora's compiled components. Each plugin is loaded in a subprocess."""
    return [check_core(), _check_torch_operators(), *map(check_plugin, PLUGINS)]


def found_findings() -> list[Finding]:
    """Checks the third-party programs and libraries."""
    return [
        check_torch(),
        _check_openssl(),
        _check_program("ssh", "ssh", "-V", "openssh-client", "needed for multi-host jobs"),
        _check_torchrun(),
        _check_mpirun(
            "mpirun_openmpi",
            "Open MPI's mpirun",
            "openmpi-bin",
            ("mpirun.openmpi",),
            ("Open MPI", "OpenRTE"),
        ),
        _check_mpirun(
            "mpirun_mpich", "MPICH's mpirun", "mpich", ("mpirun.mpich", "mpiexec.hydra"), ("HYDRA",)
        ),
        _check_program("srun", "srun", "--version", "slurm-client", "needed only under Slurm"),
    ]


def check_core() -> Finding:
    """Checks that the C++ extension can be imported."""
    try:
        core = importlib.import_module("hora._core")
    except ImportError as error:
        return Finding("core", "core extension", "failed", str(error), core_import_fix(error))
    return Finding("core", "core extension", "ok", str(core.__file__))


def _check_torch_operators() -> Finding:
    """Checks the custom operators that let ``torch.compile`` trace through collectives."""
    key = "torch_operators"
    part = "torch operators"
    library = plugins.core_folder() / "_torch_ops.so"
    if library.exists():
        return Finding(key, part, "ok", "built")
    detail = f"{plugins.omission_reason(library)}; collectives cause graph breaks in torch.compile"
    advice = "with PyTorch 2.10 or newer installed, reinstall hora with --no-cache-dir"
    return Finding(key, part, "warning", detail, advice)


def check_plugin(plugin: Plugin) -> Finding:
    """Checks that the plugin is built and that its library loads."""
    if not plugin.path.exists():
        reason = plugins.omission_reason(plugin.path)
        advice = (
            "to use it, correct that cause and reinstall hora from source "
            f"(on Debian, the plugin needs {plugin.to_build})"
        )
        return Finding(plugin.key, plugin.title, "absent", reason, advice)
    is_usable, text = plugins.describe(plugin)
    if is_usable:
        purpose = ", for ranks started by mpirun" if plugin.family else ""
        return Finding(plugin.key, plugin.title, "ok", text + purpose)
    advice = f"{_APT} {plugin.to_run}"
    return Finding(
        plugin.key, plugin.title, "absent", f"built, but cannot be loaded: {text}", advice
    )


def check_torch() -> Finding:
    """Checks PyTorch's version without importing it."""
    version = package_version("torch")
    if version is None:
        advice = "pip install torch"
        return Finding("torch", "torch", "warning", "not installed; hora.torch needs it", advice)
    release = release_of(version)
    tested = tested_releases()
    if release < OLDEST:
        detail = (
            f"{version}; the torch.distributed backend and the fast path for tensors need "
            f"{release_text(OLDEST)} or newer"
        )
        return Finding("torch", "torch", "warning", detail, "pip install --upgrade torch")
    if release > NEWEST:
        detail = f"{version} is not tested; this version of hora is tested with {tested}"
        advice = f'upgrade hora, or pip install "torch=={release_text(NEWEST)}.*"'
        return Finding("torch", "torch", "warning", detail, advice)
    return Finding("torch", "torch", "ok", f"{version} (tested)")


def _check_openssl() -> Finding:
    """Reports the OpenSSL library that the C++ extension has loaded."""
    import ctypes

    has_core = check_core().state == "ok"  # loads the library
    with open("/proc/self/maps") as maps:
        path = min((line.split()[-1] for line in maps if "/libcrypto" in line), default="")
    if path:
        version = ctypes.CDLL(path).OpenSSL_version
        version.restype = ctypes.c_char_p
        return Finding("openssl", "OpenSSL", "ok", f"{version(0).decode()} ({path})")
    if not has_core:
        advice = f"{_APT} libssl3"
        return Finding("openssl", "OpenSSL", "absent", "unknown without the core", advice)
    return Finding("openssl", "OpenSSL", "ok", "linked into the core extension")


def _check_program(key: str, program: str, flag: str, package: str, purpose: str) -> Finding:
    path = shutil.which(program)
    if path is None:
        return Finding(key, program, "absent", f"not found; {purpose}", f"{_APT} {package}")
    code, text = plugins.run_probe([path, flag])
    return Finding(key, program, *_version_result(code, path, text))


def _check_torchrun() -> Finding:
    next_to_python = Path(sys.executable).with_name("torchrun")
    path = str(next_to_python) if next_to_python.exists() else shutil.which("torchrun")
    if path is None:
        return Finding("torchrun", "torchrun", "absent", "not found", "pip install torch")
    return Finding("torchrun", "torchrun", "ok", path)


def _check_mpirun(
    key: str, part: str, package: str, program_names: tuple[str, ...], signatures: tuple[str, ...]
) -> Finding:
    """Finds one MPI's launcher: next to Python, under its own name, or as plain mpirun."""
    next_to_python = str(Path(sys.executable).with_name("mpirun"))
    for program in (next_to_python, *program_names, "mpirun"):
        path = shutil.which(program)
        if path is None:
            continue
        code, text = plugins.run_probe([path, "--version"])
        if any(signature in text for signature in signatures):
            return Finding(key, part, *_version_result(code, path, text))
    return Finding(key, part, "absent", "not found", f"{_APT} {package}")


def _version_result(code: int, path: str, text: str) -> tuple[str, str]:
    if code:
        return "warning", f"{path} does not work: {first_line(text)}"
    version = re.search(r"\d+(\.\d+)+\w*", text)
    return "ok", f"{version.group() if version else first_line(text)} ({path})"


def version_findings(hora_version: str) -> list[Finding]:
    """Returns the versions that a bug report needs."""
    libc = " ".join(platform.libc_ver()).strip() or "unknown"
    return [
        Finding("hora", "hora", "ok", hora_version),
        Finding("python", "Python", "ok", f"{platform.python_version()} ({sys.executable})"),
        Finding("kernel", "kernel", "ok", f"{platform.system()} {platform.release()}"),
        Finding("libc", "C library", "ok", libc),
    ]
