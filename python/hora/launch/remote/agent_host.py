"""What the launcher knows of one host: its agent, how far that has come, and its ranks."""

from __future__ import annotations

import signal
import time
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from hora.launch.options.hosts import Host
from hora.launch.ranks.exit_report import ExitReport
from hora.launch.remote.agent_link import AgentLink


class Stage(IntEnum):
    """How far a host has come."""

    CONNECTING = 0
    GREETED = 1
    CHECKING = 2
    CHECKED = 3
    RUNNING = 4
    ENDED = 5  # its agent has nothing more to do


@dataclass
class RemoteRank:
    """A ``Rank`` that an agent started."""

    rank: int
    pid: int
    host: str
    exit_code: int | None = None
    sent: signal.Signals | None = None
    oom_kills: int | None = 0
    is_lost: bool = False
    is_member: bool = True
    exit_report: ExitReport = field(default_factory=ExitReport)

    @property
    def where(self) -> str:
        """For people."""
        return f"pid {self.pid} on {self.host}"


class AgentHost:
    """One host's state; who changes it is ``HostsCrew``."""

    def __init__(self, host: Host, index: int, ranks: range, *, is_late: bool = False) -> None:
        self.host = host
        self.index = index
        self.expected = ranks
        self.is_late = is_late  # the job has begun without it
        self.is_released = False  # its ranks are to end when the others can do without
        self.stage = Stage.CONNECTING
        self.link: AgentLink | None = None
        self.ranks: dict[int, RemoteRank] = {}
        self.problems: list[str] = []
        self.has_failed = False  # to start its ranks
        self.failures = 0  # of its ranks, by themselves
        self.is_set_aside = False  # for good
        self.keeps_state = False  # what one of them had committed
        self.left = ""  # what its agent could not end
        self.identity = ""  # the same for two names of one host
        self.address = ""  # where ssh reached it, later the one that the job uses there
        self.port = 0  # reserved there for MASTER_PORT
        self.servers: list[str] = []  # addresses reserved there for those of parameters
        self._deadline: float | None = None

    @property
    def name(self) -> str:
        """As the user wrote it."""
        return self.host.name

    @property
    def is_running(self) -> bool:
        """Whether its agent, or the way to it, is there."""
        return self.link is not None and self.link.is_running

    @property
    def is_used(self) -> bool:
        """Whether its ranks belong to the job, now or soon."""
        return self.is_running and not self.problems and not self.is_released

    @property
    def is_settled(self) -> bool:
        """Whether its checks have come to an end, good or bad."""
        return self.stage >= Stage.CHECKED or bool(self.problems)

    @property
    def open_ranks(self) -> list[RemoteRank]:
        """Those whose end is not known."""
        return [rank for rank in self.ranks.values() if rank.exit_code is None]

    @property
    def has_ended_in_order(self) -> bool:
        """Whether its agent has said what became of all its ranks."""
        is_complete = len(self.ranks) == len(self.expected) and not self.open_ranks
        return self.stage is Stage.ENDED and (is_complete or self.has_failed)

    def send(self, kind: str, **fields: Any) -> None:
        """Says something to the agent if it is there."""
        if self.link and self.link.is_running:
            self.link.send(kind, **fields)

    def fail(self, problem: str) -> None:
        """Notes why this host cannot be used; its agent is ended."""
        self.problems.append(f"{self.name}: {problem}")
        if self.link:
            self.link.kill()

    def set_aside(self, why: str) -> None:
        """Ends its ranks: the job is to go on without this host."""
        if self.link and not self.is_set_aside:
            self.is_set_aside = True
            self.link.fail(why)

    def wait(self, limit_s: float | None) -> None:
        """Sets or clears the time by which it must have come further."""
        self._deadline = None if limit_s is None else time.monotonic() + limit_s

    def seconds_left(self) -> float | None:
        """Until that time."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def mark_sent(self, signum: signal.Signals) -> None:
        """Remembers that its ranks' end is the launcher's doing."""
        for rank in self.open_ranks:
            rank.sent = signum
