"""Resolution of the user's command into the argv that every rank executes."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from hora._internal.message_text import escape
from hora.errors import UsageError

HORA_COMMANDS = (
    "run", "exec", "status", "env", "check", "test", "server", "kubernetes", "install-horovodrun",
    "timeline", "bench", "verify",
)  # fmt: skip


def resolve_command(
    argv: Sequence[str], as_module: bool, *, follows_hosts: bool = False
) -> list[str]:
    """Returns the argument vector for every rank.

    With ``as_module``, or for a file ending in .py, the command runs in the launcher's Python. Any
    other command must be an executable, on PATH or given as a path. Raises UsageError if the
    command does not exist. With ``follows_hosts``, it may then be the rest of the value of ``-H``.
    """
    if argv and not argv[0].strip():
        raise UsageError("the command is empty ('')")
    if not argv:
        raise UsageError("no command given. Add the script or program that the ranks should run")
    name, *arguments = argv
    if re.match(r"[A-Za-z_]\w*=", name) and not os.path.exists(name):
        raise UsageError(
            f"{name!r} is a variable, not a command, because no shell reads the command. Give it "
            f"to horarun as -x {escape(shlex.quote(name))}, or put env before it"
        )
    if as_module:
        return [sys.executable, "-m", name, *arguments]
    if name.endswith(".py") and (Path(name).is_file() or not shutil.which(name)):
        if not Path(name).is_file():
            raise UsageError(f"there is no file {name!r} (looked in {os.getcwd()})")
        return [sys.executable, name, *arguments]
    if shutil.which(name):
        return [name, *arguments]
    message = _describe_missing(name)
    if follows_hosts and arguments and not os.path.exists(name):
        message += ". If it is a host, separate the hosts by commas without spaces: -H h1:2,h2:2"
    raise UsageError(message)


def _describe_missing(name: str) -> str:
    path = Path(name)
    if name in HORA_COMMANDS and not path.is_file():
        return f"command {name!r} not found on PATH: did you mean `hora {name}`?"
    if path.is_dir():
        return f"{name!r} is a folder, not a command"
    if path.is_file() and not os.access(path, os.X_OK):
        return f"{name!r} is not executable (chmod +x {name}, or start it with its interpreter)"
    if path.is_file():
        return f"command {name!r} is not on PATH; for the file in this folder write ./{name}"
    if name in ("python", "python3"):
        return f"there is no {name!r} on PATH; give the script alone to use {sys.executable}"
    return f"command {name!r} not found" + (" on PATH" if "/" not in name else "")
