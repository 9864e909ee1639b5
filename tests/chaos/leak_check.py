"""Detection of files, processes, ports and descriptors that a job leaks.

The check is exact in private mount, network and PID namespaces, where nothing else runs.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

_VARIABLE = "CHAOS_ISOLATED"
_NAMESPACES = ("unshare", "--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child")
# The shell stays alive as PID 1 of the namespace, which reaps orphans.
_ENTER = """
mkdir -p /etc/netns
for folder in /dev/shm /run /etc/netns; do mount -t tmpfs none $folder || exit; done
mkdir /run/tmp && ip link set lo up && TMPDIR=/run/tmp "$@"
exit $?
"""
_TIMEOUT_S = 60.0


def skip_reason() -> str:
    """Returns why this process cannot create the namespaces, or "" if it can."""
    try:
        result = subprocess.run(
            [*_NAMESPACES, "sh", "-c", _ENTER, "sh", "true"],
            capture_output=True,
            text=True,
            check=False,
        )
    except OSError as error:
        return str(error)
    return result.stderr.strip() if result.returncode else ""


def enter_namespaces() -> None:
    """Re-executes this program in private namespaces, unless it already runs in them."""
    if _VARIABLE not in os.environ:
        os.environ[_VARIABLE] = "1"
        argv = [*_NAMESPACES, "sh", "-c", _ENTER, "sh", sys.executable, *sys.argv]
        os.execvp(argv[0], argv)


def snapshot() -> set[str]:
    """Returns the current files, descriptors, processes and listening ports."""
    folders = "/dev/shm", tempfile.gettempdir()
    names = [path for folder in folders for path in Path(folder).iterdir()]
    resources = {f"file {path}" for path in names if not path.name.startswith("torchinductor_")}
    resources |= {f"descriptor {entry}" for entry in os.listdir("/proc/self/fd")}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        try:
            argv = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode()
        except OSError:
            continue
        resources.add(f"process {pid} {argv}")
    for table in ("tcp", "tcp6"):
        rows = [row.split() for row in Path(f"/proc/net/{table}").read_text().splitlines()]
        resources |= {f"port {row[1]}" for row in rows if row[3] == "0A"}  # listening
    return resources


def leaked_since(before: set[str], folder: Path) -> set[str]:
    """Returns the resources created since ``before``, except ``folder`` itself.

    Without private namespaces, only resources whose name contains ``folder`` count.
    """
    is_isolated = _VARIABLE in os.environ
    deadline = time.monotonic() + _TIMEOUT_S
    while True:
        new = snapshot() - before - {f"file {folder}"}
        leaked = {entry for entry in new if is_isolated or str(folder) in entry}
        if not leaked or time.monotonic() > deadline:
            return leaked
        time.sleep(0.05)
