"""One rank as an operating-system process: how it starts, where signals go, how it ended."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Mapping, Sequence
from functools import partial

from hora.launch.ranks.environment import rank_environment
from hora.launch.ranks.exit_report import ExitReport
from hora.launch.ranks.process_tree import die_with_parent
from hora.membership.launcher_protocol import Assignment, RendezvousEndpoint, send_message
from hora.membership.topology import RankTopology


def open_process(
    command: Sequence[str], env: Mapping[str, str], kept: Sequence[int], *, reads_input: bool
) -> subprocess.Popen[bytes]:
    """Starts a process as all ranks are, with these descriptors. Raises OSError.

    It leads a session of its own, writes into pipes, and ends with the launcher.
    """
    return subprocess.Popen(
        command,
        env=env,
        stdin=None if reads_input else subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        bufsize=0,
        pass_fds=kept,
        start_new_session=True,
        # Safe: the launcher has one thread.
        preexec_fn=partial(die_with_parent, os.getpid()),  # noqa: PLW1509
    )


class RankProcess:
    """A started rank, leader of its own session and process group.

    The launcher reaps all children in one place, so that nothing here waits; ``exit_code`` follows
    ``subprocess``: None while running, negative for a signal.
    """

    is_lost = False
    has_met = False  # the other ranks, once
    oom_kills: int | None = None  # the launcher counts them itself

    def __init__(
        self,
        place: RankTopology,
        process: subprocess.Popen[bytes],
        channel: socket.socket,
        *,
        is_member: bool,
    ) -> None:
        self.rank = place.rank  # as it started, or the one in whose place; its name for people
        self.place = place  # in the group of today
        self.is_member = is_member  # of a group; not yet, if it was started later
        self.channel = channel  # to the rank; whoever reads it closes it
        self.pid = process.pid
        self.exit_report = ExitReport()
        self.exit_code: int | None = None
        self.sent: signal.Signals | None = None  # the last signal the launcher sent to end it
        self._process = process

    @classmethod
    def start(
        cls,
        place: RankTopology,
        command: Sequence[str],
        job_env: Mapping[str, str],
        point: RendezvousEndpoint,
        *,
        reads_input: bool,
        memory: Sequence[int] = (),
    ) -> RankProcess:
        """Starts the rank, with what it has to know waiting in its channel. Raises OSError.

        ``reads_input``: it inherits stdin; else it reads nothing. ``memory``: descriptors of what
        is to outlive it.
        """
        channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            channel.setblocking(False)
            send_message(channel, Assignment(point.bootstrap_for(place)))
            env = rank_environment(job_env, place, theirs.fileno(), memory)
            fds = [theirs.fileno(), *memory]
            process = open_process(command, env, fds, reads_input=reads_input)
        except BaseException:
            channel.close()
            raise
        finally:
            theirs.close()
        return cls(place, process, channel, is_member=point.generation > 0)

    def take_pipes(self) -> tuple[int, int]:
        """Hands over the read ends of (stdout, stderr) to the caller, who closes them."""
        assert self._process.stdout and self._process.stderr
        pipes = os.dup(self._process.stdout.fileno()), os.dup(self._process.stderr.fileno())
        self._process.stdout.close()
        self._process.stderr.close()
        return pipes

    def ended(self, wait_status: int) -> None:
        """Notes what waitpid said."""
        self.exit_code = os.waitstatus_to_exitcode(wait_status)
        self._process.returncode = self.exit_code

    @property
    def is_running(self) -> bool:
        """Whether it has not been reaped yet, so that its process id is still its own."""
        return self.exit_code is None

    @property
    def is_missed(self) -> bool:
        """Whether others may wait for this one, which has ended: the launcher has not ended it."""
        return self.is_member and not self.sent and bool(self.exit_code or not self.has_met)

    @property
    def where(self) -> str:
        """For people."""
        return f"pid {self.pid}"

    def signal_group(self, signum: int) -> None:
        """Signals the rank and the children that stayed in its process group."""
        if self.is_running:
            try:
                os.killpg(self.pid, signum)
            except ProcessLookupError:
                pass  # it ended and waits to be reaped
