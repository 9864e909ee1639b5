"""Tests cmake/CudaPlugin.cmake without nvcc, and the GPU architectures of a build."""

from __future__ import annotations

import importlib.util
import os
import runpy
import shutil
import struct
import subprocess
from pathlib import Path

import pytest
from hora.probes.plugins import CUDA_FILE, plugin_folder

pytestmark = pytest.mark.torch_independent

ROOT = Path(__file__).resolve().parents[4]
PROJECT = f"""
cmake_minimum_required(VERSION 3.24)
project(tiny CXX)
list(APPEND CMAKE_MODULE_PATH "{ROOT}/cmake")
set(hora_library_folder hora)
include(CudaPlugin)
hora_cuda_plugin()
"""
NO_NVCC = "nvcc not found (omit pip's --no-build-isolation, or install CUDA Toolkit 12.8 or newer)"


def configure(tmp_path: Path, *options: str, lines: str = "") -> tuple[int, str, str]:
    """Runs CMake with nvcc hidden. Returns its exit status, its output and the recorded reason."""
    if shutil.which("cmake") is None:
        pytest.skip("no cmake")
    (tmp_path / "CMakeLists.txt").write_text(PROJECT + lines)
    folders = {*os.environ["PATH"].split(":"), "/usr/local/cuda/bin"}
    hidden = ";".join(folder for folder in folders if (Path(folder) / "nvcc").exists())
    environ = {
        name: value
        for name, value in os.environ.items()
        if name not in ("CUDACXX", "CUDAHOSTCXX", "CUDA_HOME", "CUDA_PATH")
    }
    done = subprocess.run(
        ["cmake", "-S", ".", "-B", "build", f"-DCMAKE_IGNORE_PATH={hidden}", *options],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )
    omitted = tmp_path / "build/omitted/hora_cuda_omitted.txt"
    output = omitted.read_text() if omitted.exists() else ""
    return done.returncode, " ".join((done.stdout + done.stderr).split()), output


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ((), NO_NVCC),
        (("-DHORA_CUDA=ON",), NO_NVCC),
        (("-DHORA_CUDA=OFF",), "HORA_CUDA is OFF"),
        (("-DHORA_PLUGINS=OFF", "-DHORA_CUDA=REQUIRED"), "HORA_PLUGINS is OFF"),
        (
            ("-DHORA_NVCC=/bin/false", "-DCMAKE_CUDA_HOST_COMPILER=g++"),
            "/bin/false does not work with g++",
        ),
        (("-DHORA_SANITIZE=address",), "sanitizer builds do not support CUDA"),
    ],
)
def test_build_without_the_plugin_reports_the_reason(tmp_path, options, reason):
    code, output, omitted = configure(tmp_path, *options)
    assert code == 0 and f"hora: hora_cuda.so is not built: {reason}" in output
    assert omitted == f"{reason}\n"
    install = ["cmake", "--install", "build", "--component", "python", "--prefix", "wheel"]
    subprocess.run(install, cwd=tmp_path, check=True)
    assert (tmp_path / "wheel/hora/hora_cuda_omitted.txt").read_text() == f"{reason}\n"


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (("-DHORA_CUDA=REQUIRED",), "HORA_CUDA is REQUIRED, but: nvcc not found"),
        (("-DHORA_CUDA=perhaps",), "HORA_CUDA is perhaps; expected AUTO, REQUIRED or OFF"),
    ],
)
def test_unsatisfiable_or_invalid_hora_cuda_fails(tmp_path, options, reason):
    code, output, _ = configure(tmp_path, *options)
    assert code != 0 and reason in output


@pytest.mark.parametrize(
    ("release", "settings", "is_needed"),
    [
        (None, None, True),
        ("12.0", {"cmake.define.HORA_CUDA": "REQUIRED"}, True),
        ("12.8", None, False),
        (None, {"cmake.define.HORA_CUDA": "OFF"}, False),
        (None, {"cmake.args": "-DHORA_PLUGINS=OFF"}, False),
    ],
)
def test_build_requires_nvcc_from_pypi_only_if_it_lacks_one(
    tmp_path, monkeypatch, release, settings, is_needed
):
    nvcc = tmp_path / "nvcc"
    if release:
        nvcc.write_text(f"#!/bin/sh\necho 'Cuda compilation tools, release {release}, V0'\n")
        nvcc.chmod(0o755)
    monkeypatch.setenv("CUDACXX", str(nvcc))
    requirements = runpy.run_path(ROOT / "cmake/build_backend.py")["compiler_requirements"]
    assert any(each.startswith("nvidia-cuda-nvcc") for each in requirements(settings)) == is_needed


def write_program(path, lines):
    path.write_text(f"#!/bin/sh\n{lines}\n")
    path.chmod(0o755)
    return str(path)


# Like nvcc 13.0 with glibc 2.42, this one can only preprocess.
CONFLICTING_NVCC = """case "$*" in
--version | *" -E "*) echo 'release 13.0' ;;
*) echo 'mathcalls.h(206): error: rsqrt conflicts' >&2; exit 1 ;;
esac"""


def test_nvcc_that_cannot_compile_is_omitted_with_its_error(tmp_path):
    nvcc = write_program(tmp_path / "nvcc", CONFLICTING_NVCC)
    code, _, omitted = configure(tmp_path, f"-DHORA_NVCC={nvcc}")
    assert code == 0 and omitted.endswith(": mathcalls.h(206): error: rsqrt conflicts\n")


@pytest.mark.parametrize(
    ("macro", "release"),
    [
        ("__GNUC__ 15", "13.0"),
        ("__GNUC__ 16", "13.5"),
        ("__clang_major__ 21", "13.5"),
        ("__GLIBC_MINOR__ 41", "13.0"),
        ("__GLIBC_MINOR__ 42", "13.5"),
    ],
)
def test_unusable_toolkit_is_replaced_by_an_nvcc_for_the_host(
    tmp_path, monkeypatch, macro, release
):
    monkeypatch.setenv("CUDACXX", write_program(tmp_path / "nvcc", CONFLICTING_NVCC))
    monkeypatch.setenv("CUDAHOSTCXX", write_program(tmp_path / "c++", f"echo '#define {macro}'"))
    requirements = runpy.run_path(ROOT / "cmake/build_backend.py")["compiler_requirements"]()
    assert requirements[0].startswith(f"nvidia-cuda-nvcc=={release}.")


CUDA_12 = "50 52 60 61 70 72 75 80 86 87 89 90 100 101 120"
CUDA_13 = "75 80 86 87 88 89 90 100 110 103 120 121"


@pytest.mark.parametrize(
    ("supported", "processor", "expected"),
    [
        (CUDA_12, "x86_64", "70-real;80-real;90-real;100-real;120"),
        (CUDA_13, "x86_64", "75-real;80-real;90-real;100-real;110-real;120"),
        (CUDA_13, "aarch64", "75-real;80-real;87-real;90-real;100-real;110-real;120"),
    ],
)
def test_default_is_one_architecture_per_major_version(tmp_path, supported, processor, expected):
    nvcc = tmp_path / "list_gpu_code"
    nvcc.write_text(f"#!/bin/sh\nprintf 'sm_%s\\n' {supported}\n")
    nvcc.chmod(0o755)
    lines = f"""
set(CMAKE_CUDA_COMPILER {nvcc})
set(CMAKE_SYSTEM_PROCESSOR {processor})
hora_supported_cuda_architectures(selected)
message(STATUS "[${{selected}}]")
"""
    assert f"[{expected}]" in configure(tmp_path, lines=lines)[1]


def kernel_targets():
    spec = importlib.util.spec_from_file_location("targets", ROOT / "tools/kernel_targets.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_this_build_has_kernels_for_every_gpu():
    plugin = plugin_folder() / CUDA_FILE
    if not plugin.exists():
        assert os.environ.get("HORA_CUDA") != "REQUIRED", f"there is no {plugin}"
        pytest.skip("hora was built without nvcc")
    found = kernel_targets().targets(plugin)
    if os.environ.get("HORA_CUDA") == "REQUIRED":
        for gpu in (
            75,
            80,
            86,
            89,
            90,
            100,
            103,
            120,
            121,
        ):  # earlier minor versions suffice
            assert found.code & set(range(gpu - gpu % 10, gpu + 1)), gpu
        assert found.ptx == {max(found.code)}
    assert found.code, f"{plugin} has no kernels"


def entry(kind: int, architecture: int, code: bytes) -> bytes:
    return struct.pack("<HHIQ12xI", kind, 1, 64, len(code), architecture).ljust(64, b"\0") + code


def test_targets_are_found_at_any_offset(tmp_path):
    bodies = [entry(2, 80, b"x" * 24) + entry(1, 90, b"y" * 8), entry(2, 90, b"z" * 16)]
    magic = struct.pack("<I", 0xBA55ED50)
    fat = [magic + struct.pack("<HHQ", 1, 16, len(body)) + body for body in bodies]
    path = tmp_path / "library.so"
    path.write_bytes(b"\x7fELF....." + fat[0] + b"....." + fat[1] + magic + b"cut")
    found = kernel_targets().targets(path)
    assert (found.code, found.ptx) == ({80, 90}, {90})
    path.write_bytes(b"nothing")
    assert kernel_targets().targets(path) == (frozenset(), frozenset())
