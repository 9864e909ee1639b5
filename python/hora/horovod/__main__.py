"""``python -m hora.horovod train.py …``: runs a script in which ``import horovod`` gives hora.

Use it under torchrun or for a single process. With horarun, use ``--horovod`` instead.
"""

from __future__ import annotations

import os
import runpy
import sys
from pathlib import Path

from hora.launch.options.horovod_variables import enable_alias, python_path_with_alias

_USAGE = "usage: python -m hora.horovod SCRIPT [arguments …] (or: -m MODULE [arguments …])"


def main() -> None:
    """Runs the script in sys.argv, as ``python SCRIPT`` would."""
    argv = sys.argv[1:]
    if not argv or argv[0] in ("-h", "--help") or argv == ["-m"]:
        sys.exit(_USAGE)
    os.environ["PYTHONPATH"] = python_path_with_alias(os.environ)  # for DataLoader workers
    enable_alias()
    __import__("horovod")  # Import it first, so that a package next to the script cannot shadow it.
    if argv[0] == "-m":
        sys.argv = argv[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(argv[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = argv
        sys.path.insert(0, str(Path(argv[0]).resolve().parent))
        runpy.run_path(argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
