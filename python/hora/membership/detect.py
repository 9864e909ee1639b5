"""Detects the launcher that started this process, and tracks its membership in the job.

csrc/hora/membership/bootstrap/launchers/detect.h gives the order of the detection.

A bootstrap is valid for one *generation*: a group from its rendezvous until a rank leaves it. Under
horarun, the ranks then ask for the next generation, which may have a different size. Under other
launchers, the same ranks reuse the endpoint until their variables change.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from hora.errors import ErrorReason, HoraError, PeerFailedError
from hora.membership import launcher_protocol as protocol
from hora.membership import native
from hora.membership.launchers import horarun
from hora.membership.launchers.horarun import ELASTIC_TIMEOUT
from hora.membership.launchers.launcher import Launcher
from hora.membership.restarts import is_restartable
from hora.membership.topology import Bootstrap

__all__ = [
    "ELASTIC_TIMEOUT", "MEMORY", "STAGE_LOG", "Bootstrap", "Session", "detect", "is_elastic",
    "session",
]  # fmt: skip

MEMORY = "HORA_MEMORY_FD"
STAGE_LOG = "HORA_STAGE_LOG_FD"
# A spare imports these modules, which take seconds to import and do not depend on the rank.
_SLOW_MODULES = ("torch", "torch._dynamo", "hora.torch")
# Variables with these prefixes are read once, when torch is imported.
_IMPORT_TIME_PREFIXES = ("OMP_", "GOMP_", "MKL_", "OPENBLAS_", "PYTORCH_", "TORCH_")
# The same for the libraries on top of torch, whose import may also initialize CUDA.
_LIBRARY_PREFIXES = ("CUDA_", "HF_", "HUGGINGFACE_", "TRANSFORMERS_", "TORCH")
# Imports set these themselves, and PyTorch reads them later.
_IGNORED = ("PYTORCH_NVML_BASED_CUDA_CHECK=", "TORCHINDUCTOR_CACHE_DIR=")


class Session:
    """The membership of this process in its job, across ``init`` and ``shutdown``. Thread-safe."""

    def __init__(self) -> None:
        # Connected launchers, keyed by _job_key().
        self._launchers: dict[tuple[object, ...], Launcher] = {}
        self.job: tuple[object, ...] = ()  # The key of the last bootstrap.
        self._lock = threading.RLock()  # Reentrant: a signal handler may run during a wait.
        self.defers_spare = False  # a trainer calls report_preload_modules after its first step

    def bootstrap(self, environ: Mapping[str, str], timeout: float) -> Bootstrap:
        """Returns the bootstrap for the next ``init``. See ``detect``."""
        with self._lock:
            key = self.job = _job_key(environ)
            old = self._launchers.get(key)
            if old is None or old.is_stale:
                launcher = Launcher(environ)
                if launcher.channel:  # Keep the socket even if the wait fails.
                    launcher.current_assignment()
                else:
                    launcher.connect(timeout)
                # Close old launchers last: rank 0 may host the TCPStore of the previous rendezvous.
                for other_key, other in list(self._launchers.items()):
                    if other is old or (other.is_finished() and other_key[0] == key[0]):
                        self._launchers.pop(other_key).close()
                self._launchers[key] = launcher
            return self._launchers[key].connect(timeout)

    def horarun_assignment(self, environ: Mapping[str, str] = os.environ) -> Bootstrap | None:
        """Returns the latest bootstrap, or None if this is not a horarun rank. Never blocks."""
        if horarun.VARIABLE not in environ:
            return None
        with self._lock:
            key = _job_key(environ)
            launcher = self._launchers.get(key) or Launcher(environ)
            try:
                bootstrap = launcher.current_assignment()
            except HoraError:  # For example in a DataLoader worker.
                return None
            self._launchers[key] = launcher
            return bootstrap

    def forget_channel(self, descriptor: int) -> None:
        """Ends the use of a launcher's socket, so that the next job may get the same descriptor."""
        with self._lock:
            key = _job_key({horarun.VARIABLE: str(descriptor)})
            if launcher := self._launchers.pop(key, None):
                launcher.close()
            if self.job == key:
                self.job = ()

    def on_rendezvous_complete(self) -> None:
        """Records that all ranks have joined, and removes the rendezvous data."""
        with self._lock:
            for launcher in self._launchers.values():
                launcher.native.on_rendezvous_complete()

    def on_group_left(self) -> None:
        """Records that this process has left its group or failed to join it."""
        with self._lock:
            for launcher in self._launchers.values():
                launcher.native.on_group_left()

    def invalidate_rendezvous(self) -> None:
        """Records that a new process may replace a lost rank, as a restarted pod does."""
        with self._lock:
            for launcher in self._launchers.values():
                # The new process can get the endpoint only from a new rendezvous.
                found = launcher.bootstrap
                launcher.is_stale = found is not None and found.launcher == "torchrun"

    def report_init_failure(self, cause: str) -> None:
        """Reports why this process will not join. Blocks for a few seconds; never raises."""
        with self._lock, contextlib.suppress(OSError, RuntimeError):
            self.horarun_assignment()
            launcher = self._launchers.get(_job_key(os.environ))
            if launcher is None or launcher.is_stale:
                launcher = Launcher(os.environ)
            launcher.native.report_init_failure(cause)

    def checkpoint_memory_fds(self, *, across_restarts: bool = False) -> list[int]:
        """Returns new descriptors of the memory that horarun keeps after this process exits.

        The first descriptor is private to this rank; the host shares the rest. May return [].
        Under ``--max-restarts``, only a caller that passes ``across_restarts`` gets the memory.
        """
        if is_restartable() != across_restarts:
            return []
        return self._duplicate_fds(MEMORY)

    def stage_log_fd(self) -> int | None:
        """Returns a new descriptor of this rank's stage log, which horarun keeps, or None."""
        return next(iter(self._duplicate_fds(STAGE_LOG)), None) if is_elastic() else None

    def _duplicate_fds(self, variable: str) -> list[int]:
        with self._lock:
            is_forked = self._launchers and all(key[0] != os.getpid() for key in self._launchers)
        value = os.environ.get(variable)
        return [os.dup(int(fd)) for fd in value.split(",")] if value and not is_forked else []

    def may_replace_ranks(self) -> bool:
        """Returns whether a new process may join running ranks. The same on all ranks."""
        with self._lock:
            launcher = self._launchers.get(self.job)
        bootstrap = launcher.bootstrap if launcher else None
        return is_elastic() or (bootstrap is not None and bootstrap.launcher == "torchrun")

    def has_waiting_workers(self) -> bool:
        """Returns whether processes wait to join or leave the group. Never blocks."""
        # horarun may have exited, which also ends this process.
        with self._lock, contextlib.suppress(HoraError):
            return any(channel.has_membership_changed() for channel in self._horarun())
        return False

    def raise_if_peer_lost(self) -> None:
        """Raises PeerFailedError if a peer in an elastic job has exited during the rendezvous."""
        with self._lock:
            for channel in self._horarun() if is_elastic() else ():
                if peer := channel.exited_peer():
                    rank, description = peer
                    raise PeerFailedError(description, reason=ErrorReason.PEER_EXITED, ranks=[rank])

    def report_commit(self) -> None:
        """Reports a commit. horarun limits the restarts of processes that make no progress."""
        with self._lock, contextlib.suppress(HoraError):
            for channel in self._horarun() if is_elastic() else ():
                channel.count_commit()

    def follows_commits(self) -> bool:
        """Returns whether the job has commits that this process has not loaded yet."""
        return any(channel.follows_commits for channel in self._horarun())

    def on_state_synchronized(self) -> None:
        """Records that this process has loaded the job's last commit, if there is one."""
        for channel in self._horarun():
            channel.follows_commits = False

    def report_startup_complete(self) -> None:
        """Requests a spare for this process if horarun restarts all ranks after a failure."""
        if is_restartable() and not self.defers_spare:
            # Optimizers and DDP import torch._dynamo later, which takes as long as torch itself.
            self.report_preload_modules(["torch._dynamo"] if "torch" in sys.modules else [])

    def report_preload_modules(self, libraries: Sequence[str] = ()) -> None:
        """Notifies horarun that a spare can replace this process, with the modules to preload."""
        may_replace = is_elastic() or (is_restartable() and self.horarun_assignment())
        if may_replace and (modules := preloadable_modules(libraries)) is not None:
            with contextlib.suppress(HoraError):
                self.send_to_launcher(protocol.PreloadModules(modules, os.getpid()))

    def send_to_launcher(self, message: protocol.Message) -> None:
        """Sends ``message`` if this is a horarun rank. Raises HoraError if horarun has exited."""
        for channel in self._horarun():
            channel.send(protocol.encode(message))

    def _horarun(self) -> list[native.HorarunLauncher]:
        """Returns this process's connection to horarun, as a list that may be empty."""
        with self._lock:
            own = (each for key, each in self._launchers.items() if key[0] == os.getpid())
            return [launcher.channel for launcher in own if launcher.channel]


session = Session()


def detect(environ: Mapping[str, str] = os.environ, *, timeout: float) -> Bootstrap:
    """Returns this process's bootstrap, waiting at most ``timeout`` seconds for its peers.

    The session keeps ownership of ``Bootstrap.listen_fd``; a caller that needs it must ``dup`` it.
    Raises UsageError for an invalid variable, after reporting it to the peers that can be reached,
    and HoraError if the launcher or rank 0 does not answer in time.
    """
    return session.bootstrap(environ, timeout)


def is_elastic() -> bool:
    """Returns whether processes may join the job later. The result is the same on all ranks."""
    return horarun.VARIABLE in os.environ and ELASTIC_TIMEOUT in os.environ


def preloadable_modules(libraries: Sequence[str] = ()) -> str | None:
    """Returns the modules that a spare may import, comma-separated, or None if no spare can work.

    A spare relies on ``sitecustomize``. It also imports torch before the script runs, so variables
    that the script sets for torch would have no effect. For the same reason, the result may lack
    the ``libraries``.
    """
    if sys.flags.ignore_environment or sys.flags.no_site:
        return None
    initial = set(os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0"))
    current = {f"{name}={value}" for name, value in os.environ.items()}
    changed = [variable for variable in initial ^ current if not variable.startswith(_IGNORED)]
    if any(variable.startswith(_IMPORT_TIME_PREFIXES) for variable in changed):
        return None
    modules = [name for name in _SLOW_MODULES if name in sys.modules]
    if not any(variable.startswith(_LIBRARY_PREFIXES) for variable in changed):
        modules += libraries
    return ",".join(dict.fromkeys(modules))


def _job_key(environ: Mapping[str, str]) -> tuple[object, ...]:
    """Returns a key of the job's variables and the pid, so a forked child gets its own key."""
    if horarun.VARIABLE in environ:
        return os.getpid(), environ[horarun.VARIABLE]
    return os.getpid(), *(environ.get(name) for name in native.launcher_variables())
