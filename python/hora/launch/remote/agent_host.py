"""The launcher's record of one host: its agent, its startup stage and its ranks."""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Any

from hora._internal.running_clock import RunningClock
from hora.launch.options.hosts import Host
from hora.launch.ranks.worker_group import Rank
from hora.launch.remote.agent_link import AgentLink
from hora.launch.remote.agent_protocol import HeartbeatTimeouts

_SILENCE_WARNING_S = 5.0


class Stage(IntEnum):
    """The stages that a host passes through, in order."""

    CONNECTING = 0
    CONNECTED = 1
    CHECKING = 2
    CHECKED = 3
    RUNNING = 4
    DONE = 5


class AgentHost:
    """The state of one host. ``MultiHostGroup`` and ``Preflight`` update it."""

    def __init__(
        self, host: Host, index: int, slots: Iterable[int], *, is_late: bool = False
    ) -> None:
        self.host = host
        self.index = index
        self.slots = list(slots)  # in the order of LOCAL_RANK; discovery may append more
        self.size = len(self.slots)  # the job uses this many slots, and has released the others
        self.max_size: int | None = None  # set once the agent has refused a slot
        self.is_late = is_late  # it was discovered after the job started
        self.is_cancelled = False  # a scheduler is terminating its agent
        self.stage = Stage.CONNECTING
        self.link: AgentLink | None = None
        self.ranks: dict[int, Rank] = {}  # by slot
        self.errors: list[str] = []  # the errors that make the host unusable
        self.start_failed = False  # the agent could not start a rank
        self.has_checkpoint = False
        self.is_stopping = False  # it is terminating the ranks of a failed attempt
        self.is_dismissed = False  # it was told that no rank will be restarted
        self.survivors = ""  # the processes that the agent could not kill
        self.identity = ""  # equal for two names of the same host
        self.address = ""  # the address that ssh reached
        # The next four are offers; see hora.membership.offers.
        self.master = ""  # reserved for MASTER_PORT
        self.servers: list[str] = []  # reserved for parameter servers
        self.probe_address = ""  # where the agent answers connectivity probes
        self.store_address = ""  # reserved in case the store moves to this host
        self.has_joined = False  # one of its ranks has completed a rendezvous
        self._is_silent = False
        self._clock = RunningClock()
        self._deadline: float | None = None

    @property
    def name(self) -> str:
        """The host name as the user wrote it."""
        return self.host.name

    @property
    def is_running(self) -> bool:
        """Whether the local process (ssh, srun or the agent itself) is running."""
        return self.link is not None and self.link.is_running

    @property
    def is_released(self) -> bool:
        """Whether discovery no longer lists the host."""
        return self.size == 0

    @property
    def can_grow(self) -> bool:
        """Whether the agent accepts more ranks: its first have started, and none is exiting."""
        has_started = self.stage is Stage.RUNNING and len(self.ranks) == len(self.slots)
        is_shrinking = any(rank.is_released for rank in self.unfinished_ranks)
        return has_started and not (is_shrinking or self.is_dismissed or self.is_cancelled)

    @property
    def is_used(self) -> bool:
        """Whether the host's ranks belong to the job or are about to."""
        return self.is_running and not self.errors and not self.is_released

    @property
    def is_checked(self) -> bool:
        """Whether the host has passed or failed its checks."""
        return self.stage >= Stage.CHECKED or bool(self.errors)

    @property
    def unfinished_ranks(self) -> list[Rank]:
        """The ranks whose exit status is unknown."""
        return [rank for rank in self.ranks.values() if rank.exit_code is None]

    @property
    def have_ranks_exited(self) -> bool:
        """Whether every slot has had a process, and its exit status is known."""
        return len(self.ranks) == len(self.slots) and not self.unfinished_ranks

    @property
    def has_finished(self) -> bool:
        """Whether the agent shut down cleanly and accounted for all its ranks."""
        return self.stage is Stage.DONE and (self.have_ranks_exited or self.start_failed)

    @property
    def is_ready_for_attempt(self) -> bool:
        """Whether the agent has passed its checks and runs no rank of an earlier attempt."""
        is_checked = Stage.CHECKED <= self.stage <= Stage.RUNNING
        return self.is_used and is_checked and not self.is_stopping

    def add_rank(self, slot: int, pid: int, *, is_member: bool) -> Rank:
        """Records a process on this host, replacing the previous one in ``slot``."""
        self.ranks[slot] = Rank(slot, f"pid {pid} on {self.name}", is_member)
        return self.ranks[slot]

    def describe_loss(self) -> str:
        """Returns the message for an agent that exited while it had ranks."""
        assert self.link
        event = "was cancelled" if self.is_cancelled else "is lost"
        return (
            f"{self.name} {event} with ranks {', '.join(map(str, self.slots))}: {self.link.error}"
        )

    def send(self, kind: str, **fields: Any) -> None:
        """Sends a message to the agent if it is running."""
        if self.link and self.link.is_running:
            self.link.send(kind, **fields)

    def dismiss(self) -> None:
        """Tells the agent, once, that it will start no more ranks."""
        if not self.is_dismissed:
            self.is_dismissed = True
            self.send("shut_down")

    def fail(self, error: str) -> None:
        """Records why the host cannot be used and kills its agent."""
        self.errors.append(f"{self.name}: {error}")
        if self.link:
            self.link.kill()

    def check_silence(
        self, timeouts: HeartbeatTimeouts, is_awaited: bool, warn: Callable[[str], None]
    ) -> None:
        """Sends a heartbeat if one is due, and warns about or disconnects a silent agent."""
        assert self.link
        if self.stage < Stage.RUNNING:  # each stage has its own timeout
            self.link.reset_silence()
        timeout_s = timeouts.agent_s if self.has_joined else timeouts.starting_agent_s
        timeout_s = timeouts.awaited_agent_s if is_awaited else timeout_s
        self.link.tick(timeout_s)
        was_silent, self._is_silent = self._is_silent, self.link.silence_s >= _SILENCE_WARNING_S
        if self._is_silent and not was_silent:
            limit = f"for up to {timeout_s:g} s (--heartbeat)"
            warn(
                f"the agent on {self.name} has been silent for {_SILENCE_WARNING_S:g} s; waiting "
                + (limit if math.isfinite(timeout_s) else "until its connection closes")
            )
        elif was_silent and not self._is_silent and not self.link.error:
            warn(f"the agent on {self.name} responds again")

    def set_timeout(self, timeout_s: float | None) -> None:
        """Sets the time limit for reaching the next stage. None clears it."""
        self._deadline = None if timeout_s is None else self._clock.now() + timeout_s

    def seconds_left(self) -> float | None:
        """Returns the time until the next check of the limit: 0 once it has expired."""
        if self._deadline is None:
            return None
        return self._clock.limit(self._deadline - self._clock.now())

    def mark_signaled(self, signum: signal.Signals) -> None:
        """Records that the launcher terminates the remaining ranks with ``signum``."""
        for rank in self.unfinished_ranks:
            rank.sent_signal = signum
