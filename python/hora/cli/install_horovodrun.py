"""``hora install-horovodrun``: installs ``horovodrun`` and ``import horovod`` for Horovod's jobs.

hora's wheel cannot contain the command: pip overwrites the script of another distribution without
a warning, and deletes it with either one. The files therefore form a distribution of their own,
named ``horovod``. pip keeps one distribution of that name, and removing hora does not touch it.
"""

from __future__ import annotations

import csv
import os
import shlex
import site
import sys
import sysconfig
from collections.abc import Sequence
from importlib.metadata import distributions
from pathlib import Path

from hora.cli.arguments import ArgumentParser
from hora.horovod.alias import HOROVOD_VERSION
from hora.launch.options.horovod_variables import ALIAS_FOLDER
from hora.version import IMPORTED_FROM

_VERSION = f"{HOROVOD_VERSION}+hora"  # satisfies horovod==0.28.1
_METADATA = f"""\
Metadata-Version: 2.1
Name: horovod
Version: {_VERSION}
Summary: Horovod's command and module names for hora
Provides-Extra: keras
Provides-Extra: pytorch
Provides-Extra: ray
Provides-Extra: spark
Provides-Extra: tensorflow
"""
# Valid in both sh and Python, because a shebang line cannot hold a long path or one with spaces.
_SCRIPT = f"""\
#!/bin/sh
'''exec' {shlex.quote(sys.executable)} "$0" "$@"
' '''
import sys
from hora.launch.cli import main
sys.exit(main(["--horovod", *sys.argv[1:]], "horovodrun"))
"""
_ALTERNATIVE = "start the job with 'horarun --horovod'"


def main(argv: Sequence[str]) -> int:
    """Runs ``hora install-horovodrun``. Returns 1 if it cannot install the command."""
    ArgumentParser(
        prog="hora install-horovodrun",
        description="Install the command horovodrun, which runs 'horarun --horovod', and make "
        "'import horovod' import hora in this Python environment. Fails if Horovod is installed. "
        "'pip uninstall horovod' undoes the change.",
    ).parse_args(argv)
    is_user = site.getusersitepackages() == IMPORTED_FROM
    paths = sysconfig.get_paths("posix_user") if is_user else sysconfig.get_paths()
    script = Path(paths["scripts"], "horovodrun")
    if not (error := _conflict(script)):
        try:
            _install(Path(paths["purelib"]), script)
        except OSError as cause:
            error = f"{cause}. Use a Python environment that you can write to, or {_ALTERNATIVE}"
    if error:
        print(f"hora install-horovodrun: {error}", file=sys.stderr)
        return 1
    print(f"Installed {script} and horovod {_VERSION}. 'pip uninstall horovod' removes them.")
    return 0


def _conflict(script: Path) -> str:
    """Returns an error message if Horovod or another program's ``script`` is installed, else ""."""
    installed = list(distributions(name="horovod"))
    for distribution in installed:
        if distribution.version != _VERSION:
            return (
                f"Horovod {distribution.version} is installed in {distribution.locate_file('')}. "
                f"Run 'pip uninstall horovod' first, or keep it and {_ALTERNATIVE}"
            )
    own = (os.path.realpath(path.locate()) for each in installed for path in each.files or ())
    if os.path.lexists(script) and os.path.realpath(script) not in own:
        return f"{script} belongs to another program. Remove it first, or {_ALTERNATIVE}"
    return ""


def _install(packages: Path, script: Path) -> None:
    """Writes the files of the distribution. RECORD comes first, so pip can remove a partial one."""
    metadata = packages / f"horovod-{_VERSION}.dist-info"
    files = {
        metadata / "METADATA": _METADATA,
        metadata / "INSTALLER": "hora\n",
        packages / "hora_horovod.pth": f"{ALIAS_FOLDER}\n",
        script: _SCRIPT,
    }
    metadata.mkdir(exist_ok=True)
    with (metadata / "RECORD").open("w", encoding="utf-8", newline="") as record:
        paths = [metadata / "RECORD", *files]
        csv.writer(record).writerows((os.path.relpath(path, packages), "", "") for path in paths)
    for path, text in files.items():
        path.write_text(text, encoding="utf-8")
    script.chmod(0o755)
