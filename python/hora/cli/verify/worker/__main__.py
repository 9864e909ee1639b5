"""Runs a script with the patches of ``hora verify``. The argument is the folder of its ``Task``."""

from __future__ import annotations

import json
import os
import runpy
import sys
import traceback
from pathlib import Path

from hora.cli.verify.jobs import Task
from hora.cli.verify.records import Reason
from hora.launch.ranks.environment import without_outer_launcher


def main(folder: Path, task: Task) -> None:
    """Runs the script as ``python SCRIPT ARGUMENTS`` does, and ends the process."""
    rank = int(os.environ["RANK"])
    if not task.is_distributed:  # an original may start DDP if it finds RANK
        for name in os.environ.keys() - without_outer_launcher(os.environ).keys():
            del os.environ[name]
    script = os.path.abspath(task.command[0])
    sys.argv = list(task.command)
    sys.path[0] = os.path.dirname(os.path.realpath(script))

    # The import of PyTorch reads the launcher's variables.
    from hora.cli.verify.worker import (
        divided_calls,
        files,
        higher_order,
        loaders,
        noise,
        numerics,
        results,
        script_warnings,
        steps,
    )
    from hora.cli.verify.worker.session import Session
    from hora.torch.seeds import set_seed

    session = Session(folder, task, rank)
    for patches in (divided_calls, files, higher_order, loaders, noise, numerics, results):
        patches.install(session)
    script_warnings.install(session)
    steps.install(session)
    set_seed(rank)  # rank 0 matches set_seed(0), and a missing seed has an effect
    session.generators.mark()
    try:
        with noise.FixedNoise(session):
            runpy.run_path(script, run_name="__main__")
    except SystemExit as stop:
        if stop.code not in (None, 0):
            print(f"SystemExit: {stop.code}", file=sys.stderr)
            session.end(Reason.FAILURE)
    except BaseException as error:
        session.end(Reason.FAILURE, _format(error) + session.hint)
    session.end(Reason.EXIT)


def _format(error: BaseException) -> str:
    """Returns the traceback without the frames of this folder and of ``runpy``."""
    description = traceback.TracebackException.from_exception(error)
    own = os.path.dirname(__file__), runpy.run_path.__code__.co_filename
    description.stack[:] = [x for x in description.stack if not x.filename.startswith(own)]
    return "It raised:\n" + "".join(description.format()).rstrip()


if __name__ == "__main__":
    main(Path(sys.argv[1]), Task(**json.loads(Path(sys.argv[1], "task").read_text())))
