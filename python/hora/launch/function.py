"""``hora.run(function)``: calls a Python function on N ranks and returns their results.

The function is pickled with cloudpickle into a temporary directory that only this user can read.
Remote hosts have their own directories, and horarun copies the files over ssh. horarun runs in a
child process, which terminates when the caller exits.
"""

from __future__ import annotations

import inspect
import os
import pickle
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from hora.errors import ErrorReason, HoraError, UsageError
from hora.launch.cli import parse
from hora.membership.root_cause import root_cause
from hora.version import IMPORTED_FROM

__all__ = ["RankError", "run"]

_SHUTDOWN_TIMEOUT_S = 30.0
_SIZE_FLAGS = ("--num-proc", "--min-num-proc", "--max-num-proc", "--hosts", "--hostfile")
# The caller may have imported hora from a directory that it added to sys.path.
_ENTRY_CODE = (
    "import sys; sys.path.append(sys.argv.pop(1)); "
    "from hora.launch.function_main import main; main()"
)


class RankError(HoraError):
    """The function raised an exception on a rank. The message ends with that rank's traceback.

    Attributes:
        rank: The rank that raised the exception.
        kind: The name of the exception's class.
        traceback: The formatted traceback.
        reason: The ``reason`` of the exception if it is a ``HoraError``.
        ranks: The ``ranks`` of the exception if it is a ``HoraError``.
    """

    def __init__(
        self,
        rank: int,
        kind: str,
        message: str,
        traceback: str,
        *,
        reason: int = ErrorReason.UNSPECIFIED,
        ranks: Iterable[int] = (),
    ) -> None:
        text = f"rank {rank} raised {kind}: {message}\n\n{traceback}"
        super().__init__(text, reason=reason, ranks=ranks)
        self.rank = rank
        self.kind = kind
        self.traceback = traceback
        self._arguments = (rank, kind, message, traceback)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._arguments, vars(self)


def run(  # noqa: PLR0917 - Horovod's order
    func: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_proc: int | None = None,
    min_num_proc: int | None = None,
    max_num_proc: int | None = None,
    slots: int | None = None,
    reset_limit: int | None = None,
    cooldown_range: Sequence[int] | None = None,
    hosts: str | None = None,
    hostfile: str | None = None,
    start_timeout: float | None = None,
    ssh_port: int | None = None,
    ssh_identity_file: str | None = None,
    disable_cache: bool | None = None,
    output_filename: str | None = None,
    verbose: bool | int | None = None,
    use_gloo: bool | None = None,
    use_mpi: bool | None = None,
    mpi_args: str | None = None,
    network_interface: str | None = None,
    executable: str | None = None,
    np: int | None = None,
    min_np: int | None = None,
    max_np: int | None = None,
    *,
    network_interfaces: str | None = None,
    host_discovery_script: str | None = None,
    horovod: bool = False,
) -> list[Any]:
    """Calls ``func(*args, **kwargs)`` on ``num_proc`` ranks (default 1); returns their results.

    ``func`` must call ``hora.torch.init()`` itself. The results are in rank order, and the ranks'
    output is shown as by ``horarun``. The call blocks until all ranks have exited; Ctrl-C ends
    them. In the ranks, ``multiprocessing`` forks by default on every Python, so that the workers of
    a ``DataLoader`` can use the classes of a notebook.

    ``np`` is an alias of ``num_proc``, ``executable`` is the ranks' Python, and ``horovod`` makes
    ``import horovod.torch`` load hora in the ranks. Every other argument is the horarun flag of the
    same name. Horovod's arguments that have no effect cause a warning.

    Raises:
        RankError: The function raised an exception. The error describes the root cause.
        HoraError: A rank exited without a result.
        UsageError: An argument is invalid or the function cannot be pickled. No rank was started.
    """
    if use_gloo and use_mpi:
        raise UsageError("give either use_gloo or use_mpi, not both")
    call = _checked_call(func, args, kwargs)
    values: dict[str, Any] = {
        "--num-proc": _either(num_proc, np),
        "--min-num-proc": _either(min_num_proc, min_np),
        "--max-num-proc": _either(max_num_proc, max_np),
        "--slots-per-host": slots,
        "--reset-limit": reset_limit,
        "--hosts": hosts,
        "--hostfile": hostfile,
        "--host-discovery-script": host_discovery_script,
        "--start-timeout": start_timeout,
        "--ssh-port": ssh_port,
        "--ssh-identity-file": ssh_identity_file,
        "--disable-cache": disable_cache,
        "--output-filename": output_filename,
        "--verbose": bool(verbose),
        "--gloo": use_gloo,
        "--mpi": use_mpi,
        "--mpi-args": mpi_args,
        "--network-interfaces": _either(network_interfaces, network_interface),
        "--horovod": horovod,
    }
    flags = [argument for name, value in values.items() for argument in _flag(name, value)]
    if cooldown_range is not None:
        flags += _cooldown_flags(list(cooldown_range))
    if all(values[name] is None for name in _SIZE_FLAGS):
        flags.append("--num-proc=1")
    argv = [*flags, "--", executable or sys.executable, "-c", _ENTRY_CODE, IMPORTED_FROM]
    spec = parse(argv, "hora.run")  # raises usage errors in the caller's process
    assert spec is not None
    with tempfile.TemporaryDirectory(prefix="hora-run-") as folder:
        argv.append(folder)
        _write_call(Path(folder), *call)
        code = _launch(argv)
        if spec.elastic and code == 0:
            return _elastic_results(Path(folder))
        return _results(Path(folder), spec.size, code)


def _checked_call(
    func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any] | None
) -> tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]:
    """Returns the call with a tuple and a dict as its arguments. Raises UsageError."""
    if not callable(func):
        raise UsageError(
            f"hora.run: func must be callable, but has the type {type(func).__name__}. Pass the "
            "function without calling it, as in hora.run(train, args=(0.1,))"
        )
    try:
        values = iter(args)
    except TypeError:
        raise UsageError(
            f"hora.run: args must be a sequence, but has the type {type(args).__name__}. A single "
            "argument needs a comma, as in args=(0.1,). For the number of ranks, pass num_proc="
        ) from None
    try:
        keywords = dict(kwargs or {})
    except (TypeError, ValueError):
        raise UsageError(
            f"hora.run: kwargs must be a mapping, but has the type {type(kwargs).__name__}. Pass a "
            'dict, as in kwargs={"lr": 0.1}. For the number of ranks, pass num_proc='
        ) from None
    positional = tuple(values)
    if isinstance(args, (str, bytes)) and not _accepts(func, positional, keywords):
        raise UsageError(
            f"hora.run: args is a string, so the function would get its {len(args)} characters as "
            'arguments. A single argument needs a comma, as in args=("data",)'
        )
    return func, positional, keywords


def _accepts(func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    try:
        inspect.signature(func).bind(*args, **kwargs)
    except TypeError:
        return False
    except ValueError:  # a built-in function without a signature
        pass
    return True


def _either(value: Any, alias: Any) -> Any:
    return value if value is not None else alias


def _cooldown_flags(bounds: list[int]) -> list[str]:
    if len(bounds) != 2:
        raise UsageError(f"cooldown_range: expected 2 arguments, (min, max), but got {bounds}")
    return ["--blacklist-cooldown-range", *map(str, bounds)]


def _flag(name: str, value: Any) -> list[str]:
    if value is None or value is False:
        return []
    return [name] if value is True else [f"{name}={value}"]


def _write_call(
    folder: Path, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Writes the pickled call, with this process's ``sys.path``, for the ranks to load."""
    from hora._internal.pickling import dumps  # cloudpickle is slow to import

    try:
        call = dumps((func, args, kwargs))
    except Exception as error:  # a __reduce__ method may raise anything
        name = getattr(func, "__qualname__", repr(func))
        raise UsageError(
            f"{name} or one of its arguments cannot be pickled ({error}): create process-local "
            "objects, such as files and locks, inside the function"
        ) from error
    (folder / "call").write_bytes(pickle.dumps((sys.executable, list(sys.path), call)))


def _launch(argv: Sequence[str]) -> int:
    """Runs horarun and returns its exit code. On an exception, terminates the ranks first."""
    # In its own session, horarun receives a terminal's Ctrl-C only once, from this process.
    launcher = subprocess.Popen(
        [sys.executable, "-c", _ENTRY_CODE, IMPORTED_FROM, str(os.getpid()), *argv],
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        return launcher.wait()
    except BaseException as error:
        signum = signal.SIGINT if isinstance(error, KeyboardInterrupt) else signal.SIGTERM
        for next_signal in (signum, signal.SIGTERM):
            launcher.send_signal(next_signal)
            try:
                launcher.wait(_SHUTDOWN_TIMEOUT_S)
                break
            except (subprocess.TimeoutExpired, KeyboardInterrupt):
                continue  # a second signal makes horarun kill the ranks at once
        else:
            launcher.kill()
            launcher.wait(_SHUTDOWN_TIMEOUT_S)
        raise


def _elastic_results(folder: Path) -> list[Any]:
    """Returns the results of a successful elastic job, whose ranks may have changed."""
    files = sorted(folder.glob("result.*"), key=lambda file: int(file.suffix[1:]))
    outcomes = [pickle.loads(file.read_bytes()) for file in files]
    succeeded = sorted(
        (outcome for outcome in outcomes if "value" in outcome), key=lambda outcome: outcome["rank"]
    )
    return [pickle.loads(outcome["value"]) for outcome in succeeded]


def _results(folder: Path, size: int, code: int) -> list[Any]:
    """Returns the result of every rank, or raises the error that explains a missing one."""
    outcomes: dict[int, dict[str, Any]] = {}
    for rank in range(size):
        file = folder / f"result.{rank}"
        if file.exists():
            outcomes[rank] = pickle.loads(file.read_bytes())
    failed = [rank for rank, outcome in outcomes.items() if "failure" in outcome]
    failed.sort(key=lambda rank: outcomes[rank]["time"])
    missing = [rank for rank in range(size) if rank not in outcomes]
    error = None
    if failed:
        rank = root_cause({rank: outcomes[rank]["failure"] for rank in failed})
        outcome = outcomes[rank]
        failure = outcomes[rank]["failure"]
        error = RankError(
            rank,
            outcome["kind"],
            outcome["message"],
            outcome["traceback"],
            reason=failure.reason,
            ranks=failure.ranks,
        )
        if not (failure.is_secondary and missing):
            raise error
    if missing:
        noun = "ranks" if len(missing) > 1 else "rank"
        ranks = f"{noun} {', '.join(map(str, missing))}"
        hint = "see the output above" if code else "did the function call sys.exit?"
        raise HoraError(
            f"{ranks} exited without a result; horarun's exit code is {code}: {hint}",
            reason=ErrorReason.PEER_EXITED,
            ranks=missing,
        ) from error
    if code:
        raise HoraError(f"the job failed after every rank had its result: exit code {code}")
    return [pickle.loads(outcomes[rank]["value"]) for rank in range(size)]
