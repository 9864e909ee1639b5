"""tools/gpu_build.sh and the scripts that source it, on machines without a GPU."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).resolve().parents[4]
CHOOSE = ". tools/gpu_build.sh; choose_python torch pybind11; echo chosen: $python"
A_GPU = "GPU 0: Chip (UUID: GPU-aaaa)"


def bash(script: str, **environ: str) -> tuple[int, str]:
    """Runs a script and returns its exit status and its combined stdout and stderr."""
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=ROOT,
        env={**os.environ, **environ},
        text=True,
        check=False,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    return done.returncode, done.stdout.strip()


def program(path: Path, output: str, code: int = 0) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\ncat <<'END'\n{output}\nEND\nexit {code}\n")
    path.chmod(0o755)
    return path


@pytest.mark.parametrize(
    ("output", "built_for"),
    [("9.0\n9.0", "90-real"), ("10.0\n9.0", "100-real;90-real"), ("No devices were found", "")],
)
def test_architectures_come_from_nvidia_smi(tmp_path, output, built_for):
    program(tmp_path / "nvidia-smi", output)
    path = f"{tmp_path}:{os.environ['PATH']}"
    assert bash(". tools/gpu_build.sh; own_architecture", PATH=path) == (0, built_for)


def test_no_architecture_is_selected_without_nvidia_smi(tmp_path):
    for name in ("sed", "sort", "paste"):
        (tmp_path / name).symlink_to(f"/usr/bin/{name}")
    assert bash(f". tools/gpu_build.sh; PATH={tmp_path}; own_architecture") == (0, "")


@pytest.fixture
def choose_python(tmp_path):
    """Runs choose_python among fake interpreters in PATH that print the given descriptions."""

    def choose(has_gpu: bool, named: str = "", **output: str) -> tuple[int, str]:
        folders = []
        for name, text in output.items():
            program(tmp_path / name / "python3", text)
            folders.append(str(tmp_path / name))
        program(tmp_path / "smi" / "nvidia-smi", A_GPU if has_gpu else "none", int(not has_gpu))
        tools = tmp_path / "tools"
        tools.mkdir()
        for tool in ("bash", "awk", "grep", "cat", "realpath", "sh"):
            (tools / tool).symlink_to(f"/usr/bin/{tool}")
        path = ":".join([*folders, str(tmp_path / "smi"), str(tools)])
        code, text = bash(
            CHOOSE,
            PATH=path,
            HORA_PYTHON=named and str(tmp_path / named / "python3"),
            VENV=str(tmp_path / "venv"),
        )
        return code, text.replace(str(tmp_path), "")

    return choose


CUDA = "cuda|PyTorch 2.11.0+cu130|"
CPU = "cpu|PyTorch 2.13.0+cpu|"
NONE = "none|Python 3.11|torch, pybind11"


@pytest.mark.parametrize("has_gpu", [True, False])
def test_first_python_with_cuda_pytorch_is_chosen(choose_python, has_gpu):
    assert choose_python(has_gpu, a=NONE, b=CPU, c=CUDA, d=CUDA) == (0, "chosen: /c/python3")


def test_hora_python_overrides_the_search(choose_python):
    assert choose_python(False, "b", a=CUDA, b=CPU) == (0, "chosen: /b/python3")


def test_missing_dependencies_of_hora_python_are_reported(choose_python):
    code, output = choose_python(False, "a", a=NONE, b=CUDA)
    assert code == 1 and "/a/python3: Python 3.11, lacks torch, pybind11" in output
    assert "/b/python3" not in output


def test_nonexistent_hora_python_is_an_error():
    code, output = bash(CHOOSE, HORA_PYTHON="/nowhere/python")
    assert (code, output) == (1, "gpu: HORA_PYTHON is /nowhere/python: command not found")


def test_cpu_pytorch_is_rejected_with_a_gpu(choose_python):
    code, output = choose_python(True, a=CPU)
    assert code == 1 and "found a GPU, but no Python with a CUDA build of PyTorch" in output
    assert output.endswith("/a/python3: PyTorch 2.13.0+cpu")


def test_cpu_pytorch_is_accepted_without_a_gpu(choose_python):
    assert choose_python(False, a=NONE, b=CPU) == (0, "chosen: /b/python3")


def test_incomplete_cuda_python_is_reported_instead_of_falling_back(choose_python):
    code, output = choose_python(False, a=CPU, b=CUDA + "pybind11, pytest-timeout")
    assert code == 1 and "/b/python3 -m pip install pybind11 pytest-timeout" in output


def test_missing_pytorch_suggests_a_fix(choose_python):
    code, output = choose_python(False, a=NONE)
    assert code == 1 and "make setup to install them into" in output and "HORA_PYTHON" in output


def test_describe_python_reports_pytorch_and_missing_modules():
    code, output = bash(
        '. tools/gpu_build.sh; $HORA_PYTHON -c "$describe_python" torch yaml no_such_module',
        HORA_PYTHON=sys.executable,
    )
    kind = "cuda" if torch.version.cuda else "cpu"
    assert (code, output) == (0, f"{kind}|PyTorch {torch.__version__}|no_such_module")


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
@pytest.mark.extended
def test_without_a_gpu_nothing_is_built_or_measured():
    assert bash("tools/run_gpu_benchmarks.sh", HORA_PYTHON=sys.executable) == (
        0,
        "bench-gpu: skipped: PyTorch found no usable GPU",
    )


def test_the_steps_are_listed_without_running_any():
    code, output = bash(
        "tools/run_gpu_tests.sh --list", HORA_PYTHON=sys.executable, PARTS="cpp np4"
    )
    assert code == 0
    names = [line.split()[-1] for line in output.splitlines() if " #" in line]
    assert names == [
        "kernels",
        "pack_bench",
        "nccl",
        "np4-auto",
        "np4-staged",
        "np4-staged-parallel",
    ]


def test_make_forwards_the_python_that_the_user_set():
    text = "make --no-print-directory -n test-gpu -f Makefile -f /dev/stdin"
    rule = r"'test-gpu: ; @:\n$(info named: [$(HORA_PYTHON)])\n'"
    script = f"unset HORA_PYTHON PYTHON MAKEFLAGS MAKEOVERRIDES MFLAGS; printf {rule} | {text}"
    for extra, named in (("", ""), (" PYTHON=/a/python", "/a/python"), (" HORA_PYTHON=b", "b")):
        code, output = bash(script + extra + " 2>/dev/null")
        assert code == 0 and f"named: [{named}]" in output
