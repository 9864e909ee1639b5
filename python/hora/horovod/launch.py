"""``python -m horovod.runner.launch``, which is ``horovodrun``."""

from __future__ import annotations

import sys

from hora.launch.cli import main

__all__ = ["run_commandline"]


def run_commandline() -> None:
    """Runs ``horarun --horovod`` with the arguments in ``sys.argv``. Exits if the job fails."""
    if status := main(["--horovod", *sys.argv[1:]], "horovodrun"):
        sys.exit(status)


if __name__ == "__main__":
    run_commandline()
