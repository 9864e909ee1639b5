"""How a rank finds out who it is: its rank, the world size and where its peers meet.

What is tried, in this order:

1. ``HORA_BOOTSTRAP_FD``: ``horarun`` tells it through an inherited socket;
2. ``HORA_MEETING``: Ray's and Spark's tasks are told where a store is;
3. torchrun's variables (``RANK``, ``WORLD_SIZE``, …), with the rest agreed on through its store;
4. the variables of mpirun (Open MPI's, then MPICH's) and of srun, with the rest agreed on in files;
5. none of them: a single process, size 1.

The answer holds for one *generation*: the group from its meeting until somebody leaves it. Then
horarun's ranks ask for the next, in which there may be fewer of them. Under other launchers the
same ranks meet again at the same place, until the variables say something else. Whoever uses
``Bootstrap.listen_fd`` must ``dup`` it, since it is needed until all have met. Torch is imported
only in case 3, and only with more than one rank.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from hora.errors import HoraError, PeerFailedError, UsageError
from hora.membership.launcher_protocol import PROTOCOL_VERSION, is_job_id
from hora.membership.launchers import cluster_task as called
from hora.membership.launchers import horarun, mpi, slurm, torchrun
from hora.membership.rendezvous.file_store import FOLDER, NoticeFiles
from hora.membership.rendezvous.local_error_store import LocalNotices
from hora.membership.rendezvous.rendezvous import Kept, find_host, meet
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.spare_preload import preloadable_modules
from hora.membership.topology import (
    MAX_SIZE,
    Bootstrap,
    Position,
    alone,
    open_listener,
    tell_peers,
)

__all__ = [
    "PROTOCOL_VERSION", "MAX_SIZE", "Bootstrap", "cannot_join", "detect", "have_met",
    "open_listener", "problem_of_another",
]  # fmt: skip

ELASTIC_TIMEOUT = "HORA_ELASTIC_TIMEOUT_SECONDS"
MEMORY = "HORA_MEMORY_FD"
_JOB_ID = "HORA_JOB_ID"
_SOURCES = (
    horarun.VARIABLE, horarun.LAUNCHER, called.VARIABLE, _JOB_ID, FOLDER, SECRET_FILE,
    *torchrun.SOURCES, *mpi.SOURCES, *slurm.SOURCES,
)  # fmt: skip
_POSITIONS: dict[str, Callable[[Mapping[str, str]], Position]] = {
    "openmpi": mpi.open_mpi_position,
    "mpich": mpi.mpich_position,
    "slurm": slurm.slurm_position,
}


@dataclass
class _Membership:
    """This process's place in a generation, and what has to stay alive with it."""

    place: Bootstrap
    launcher: horarun.Launcher | None = None
    kept: Kept | None = None
    has_met: bool = False
    is_left: bool = False  # after it has met, or because it did not
    is_outdated: bool = False  # some rank of it is another process today

    def go_on(self, timeout: float) -> None:
        """Asks horarun for the next generation, if this one is over."""
        if self.launcher is None or not self.is_left:
            return
        patience = max(timeout, float(os.environ.get(ELASTIC_TIMEOUT, "0")))
        self.place = self.launcher.next(self.place if self.has_met else None, patience)
        self.has_met = self.is_left = False

    def leave(self) -> None:
        """Lets go of what was there for the group."""
        if self.place.listen_fd is not None:
            os.close(self.place.listen_fd)
        if self.kept:
            self.kept.close()


_remembered: dict[tuple[object, ...], _Membership] = {}
_lock = threading.RLock()  # a signal handler may ask while somebody waits


def detect(environ: Mapping[str, str] = os.environ, *, timeout: float) -> Bootstrap:
    """Returns this process's place in the job; waits at most ``timeout`` seconds for its peers.

    Raises UsageError when a variable has no sensible value (named with its value and the allowed
    range) and HoraError when the launcher or rank 0 does not answer in time. Peers that can be
    reached then hear why this process does not come.
    """
    with _lock:
        identity = _identity(environ)
        known = _remembered.get(identity)
        if known is None or known.is_outdated:
            found = _detect(environ, timeout)
            if known:  # rank 0 has kept the store of torchrun's variables until the next one
                _remembered.pop(identity).leave()
            for other, old in list(_remembered.items()):  # of other variables than today's
                if old.has_met and old.is_left and other[0] == os.getpid():
                    _remembered.pop(other).leave()
            _remembered[identity] = found
        _remembered[identity].go_on(timeout)
        return _remembered[identity].place


def place_under_horarun(environ: Mapping[str, str] = os.environ) -> Bootstrap | None:
    """What horarun has told this process last; None where it is no rank of it. Never waits."""
    if horarun.VARIABLE not in environ:
        return None
    with _lock:
        identity = _identity(environ)
        if identity not in _remembered:
            try:
                _remembered[identity] = _detect(environ, timeout=0)
            except HoraError:  # a worker of a rank, say
                return None
        return _remembered[identity].place


def have_met() -> None:
    """Says that all ranks are there: files through which they found each other may go."""
    with _lock:
        for one in _remembered.values():
            if one.launcher and not one.has_met:
                with contextlib.suppress(HoraError):  # it has ended, and soon ends this process
                    one.launcher.say_met()
            one.has_met = True
            if one.kept:
                one.kept.have_met()


def have_left() -> None:
    """Says that this process is out of the group, or has failed to meet it.

    The next ``detect`` asks whom it meets then.
    """
    with _lock:
        for one in _remembered.values():
            one.is_left = True


def meet_anew() -> None:
    """Says that another process may take the place of a rank that was lost.

    horarun tells it where the others meet. Where it has only torchrun's variables, as in
    Kubernetes, all ranks have to agree on that once more.
    """
    with _lock:
        for one in _remembered.values():
            one.is_outdated = one.place.launcher == "torchrun"


def is_elastic() -> bool:
    """Whether processes may join later; the same on all ranks."""
    return horarun.VARIABLE in os.environ and ELASTIC_TIMEOUT in os.environ


def lasting_memory() -> list[int]:
    """Descriptors of memory that outlives this process; none where there is no such memory.

    The first one is this rank's alone, the others are those of all ranks of the host.
    """
    with _lock:
        is_rank = any(identity[0] == os.getpid() for identity in _remembered)
    value = os.environ.get(MEMORY)
    if not value or not (is_rank or not _remembered):
        return []
    return [os.dup(int(fd)) for fd in value.split(",")]


def is_awaited() -> bool:
    """Whether another process waits to join, once the ranks form another group. Never blocks."""
    try:
        return any(launcher.is_awaited for launcher in _own_launchers())
    except HoraError:  # the launcher has ended, and soon ends this process
        return False


def have_committed() -> None:
    """For horarun, which replaces a process without limit only if it has brought the job on."""
    with contextlib.suppress(HoraError):  # it has ended, and soon ends this process
        for launcher in _own_launchers() if is_elastic() else ():
            launcher.count_commit()


def refuse_broken_group() -> None:
    """Raises PeerFailedError once an elastic job has lost one of those who are about to meet."""
    for launcher in _own_launchers() if is_elastic() else ():
        if lost := launcher.lost:
            raise PeerFailedError(lost)


def can_be_replaced() -> None:
    """Tells horarun that another process can go on in the place of this one."""
    modules = preloadable_modules() if is_elastic() else None
    if modules is None:
        return
    with contextlib.suppress(HoraError):  # it has ended, and soon ends this process
        for launcher in _own_launchers():
            launcher.say_imported(modules)


def has_failed(exit_code: int) -> None:
    """Tells horarun with what this process is about to end. Raises HoraError."""
    for launcher in _own_launchers():
        launcher.say_failure(exit_code)


def is_consequence(of: int | None) -> None:
    """Tells horarun that this process fails because another rank has. Raises HoraError."""
    for launcher in _own_launchers():
        launcher.say_consequence(of)


def cannot_reach(rank: int) -> None:
    """Tells horarun that this process and that rank do not reach each other. Raises HoraError."""
    for launcher in _own_launchers():
        launcher.say_unreachable(rank)


def _own_launchers() -> list[horarun.Launcher]:
    with _lock:
        own = [one for identity, one in _remembered.items() if identity[0] == os.getpid()]
        return [one.launcher for one in own if one.launcher]


def cannot_join(problem: str, place: Bootstrap | None = None) -> None:
    """Tells the other ranks, as far as they can be reached, why this process does not join them.

    ``place`` is what ``detect`` returned, if it did. Blocks for a few seconds at most; raises
    nothing.
    """
    environ = os.environ
    text = f"a process on {socket.gethostname()} cannot join: {problem}"
    with contextlib.suppress(OSError, RuntimeError, ImportError):
        if place is None and horarun.VARIABLE in environ:
            if any(one.has_met for one in _remembered.values()):
                return  # the others wait for horarun, which will name this process
            place = detect(environ, timeout=0)
        if place is None and _is_called(environ):
            place = called.from_caller(environ)
        if place is not None:
            text = f"rank {place.rank} on {socket.gethostname()} cannot join: {problem}"
            for one in list(_remembered.values()):
                if one.place is place and one.kept:
                    one.kept.leave_problem(text)
            tell_peers(place, place.rank, text)
        elif torchrun.is_torchrun(environ):
            torchrun.leave_problem(environ, text)
        else:
            _leave_note(environ, text)


def problem_of_another() -> str:
    """Why some rank does not join, as it has left it where all agreed; "" when none has.

    For those whose rank 0 has heard it and ended, before it could tell them. Raises nothing.
    """
    with _lock:
        for one in _remembered.values():
            with contextlib.suppress(OSError, RuntimeError):
                if one.kept and (problem := one.kept.problem()):
                    return problem
    return ""


def _identity(environ: Mapping[str, str]) -> tuple[object, ...]:
    """Differs where ``detect`` has to look anew. A forked child is not the rank its parent is."""
    names = (horarun.VARIABLE,) if horarun.VARIABLE in environ else _SOURCES
    return os.getpid(), *(environ.get(name) for name in names)


def _is_called(environ: Mapping[str, str]) -> bool:
    """Whether this is a function that somebody calls as a rank, and no torchrun that it starts."""
    return called.VARIABLE in environ and not torchrun.is_below_torchrun(environ)


def _detect(environ: Mapping[str, str], timeout: float) -> _Membership:
    if horarun.VARIABLE in environ:
        launcher = horarun.Launcher(environ, torchrun.PLACE)
        return _Membership(launcher.place, launcher, is_left=launcher.place.generation == 0)
    if _is_called(environ):
        return _Membership(called.from_caller(environ))
    if not torchrun.is_below_torchrun(environ):
        horarun.check_given(environ, torchrun.PLACE)
    place, kept = _among_peers(environ, timeout)
    return _Membership(place, kept=kept)


def _among_peers(environ: Mapping[str, str], timeout: float) -> tuple[Bootstrap, Kept | None]:
    """Returns what the ranks agree on among each other, and what has to stay alive with it."""
    if torchrun.is_torchrun(environ):
        return torchrun.from_torchrun(environ, timeout)
    try:
        launcher = _scheduler(environ)
        if launcher is None:
            return alone("none"), None
        position = _POSITIONS[launcher](environ)
        if position.size == 1:
            return alone(launcher), None
        job = _job_name(launcher, environ)
        local = LocalNotices.of_daemon()
        notices = NoticeFiles(job, environ, timeout, local.problem)
        if launcher == "slurm" and _JOB_ID not in environ:  # in a step, there is no other job
            local.check(f"job {job} in {environ.get(FOLDER, 'the home directory')}")
    except UsageError as error:
        _leave_note(environ, f"a process on {socket.gethostname()} cannot join: {error}")
        raise
    return _through_files(position, notices, local, environ)


def _scheduler(environ: Mapping[str, str]) -> str | None:
    """Which launcher without a pipe or store started this process."""
    if mpi.is_open_mpi(environ):
        return "openmpi"
    if mpi.is_mpich(environ):
        return "mpich"
    return "slurm" if slurm.is_step(environ) and not slurm.is_in_shell(environ) else None


def _through_files(
    position: Position, notices: NoticeFiles, local: LocalNotices, environ: Mapping[str, str]
) -> tuple[Bootstrap, Kept]:
    try:
        return meet(find_host(position, notices), notices, local, environ)
    except BaseException:
        # Rank 0's file says why; it must be there until the others have read it, at exit at last.
        if position.rank != 0:
            notices.clear()
            local.clear()
        raise


def _leave_note(environ: Mapping[str, str], text: str) -> None:
    """Wherever the others may look; where it cannot be left, they are not told."""
    LocalNotices.of_daemon().leave_problem(text)
    for told in (environ, slurm.by_second_names(environ), mpi.by_second_names(environ)):
        found = dict(told)
        if not is_job_id(found.get(_JOB_ID, "-")):  # the others go by what launchers say
            del found[_JOB_ID]
        with contextlib.suppress(OSError, RuntimeError):
            notices = NoticeFiles(_job_name(_likely_launcher(found), found), found, 0)
            if not notices.problem():
                notices.leave_problem(text)
            notices.clear()


def _likely_launcher(environ: Mapping[str, str]) -> str:
    """As ``_scheduler``, whatever is missing or garbage. Raises UsageError for none."""
    if mpi.is_open_mpi(environ):
        return "openmpi"
    if mpi.is_mpich(environ):
        return "mpich"
    if slurm.is_perhaps_step(environ):
        return "slurm"
    raise UsageError("neither mpirun nor srun has started this process")


def _job_name(launcher: str, environ: Mapping[str, str]) -> str:
    given = environ.get(_JOB_ID)
    if given is not None:
        if not is_job_id(given):
            raise UsageError(f"{_JOB_ID}={given!r} is not 1 to 64 letters, digits, - and _")
        return f"{launcher}-{given}"
    if launcher == "openmpi":
        return mpi.open_mpi_job(environ)
    if launcher == "mpich":
        return mpi.mpich_job(environ)
    return slurm.slurm_job(environ)
