"""Spares: idle processes that have already imported torch and can replace a failed rank.

A spare runs the ranks' own command, so nothing has to imitate Python's startup. hora only adds
a ``sitecustomize`` module, which Python imports before it runs the command. That module imports
torch and waits for an assignment. A rank that is not Python, or that a wrapper started, gets no
spare and is replaced by a new process.

An elastic job's spare can replace any rank of its host. If a job restarts all ranks, each rank has
its own spare, which has that rank's variables from the start and can thus import any library.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from hora._internal.kernel_files import read_kernel_file
from hora.config.env_vars import get_value
from hora.launch.ranks.checkpoint_memory import all_fds
from hora.launch.ranks.environment import rank_environment
from hora.launch.ranks.rank_process import RankProcess, RankSetup, spawn
from hora.membership import launcher_protocol as protocol
from hora.membership.launchers.horarun import VARIABLE as CHANNEL

_SITE_DIRECTORY = Path(__file__).parent / "spare_site"
_PRELOAD = "HORA_PRELOAD"


class SparePool:
    """Owns the idle spares of one host. Main thread only; no method blocks."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str]) -> None:
        self._command = command
        self._env = env
        self._count = int(get_value("HORA_SPARES", env))
        self._idle: list[Spare] = []

    @property
    def pids(self) -> set[int]:
        """The process ids of the idle spares."""
        return {spare.pid for spare in self._idle}

    def fill(
        self,
        rank: RankProcess,
        message: protocol.PreloadModules,
        own_env: Mapping[str, str] | None = None,
    ) -> None:
        """Starts the missing spares, unless ``rank`` runs its script through a wrapper.

        With ``own_env``, starts one spare with that environment, for the slot of ``rank`` only.
        """
        argv = read_kernel_file(f"/proc/{rank.pid}/cmdline").split("\0")[:-1]
        if message.pid != rank.pid or argv != list(self._command):
            return
        modules = ",".join(filter(None, [message.modules, self._env.get(_PRELOAD, "")]))
        slot = None if own_env is None else rank.slot
        if slot is not None and (earlier := self._take(slot)):
            if set(modules.split(",")) <= set(earlier.modules.split(",")):
                self._idle.append(earlier)
                return
            earlier.kill()
        while modules and len(self._idle) < self._count:
            try:
                self._idle.append(Spare(self._command, own_env or self._env, modules, slot))
            except OSError:  # out of memory, for example; a later restart reports the error
                return
            if slot is not None:
                return

    def _take(self, slot: int) -> Spare | None:
        """Removes and returns the oldest spare that can replace the process in ``slot``."""
        spare = next((spare for spare in self._idle if spare.slot in (None, slot)), None)
        if spare:
            self._idle.remove(spare)
        return spare

    def start_rank(self, setup: RankSetup, cpus: set[int] | None) -> RankProcess:
        """Starts a rank like ``RankProcess.start``, from a spare if possible. Raises OSError.

        The rank is bound to ``cpus``, unless that is None.
        """
        while setup.memory_fds and (spare := self._take(setup.topology.rank)):
            try:
                if cpus:
                    bind_process(spare.pid, cpus)
                return spare.assign(setup)
            except OSError:  # the spare has exited
                spare.kill()
        with children_bound_to(cpus):
            return RankProcess.start(self._command, setup)

    def on_reaped(self, pids: Iterable[int]) -> None:
        """Removes the spares that have exited."""
        self._idle = [spare for spare in self._idle if spare.pid not in pids]

    def close(self) -> None:
        """Kills all spares and starts no more."""
        for spare in self._idle:
            spare.kill()
        self._count = 0
        self._idle = []


class Spare:
    """A process that waits for an assignment on its channel. The constructor raises OSError."""

    def __init__(
        self, command: Sequence[str], env: Mapping[str, str], modules: str, slot: int | None
    ) -> None:
        self.modules = modules
        self.slot = slot  # None: it can replace any rank
        self._channel, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        self._fd = child_end.fileno()
        path = os.pathsep.join([str(_SITE_DIRECTORY), *filter(None, [env.get("PYTHONPATH")])])
        self._env = {**env, "PYTHONPATH": path, _PRELOAD: modules, CHANNEL: str(self._fd)}
        with child_end:
            self._process = spawn(command, self._env, [self._fd], inherit_stdin=False)
        self.pid = self._process.pid

    def assign(self, setup: RankSetup) -> RankProcess:
        """Turns the spare into a rank. Raises OSError if it has exited."""
        topology, env, endpoint, memory_fds, inherit_stdin = setup
        env = rank_environment(env, topology, self._fd, memory_fds)
        names = [name for name in {**self._env, **env} if self._env.get(name) != env.get(name)]
        changes = {name: env.get(name) for name in names}
        counts = {variable: len(descriptors) for variable, descriptors in memory_fds.items()}
        packet = json.dumps([changes, counts]).encode()
        fds = list(all_fds(memory_fds))
        if inherit_stdin:
            fds.append(0)
        socket.send_fds(self._channel, [packet], fds)
        protocol.send_message(self._channel, protocol.Assignment(endpoint.bootstrap_for(topology)))
        return RankProcess(setup, self._process, self._channel)

    def kill(self) -> None:
        """Kills the spare and its process group."""
        self._channel.close()
        os.killpg(self.pid, signal.SIGKILL)


@contextlib.contextmanager
def children_bound_to(cpus: set[int] | None) -> Iterator[None]:
    """Binds the processes that this thread starts meanwhile, unless ``cpus`` is None.

    A child inherits the mask, so it is bound before it allocates memory. Raises OSError.
    """
    if cpus is None:
        yield
        return
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cpus)
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def bind_process(pid: int, cpus: set[int]) -> None:
    """Binds all threads of a running process. Raises OSError."""
    os.sched_setaffinity(pid, cpus)  # first, so that the threads that it starts meanwhile inherit
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(ProcessLookupError):  # the thread has exited
            os.sched_setaffinity(int(thread), cpus)
