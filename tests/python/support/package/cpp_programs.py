"""Compiles the programs of tests/cpp_api against the installed package."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import hora
import pytest

from support.package import manual

_PACKAGE = Path(hora.__file__).parent
_DEADLINE_S = 200


def compile_program(name: str, folder: Path, *options: str, link: Sequence[str] = ()) -> str:
    """Returns the path of the program. The installed headers must cause no warning.

    ``options`` go to the compiler and ``link`` to the linker. The steps are separate, because
    ccache caches only the first.
    """
    if not shutil.which("c++"):
        pytest.skip("no C++ compiler")
    source = manual.ROOT / f"tests/cpp_api/{name}.cc"
    program = str(folder / name)
    compiler = ("ccache", "c++") if shutil.which("ccache") else ("c++",)
    warnings = ("-Wall", "-Wextra", "-Wpedantic", "-Wshadow", "-Werror")
    flags = ("-std=c++20", "-pthread", *warnings, f"-I{_PACKAGE}/include", *options)
    library = (f"-L{_PACKAGE}", f"-Wl,-rpath,{_PACKAGE}", "-lhora")
    env = os.environ | {"CCACHE_BASEDIR": str(manual.ROOT)}  # clones share the cached objects
    for argv in (
        [*compiler, *flags, "-c", source, "-o", f"{program}.o"],
        ["c++", "-pthread", f"{program}.o", "-o", program, *library, *link],
    ):
        subprocess.run(argv, cwd=manual.ROOT, env=env, timeout=_DEADLINE_S, check=True)
    return program
