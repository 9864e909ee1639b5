"""Who is in the group, and when the ranks form the next one: decisions, without sockets.

A *generation* is the group from when its ranks meet until one of them leaves it. Processes keep the
number with which they were started; their rank is a value of each generation. In an elastic job the
group outlives ranks that fail, and a process that was started later waits at the door until the
others form the next group.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from hora.launch.ranks.exit_status import describe_failure, signal_name
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.launcher_protocol import ENDED_EARLY
from hora.membership.topology import RankTopology, HostLayout


@dataclass(frozen=True)
class Generation:
    """``hosts``: on each host the processes that are members, in the order of their ranks."""

    number: int
    hosts: tuple[tuple[int, ...], ...]

    @property
    def size(self) -> int:
        """The number of ranks."""
        return sum(map(len, self.hosts))

    def places(self, host: int) -> dict[int, RankTopology]:
        """Where each process of the host is in the group. Hosts without a member do not count."""
        placement = HostLayout(tuple(len(members) for members in self.hosts if members))
        first = sum(map(len, self.hosts[:host]))
        return {
            process: placement.place(first + index)
            for index, process in enumerate(self.hosts[host])
        }


class Messenger(Protocol):
    """Who can speak to the processes."""

    @property
    def ranks(self) -> Sequence[Rank]:
        """All that were started; ``rank`` is the process's number."""

    def answer(self, process: int, words: protocol.Message) -> None:
        """Says something to one of them that asked, or has to know."""

    def begin(self, generation: Generation) -> None:
        """Tells all members where they meet."""

    def give_up_on(self, process: int, why: str) -> None:
        """Ends a process that does not come."""


def soonest(*waits: float | None) -> float | None:
    """The shortest of them; None stands for one without an end."""
    return min((wait for wait in waits if wait is not None), default=None)


def _fate_of(rank: Rank) -> str:
    if rank.exit_code is None:
        return "was lost"
    return f"was ended by {signal_name(-rank.exit_code)}" if rank.exit_code < 0 else "has failed"


class Generations:
    """Counts who has asked for the next group. Main thread only; nothing blocks.

    ``min_size``: with how few ranks an elastic job goes on; None for one that a failure ends. There,
    who has not asked ``timeout_s`` after the first one is ended, and replaced like any other. All
    who come later are let in together, or after so long.
    """

    def __init__(
        self,
        placement: HostLayout,
        messenger: Messenger,
        min_size: int | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        hosts = tuple(tuple(placement.ranks_of(host)) for host in range(len(placement.sizes)))
        self._now = Generation(1, hosts)
        self._host_of = {process: host for host, own in enumerate(hosts) for process in own}
        self._running = set(self._host_of)  # of the group
        self._waiting: set[int] = set()  # of these, for the next one
        self._trying_again: set[int] = set()  # of these, to meet the others in this one
        self._at_the_door: set[int] = set()  # not of the group yet
        self._released: set[int] = set()  # whose host is to be given back
        self._is_over = False
        self._failure = ""
        self._messenger = messenger
        self._least = min_size
        self._timeout_s = timeout_s
        self._waiting_since: float | None = None
        self._door_since: float | None = None  # who is there has yet to be let in

    @property
    def members(self) -> int:
        """How many of the group still run."""
        return len(self._running)

    def hear(self, process: int, said: protocol.Message) -> None:
        """What a process says: see ``hora.membership.launchers.horarun``."""
        if isinstance(said, protocol.CancelJoin):
            if process in self._waiting | self._at_the_door:
                self._waiting.discard(process)
                self._at_the_door.discard(process)
                self._messenger.answer(process, self._why_not(process))
            return
        if not isinstance(said, protocol.JoinRequest):
            return
        knows = said.generation
        if process not in self._running:
            if not self._at_the_door:
                self._door_since = time.monotonic()
            self._at_the_door.add(process)
            self.go_on()
            return
        if knows == self._now.number and said.joined and not self._is_over:
            self._is_over = True
            self._call_away(self._trying_again & self._running, process, "has left")
        if self._is_over:  # also for one whose start failed: the others will not come there again
            if self._least is not None and not self._waiting:
                self._waiting_since = time.monotonic()
            self._waiting.add(process)
            self.go_on()
        elif knows == self._now.number:
            if self._least is not None:
                self._trying_again.add(process)
            self._messenger.answer(process, protocol.RetryRendezvous())

    def ended(self, ranks: Iterable[Rank]) -> None:
        """These will never ask; ``go_on`` follows.

        After one that failed only an elastic job forms another group.
        """
        for rank in ranks:
            if self._least is not None:
                if rank.rank in self._running and rank.exit_code != 0 and not self._is_over:
                    self._call_away(self._running, rank.rank, f"({rank.where}) {_fate_of(rank)}")
                self._is_over |= rank.rank in self._running
            elif rank.exit_code and not self._failure:
                self._failure = describe_failure(rank, 0)
            for processes in (self._running, self._waiting, self._at_the_door):
                processes.discard(rank.rank)

    def _call_away(self, members: set[int], gone: int, how: str) -> None:
        """Tells them that one has left the group: who still connects would not notice it."""
        number = self.number(gone) or 0
        words = protocol.PeerExited(number, f"rank {number} {how} {ENDED_EARLY}")
        for member in sorted(members - {gone}):
            self._messenger.answer(member, words)

    def add_host(self, processes: Iterable[int]) -> None:
        """There is one more, with these; they come to the door when they are ready."""
        self._host_of |= dict.fromkeys(processes, len(self._now.hosts))
        self._now = Generation(self._now.number, (*self._now.hosts, ()))

    def comes(self, process: int, host: int) -> None:
        """Somebody will come to the door, from this host: perhaps another one than before."""
        if host == len(self._now.hosts):
            self.add_host([process])
        self._host_of[process] = host

    def release(self, processes: Iterable[int]) -> None:
        """These are to go when the others form their next group."""
        self._released |= set(processes)
        self._call_to_part()

    def wait_for(self, processes: Iterable[int]) -> bool:
        """Whether members of an elastic job wait for one of these."""
        late = self._running - self._waiting
        return self._least is not None and bool(self._waiting) and not late.isdisjoint(processes)

    def number(self, process: int) -> int | None:
        """Of this process in the group of today; None: it is not of it."""
        processes = [one for members in self._now.hosts for one in members]
        return processes.index(process) if process in processes else None

    def member(self, number: int | None) -> Rank | None:
        """Who has this number today; None where it is nobody of the messenger's."""
        processes = [process for members in self._now.hosts for process in members]
        if number is None or number not in range(len(processes)):
            return None
        ranks = self._messenger.ranks
        return next((rank for rank in ranks if rank.rank == processes[number]), None)

    def seconds_left(self) -> float | None:
        """Until ``go_on`` waits no longer for somebody; None: for nobody."""
        return soonest(self._patience_left(), self._left_of(self._door_since))

    def _patience_left(self) -> float | None:
        """With members that keep the others waiting; None: nobody does."""
        return None if self._waiting == self._running else self._left_of(self._waiting_since)

    def _left_of(self, since: float | None) -> float | None:
        return None if since is None else max(0.0, since + self._timeout_s - time.monotonic())

    def _coming(self) -> set[int]:
        """Who runs and is not of the group."""
        running = [one for one in self._messenger.ranks if one.exit_code is None]
        return {one.rank for one in running if not one.is_lost} - self._running

    def _open_door(self) -> None:
        """Lets those in who have come later, once nobody else is about to come."""
        if not self._at_the_door:
            self._door_since = None
        if self._door_since is None:
            return
        if self._at_the_door >= self._coming() or self._left_of(self._door_since) == 0:
            self._door_since = None
            self._call_members()

    def _call_members(self) -> None:
        """Asks them to form another group, when their work allows it."""
        for member in sorted(self._running - self._waiting):
            self._messenger.answer(member, protocol.MembershipChanged())

    def _call_to_part(self) -> None:
        """Has the members let those go that were released, if the others are enough."""
        staying = (self._running | self._at_the_door) - self._released
        if self._released & self._running and len(staying) >= max(1, self._least or 0):
            self._call_members()

    def _let_go(self) -> None:
        """Sends away who was released, unless the others need it or what it knows."""
        gone = self._released & (self._waiting | self._at_the_door)
        left = (self._waiting | self._at_the_door) - gone
        if not gone or not (left & self._waiting) or len(left) < (self._least or 0):
            return
        for process in sorted(gone):
            self._messenger.answer(process, protocol.Released())
        for processes in (self._running, self._waiting, self._at_the_door):
            processes.difference_update(gone)

    def _why_not(self, asking: int) -> protocol.Message:
        """Who keeps the others waiting, or how many are too few."""
        processes = self._running - self._waiting - {asking}
        found = [rank for rank in self._messenger.ranks if rank.rank in processes]
        if not found and self._least:
            here = len(self._waiting | self._at_the_door | {asking})
            return protocol.TooFewRanks(here, self._least)
        return protocol.RanksMissing(
            ", ".join(f"rank {rank.rank} ({rank.where})" for rank in found)
        )

    def go_on(self) -> None:
        """Begins the next group if nobody is missing any more; called after others have ended."""
        if self._failure:
            for process in self._waiting | self._at_the_door:
                self._messenger.answer(process, protocol.JobFailed(self._failure))
            self._waiting, self._at_the_door = set(), set()
        self._open_door()
        if self._patience_left() == 0:
            for process in sorted(self._running - self._waiting):
                why = f"it did not form another group with the others within {self._timeout_s:g} s"
                self._messenger.give_up_on(process, why)
            self._waiting_since = None
        if self._running:
            is_anybody_missing = self._waiting != self._running
        else:  # whoever takes the places of those that failed goes on from what they have left
            is_anybody_missing = not self._at_the_door or self._at_the_door != self._coming()
        if is_anybody_missing:
            return
        self._let_go()
        if len(self._waiting | self._at_the_door) < (self._least or 0):
            return
        # Who comes new comes last, so that rank 0 of a host has been there before.
        members = [
            process for own in self._now.hosts for process in own if process in self._running
        ]
        members += sorted(self._at_the_door)
        hosts = tuple(
            tuple(process for process in members if self._host_of[process] == host)
            for host in range(len(self._now.hosts))
        )
        self._now = Generation(self._now.number + 1, hosts)
        self._running, self._trying_again = set(members), set()
        self._waiting, self._at_the_door = set(), set()
        self._waiting_since = self._door_since = None
        self._is_over = False
        self._messenger.begin(self._now)
        self._call_to_part()  # the others have learnt what those know who are to go
