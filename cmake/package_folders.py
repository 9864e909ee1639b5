"""Prints the folders in which the user's PyTorch may be installed, as a CMake list.

pip builds with the user's interpreter, and only hides its packages from imports. uv builds in a new
environment, and does not tell the build where it will install. That environment is therefore
derived from the arguments, the variables and the working directory of the uv process.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import site
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

_UV_OPTIONS = ("--python", "-p")
_UV_VARIABLES = ("UV_PYTHON", "UV_PROJECT_ENVIRONMENT", "VIRTUAL_ENV", "CONDA_PREFIX")


def package_folders() -> Iterator[str]:
    """Yields the folders of this interpreter, and then those into which uv may install."""
    yield from (sysconfig.get_path("platlib"), sysconfig.get_path("purelib"))
    yield from (*site.getsitepackages(), site.getusersitepackages(), *sys.path[1:])
    with contextlib.suppress(OSError):  # an ancestor belongs to another user, or has exited
        for process in _ancestors():
            if (process / "comm").read_bytes() == b"uv\n":
                yield from site.getsitepackages(list(map(str, _uv_environments(process))))


def _ancestors() -> Iterator[Path]:
    pid = os.getppid()
    while pid:
        process = Path("/proc", str(pid))
        yield process
        pid = int((process / "stat").read_bytes().rpartition(b")")[2].split()[1])


def _uv_environments(process: Path) -> Iterator[Path]:
    arguments = [part for each in _strings(process / "cmdline") for part in each.split("=", 1)]
    variables = dict(each.partition("=")[::2] for each in _strings(process / "environ"))
    directory = (process / "cwd").readlink()
    names = [value for option, value in itertools.pairwise(arguments) if option in _UV_OPTIONS]
    names += filter(None, map(variables.get, _UV_VARIABLES))
    for name in names:
        path = directory / name
        yield path.parent.parent if path.is_file() else path  # a file is bin/python
    yield from (folder / ".venv" for folder in (directory, *directory.parents))
    yield Path(sys.base_prefix)  # for --system


def _strings(file: Path) -> list[str]:
    return os.fsdecode(file.read_bytes()).split("\0")


if __name__ == "__main__":
    print(*filter(os.path.isdir, dict.fromkeys(package_folders())), sep=";")
