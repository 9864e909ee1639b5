"""The entry point of the processes that ``hora.run`` starts. It takes one of two argument lists.

PID HORARUN_ARGS... DIRECTORY    the launcher, which terminates when process PID exits
DIRECTORY                        a rank, which calls the function stored in DIRECTORY
"""

from __future__ import annotations

import os
import pickle
import shutil
import signal
import sys
import time
import traceback
from pathlib import Path
from typing import Any

from hora.errors import reraising
from hora.membership.root_cause import classify_error


def main() -> None:
    """Runs the launcher or a rank, depending on the first argument."""
    first, *argv = sys.argv[1:]
    if first.isdigit():
        from hora.launch.cli import main as launch
        from hora.launch.ranks.process_tree import die_with_parent

        die_with_parent(int(first), signal.SIGTERM)
        code = launch(argv, "hora.run", Path(argv[-1]))
        if os.getppid() != int(first):  # the caller has exited and cannot clean up
            shutil.rmtree(argv[-1], ignore_errors=True)
        sys.exit(code)
    call(Path(first), int(os.environ["RANK"]))


def call(folder: Path, rank: int) -> None:
    """Calls the function in ``folder/call`` and writes the outcome to ``folder/result.<rank>``.

    An exception is recorded and re-raised, so that the job ends and the peers learn the reason.
    """
    try:
        python, search_path, pickled_call = pickle.loads((folder / "call").read_bytes())
        # The caller's sys.path takes priority, unless the rank runs a different interpreter.
        first = search_path if python == sys.executable else []
        sys.path[:] = dict.fromkeys([*first, *sys.path, *search_path])
        _fork_workers_by_default()
        func, args, kwargs = pickle.loads(pickled_call)
        value = _pickled(func(*args, **kwargs))
    except BaseException as error:
        if not isinstance(error, SystemExit):
            _write_outcome(folder, rank, _failure_outcome(error, _last_rank(rank)))
        raise
    _write_outcome(folder, rank, {"value": value, "rank": _last_rank(rank)})


def _fork_workers_by_default() -> None:
    """Makes "fork" the default start method of ``multiprocessing``, as before Python 3.14.

    The classes of the caller's notebook or script exist only in this process's memory, so a worker
    that starts in another way cannot import them. ``set_start_method`` is not used, because the
    function's own call of it would then raise.
    """
    if sys.version_info >= (3, 14):
        from multiprocessing import context, get_context

        context._default_context._default_context = get_context("fork")


def _last_rank(slot: int) -> int:
    """Returns the rank in the last generation, which may differ from ``slot`` in an elastic job."""
    topology = getattr(sys.modules.get("hora.runtime"), "_last_topology", ())
    return topology[0] if topology else slot


def _pickled(value: object) -> bytes:
    from hora._internal.pickling import dumps  # sys.path now includes the caller's entries

    prefix = f"the result, a {type(value).__name__}, cannot be pickled: "
    with reraising(Exception, TypeError, prefix):  # a __reduce__ method may raise anything
        return dumps(value)


def _failure_outcome(error: BaseException, rank: int) -> dict[str, Any]:
    return {
        "failure": classify_error(error, rank),
        "kind": type(error).__name__,
        "message": str(error),
        "traceback": "".join(traceback.format_exception(error)),
        "time": time.monotonic(),  # comparable between the processes of one host
    }


def _write_outcome(folder: Path, rank: int, outcome: dict[str, Any]) -> None:
    """Writes the outcome atomically."""
    unfinished = folder / f"unfinished.{rank}"
    unfinished.write_bytes(pickle.dumps(outcome))
    unfinished.rename(folder / f"result.{rank}")
