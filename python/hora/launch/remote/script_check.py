"""The comparison of a command's scripts between the hosts of a job."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Iterable, Mapping, Sequence

from hora.launch.options.python_command import find_python

_SCRIPT_SUFFIXES = (".py", ".sh")


def scripts_of(command: Sequence[str]) -> list[str]:
    """Returns the paths at which a host may have a script that ``command`` runs.

    These are the script of Python, its module if that is in the working directory, a program that
    is given as a path, and all arguments that end in .py or .sh.
    """
    paths = [argument for argument in command if argument.endswith(_SCRIPT_SUFFIXES)]
    python = find_python(command)
    if python is None:
        if "/" in command[0] and _has_shebang(command[0]):
            paths.append(command[0])
    elif python.script:
        paths.append(python.script)
    elif python.module:
        stem = python.module.replace(".", "/")
        paths += [f"{stem}.py", f"{stem}/__main__.py"]
    return list(dict.fromkeys(paths))


def required_files(command: Sequence[str]) -> list[str]:
    """Returns the files without which ``command`` cannot start on any host."""
    python = find_python(command)
    if python is None or not python.script:
        return []
    # Another "python" may be a wrapper that looks for the script elsewhere, such as in a container.
    is_expected = command[python.index] == sys.executable and python.script.endswith(".py")
    return [python.script] if is_expected or os.path.isfile(python.script) else []


def file_digests(paths: Iterable[str]) -> dict[str, str]:
    """Returns the SHA-256 digest of each path that is a readable, regular file."""
    digests = {}
    for path in filter(os.path.isfile, paths):
        digest = hashlib.sha256()
        try:
            with open(path, "rb") as file:
                while chunk := file.read(1 << 20):
                    digest.update(chunk)
        except OSError:
            continue  # the rank reports the error if it needs the file
        digests[path] = digest.hexdigest()
    return digests


def _has_shebang(path: str) -> bool:
    """Returns whether ``path`` is a script. A compiled program may be built on each host."""
    try:
        with open(path, "rb") as file:
            return file.read(2) == b"#!"
    except OSError:
        return False


class ScriptVersions:
    """Compares the scripts of each host with the first version that the job has seen. No I/O."""

    def __init__(self) -> None:
        self._first: dict[str, tuple[str, str]] = {}  # the host and the digest, by path

    def compare(self, host: str, digests: Mapping[str, str]) -> list[str]:
        """Records the ``digests`` of a host. Returns a warning for each script that differs."""
        warnings = []
        for path, digest in digests.items():
            first_host, first_digest = self._first.setdefault(path, (host, digest))
            if digest != first_digest:
                warnings.append(
                    f"the script {path!r} differs from the one that {first_host} had at the start "
                    "of the job. Copy the same version to all hosts"
                )
        return warnings
