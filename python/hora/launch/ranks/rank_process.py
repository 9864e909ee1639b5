"""A rank as a child process of the launcher or of an agent."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from hora.launch.ranks.checkpoint_memory import MemoryFds, all_fds
from hora.launch.ranks.environment import rank_environment
from hora.launch.ranks.process_tree import die_with_parent
from hora.launch.ranks.worker_group import Rank
from hora.membership.launcher_protocol import Assignment, RendezvousEndpoint, send_message
from hora.membership.topology import RankTopology


class RankSetup(NamedTuple):
    """What a new process or a spare needs to become a rank."""

    topology: RankTopology
    env: Mapping[str, str]
    endpoint: RendezvousEndpoint
    memory_fds: MemoryFds  # of its checkpoint memory, which outlives the process
    inherit_stdin: bool


def spawn(
    command: Sequence[str], env: Mapping[str, str], pass_fds: Sequence[int], *, inherit_stdin: bool
) -> subprocess.Popen[bytes]:
    """Starts a rank or a spare. Raises OSError.

    The process leads its own session, writes to pipes, and is killed when its parent exits.
    """
    return subprocess.Popen(
        command,
        env=env,
        stdin=None if inherit_stdin else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        bufsize=0,
        pass_fds=pass_fds,
        start_new_session=True,
        preexec_fn=partial(die_with_parent, os.getpid()),  # noqa: PLW1509 - see die_with_parent
    )


class RankProcess(Rank):
    """A started child process. ``LocalRanks`` reaps it and closes its ``channel``."""

    def __init__(
        self, setup: RankSetup, process: subprocess.Popen[bytes], channel: socket.socket
    ) -> None:
        is_member = setup.endpoint.generation > 0
        super().__init__(setup.topology.rank, f"pid {process.pid}", is_member)
        self.channel = channel
        self.pid = process.pid
        self._process = process

    @classmethod
    def start(cls, command: Sequence[str], setup: RankSetup) -> RankProcess:
        """Starts the rank with its ``Assignment`` already in the channel. Raises OSError."""
        channel, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            channel.setblocking(False)
            send_message(channel, Assignment(setup.endpoint.bootstrap_for(setup.topology)))
            env = rank_environment(setup.env, setup.topology, child_end.fileno(), setup.memory_fds)
            fds = [child_end.fileno(), *all_fds(setup.memory_fds)]
            process = spawn(command, env, fds, inherit_stdin=setup.inherit_stdin)
        except BaseException:
            channel.close()
            raise
        finally:
            child_end.close()
        return cls(setup, process, channel)

    @property
    def full_location(self) -> str:
        """The process id and the name of this host."""
        return f"{self.location} on {os.uname().nodename}"

    def take_pipes(self) -> tuple[int, int]:
        """Returns the read ends of stdout and stderr. The caller must close them."""
        assert self._process.stdout and self._process.stderr
        pipes = os.dup(self._process.stdout.fileno()), os.dup(self._process.stderr.fileno())
        self._process.stdout.close()
        self._process.stderr.close()
        return pipes

    def record_exit(self, wait_status: int) -> None:
        """Records the status that waitpid returned."""
        self.exit_code = self._process.returncode = os.waitstatus_to_exitcode(wait_status)

    def signal_group(self, signum: int) -> None:
        """Signals the rank's process group. Skips a reaped rank, whose pid may have been reused."""
        if self.is_running:
            with suppress(ProcessLookupError):  # it has exited but is not reaped yet
                os.killpg(self.pid, signum)
