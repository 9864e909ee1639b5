"""Compiles the programs of tests/cpp_api against the installed package."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import hora
import manual
import pytest

_PACKAGE = Path(hora.__file__).parent
_DEADLINE_S = 200


def compile_program(name: str, folder: Path, *options: str) -> str:
    """Returns the path of the program. The installed headers must cause no warning."""
    if not shutil.which("c++"):
        pytest.skip("no C++ compiler")
    warnings = ("-Wall", "-Wextra", "-Wpedantic", "-Wshadow", "-Werror")
    source, program = manual.ROOT / f"tests/cpp_api/{name}.cc", str(folder / name)
    library = (f"-I{_PACKAGE}/include", f"-L{_PACKAGE}", f"-Wl,-rpath,{_PACKAGE}", "-lhora")
    argv = ["c++", "-std=c++20", "-pthread", *warnings, source, "-o", program, *library, *options]
    subprocess.run(argv, timeout=_DEADLINE_S, check=True)
    return program
