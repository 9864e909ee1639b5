"""Processes that have imported what ranks import, and take the place of one that fails.

A spare is started with the ranks' own command, so that nothing has to imitate Python: only its
``sitecustomize``, which Python imports before it turns to the command, is ours. That one imports
torch, and waits. A process that is no Python, or that a wrapper has started, gets no spare, and
whoever takes its place starts anew.
"""

from __future__ import annotations

import json
import os
import signal
import socket
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from hora.config.env_vars import get_value
from hora.launch.ranks.environment import rank_environment
from hora.launch.ranks.rank_process import RankProcess, open_process
from hora.membership.launcher_protocol import Assignment, RendezvousEndpoint, PreloadModules, send_message
from hora.membership.launchers.horarun import VARIABLE as CHANNEL
from hora.membership.topology import RankTopology

_WAITING = Path(__file__).parent / "spare_site"
_PRELOAD = "HORA_PRELOAD"


class Spares:
    """Owns those of one host that still wait. Main thread only; nothing blocks."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str]) -> None:
        self._command = command
        self._env = env
        self._count = int(get_value("HORA_SPARES", env))
        self._waiting: list[Spare] = []

    def prepare(self, rank: RankProcess, said: PreloadModules) -> None:
        """Starts those that are missing. A rank has ``said`` what it is, now that it trains."""
        if said.pid != rank.pid or _words_of(rank.pid) != list(self._command):
            return
        named = [said.modules, self._env.get(_PRELOAD, "")]
        modules = ",".join(filter(None, named))
        while modules and len(self._waiting) < self._count:
            try:
                self._waiting.append(Spare(self._command, self._env, modules))
            except OSError:  # no memory, say: who is started later says so
                return

    def start_rank(
        self,
        place: RankTopology,
        env: Mapping[str, str],
        point: RendezvousEndpoint,
        *,
        reads_input: bool,
        memory: Sequence[int],
    ) -> RankProcess:
        """Starts one as ``RankProcess.start`` does, if possible from a spare. Raises OSError."""
        while self._waiting and memory:
            spare = self._waiting.pop(0)
            try:
                return spare.become(place, env, point, reads_input=reads_input, memory=memory)
            except OSError:  # it has ended
                spare.end()
        return RankProcess.start(
            place, self._command, env, point, reads_input=reads_input, memory=memory
        )

    def reaped(self, pids: Iterable[int]) -> None:
        """Forgets those that have ended."""
        self._waiting = [spare for spare in self._waiting if spare.pid not in pids]

    def dismiss(self) -> None:
        """Ends them all: no rank is left that they could follow."""
        for spare in self._waiting:
            spare.end()
        self._count = 0
        self._waiting = []


class Spare:
    """A process that waits at the end of its channel. Main thread only; nothing blocks."""

    def __init__(self, command: Sequence[str], env: Mapping[str, str], modules: str) -> None:
        """Starts it. Raises OSError."""
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._channel.setblocking(False)
        self._fd = theirs.fileno()
        path = os.pathsep.join([str(_WAITING), *filter(None, [env.get("PYTHONPATH")])])
        self._env = {**env, "PYTHONPATH": path, _PRELOAD: modules, CHANNEL: str(self._fd)}
        with theirs:
            self._process = open_process(command, self._env, [self._fd], reads_input=False)
        self.pid = self._process.pid

    def become(
        self,
        place: RankTopology,
        env: Mapping[str, str],
        point: RendezvousEndpoint,
        *,
        reads_input: bool,
        memory: Sequence[int],
    ) -> RankProcess:
        """Makes it the rank of this place, with ``env`` as its environment.

        Raises OSError if it has ended.
        """
        env = rank_environment(env, place, self._fd, memory)
        names = [name for name in {**self._env, **env} if self._env.get(name) != env.get(name)]
        changes = json.dumps({name: env.get(name) for name in names}).encode()
        socket.send_fds(self._channel, [changes], [*memory, *[0] * reads_input])
        send_message(self._channel, Assignment(point.bootstrap_for(place)))
        return RankProcess(place, self._process, self._channel, is_member=False)

    def end(self) -> None:
        """Ends it and what it may have started."""
        self._channel.close()
        os.killpg(self.pid, signal.SIGKILL)


def _words_of(pid: int) -> list[str]:
    """The command that a process runs."""
    try:
        return os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")[:-1]
    except OSError:
        return []
