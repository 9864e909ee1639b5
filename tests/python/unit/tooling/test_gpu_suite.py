"""Tests tools/gpu_suite.cmake and compute_sanitizer.py, with fake programs in place of a GPU."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "tools"))

import compute_sanitizer  # noqa: E402
from compute_sanitizer import errors  # noqa: E402

pytestmark = pytest.mark.torch_independent

CLEAN = "========= COMPUTE-SANITIZER\n[  PASSED  ]\n========= ERROR SUMMARY: 0 errors\n"
# The output formats of two compute-sanitizer versions.
WRITE = """\
========= Invalid __global__ write of size 4 bytes
=========     at void hora::CopyMany<float>(hora::Table)+0x150
=========     by thread (0,0,0) in block (1,0,0)
=========
"""
PYTORCH_LEAK = """\
========= Leaked 1,048,576 bytes at 0x7f566f200000
=========     Saved host backtrace up to driver entry point at allocation time
=========         Host Frame: at::cuda::getCurrentCUDABlasHandle() [0x6f] in libtorch_cuda.so
=========
"""
HORA_LEAK = """\
========= Leaked 512 bytes at 0x7f566f200000
=========     Saved host backtrace up to driver entry point at allocation time
=========     Host Frame: [0x2da4eb]
=========                in /lib/x86_64-linux-gnu/libcuda.so.1
=========     Host Frame:ncclCommInitRankConfig [0x1]
=========                in /venv/lib/nvidia/nccl/lib/libnccl.so.2
=========     Host Frame: [0x2]
=========                in /venv/lib/python3.12/site-packages/hora/_core.cpython-312.so
=========
"""


def with_findings(*findings: str) -> str:
    return CLEAN.replace("[  PASSED  ]\n", "[  PASSED  ]\n" + "".join(findings))


def program(path: Path, output: str, status: int = 0) -> Path:
    path.write_text(f"#!/bin/sh\ncat <<'END'\n{output}\nEND\nexit {status}\n")
    path.chmod(0o755)
    return path


def test_output_is_clean_only_with_a_summary():
    assert errors(CLEAN) == []
    assert errors("========= RACECHECK SUMMARY: 0 hazards displayed (0 errors)\n") == []
    assert "no summary" in errors("========= COMPUTE-SANITIZER\nSegmentation fault\n")[0]


def test_pytorch_leaks_are_known_and_hora_findings_remain():
    assert errors(with_findings(PYTORCH_LEAK)) == []
    write, leak = errors(with_findings(PYTORCH_LEAK, WRITE, HORA_LEAK))
    assert "in block (1,0,0)" in write and leak.startswith("Leaked 512 bytes")


def test_leaks_of_nccl_are_known_unless_hora_called():
    assert errors(with_findings(HORA_LEAK.replace("hora/_core", "torch/_C"))) == []
    assert errors(with_findings(HORA_LEAK))


@pytest.mark.parametrize(
    "finding",
    [
        PYTORCH_LEAK.replace("Leaked 1,048,576 bytes", "Invalid __global__ write of size 4 bytes"),
        PYTORCH_LEAK.replace("libtorch_cuda", "libother"),
    ],
    ids=["write in PyTorch", "leak in another library"],
)
def test_other_errors_are_never_known(finding):
    assert "hora" not in finding  # a finding that names hora would remain for that reason
    assert len(errors(with_findings(finding))) == 1


@pytest.mark.parametrize(
    ("output", "status", "expected", "message"),
    [
        (CLEAN, 0, 0, "0 errors"),
        (CLEAN, 3, 1, "0 errors"),
        (with_findings(HORA_LEAK), 0, 1, "error: Leaked 512 bytes"),
        ("========= Error: Device not supported. Please", 1, 0, "compute_sanitizer: skipped"),
    ],
    ids=["clean", "failed test", "finding", "unsupported device"],
)
def test_exit_status_of_a_sanitized_run(
    tmp_path, monkeypatch, capsys, output, status, expected, message
):
    program(tmp_path / "compute-sanitizer", output, status)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert compute_sanitizer.main(["tests"]) == expected
    assert message in capsys.readouterr().out


def ctest(folder: Path, python: Path | str, *options: str) -> str:
    (folder / "CTestTestfile.cmake").write_text(f"include([[{ROOT}/tools/gpu_suite.cmake]])")
    command = ["env", f"HORA_PYTHON={python}", "ctest", "--test-dir", folder, *options]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout


@pytest.mark.parametrize(
    ("output", "status", "result"),
    [
        ("...\n13 passed, 2 skipped in 1s", 0, "Passed"),
        ("...\n3 passed, 1 failed in 1s", 1, "Failed"),
        ("sss\n3 skipped in 1s", 0, "Failed"),
        ("[  PASSED  ] 18 tests.\n[  SKIPPED ] 1 test.", 0, "Passed"),
        ("[  PASSED  ] 0 tests.\n[  SKIPPED ] 1 test.", 0, "Failed"),
        ("[  PASSED  ] 2 tests.\n[  SKIPPED ] 17 tests.", 0, "Failed"),
        ("pack_bench: skipped: no driver", 0, "Failed"),
        ("compute_sanitizer: skipped: not found", 0, "Skipped"),
    ],
)
def test_step_fails_if_it_skipped_most_of_its_tests(tmp_path, output, status, result):
    report = ctest(tmp_path, program(tmp_path / "python", output, status), "-R", "^np1-no-call$")
    assert re.search(rf"np1-no-call \.+[ *]+{result}", report), report


def test_steps_refer_to_existing_tests_and_only_some_force_nccl(tmp_path):
    tests = json.loads(ctest(tmp_path, sys.executable, "--show-only=json-v1"))["tests"]
    commands = {test["name"]: test.get("command", []) for test in tests}
    paths = {x for command in commands.values() for x in command if x.startswith("tests/")}
    assert paths and all((ROOT / path.partition("::")[0]).exists() for path in paths)
    sources = "".join(path.read_text() for path in (ROOT / "tests/gpu").glob("*_*.[cp][cy]"))
    names = [*commands["memcheck-nccl"][-1].split(" or "), commands["nccl"][-1].rpartition(".")[2]]
    assert all(name in sources for name in names)
    forcing = {name for name, command in commands.items() if "HORA_NCCL_SINGLE_RANK=1" in command}
    assert forcing == {"np1-nccl", "np1-nccl-parallel", "memcheck-nccl"}
