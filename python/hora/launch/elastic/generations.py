"""The state machine that decides when the next generation starts and which processes are in it.

A *generation* is one group of ranks, from its rendezvous until a member leaves. Processes are
identified by their *slot*, the rank with which they were started; each generation assigns its own
ranks. In an elastic job, the remaining members form a new generation after a failure, and a process
that starts later is a *pending join* until the members re-rendezvous. Once rank 0 has finished its
training and exited, no process that still trains gets another generation. After any other rank, the
job continues if enough processes remain.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from hora.launch.ranks.event_loop import min_timeout
from hora.launch.ranks.exit_status import describe_failure, signal_hint
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.topology import HostLayout, RankTopology

Hosts = tuple[tuple[int, ...], ...]  # the slots of each host


@dataclass(frozen=True)
class Generation:
    """One group of ranks. ``hosts`` lists the slots of each host's members, in rank order.

    ``order`` lists the indices of the hosts with members in rank order. Empty means ascending.
    """

    number: int
    hosts: Hosts
    order: tuple[int, ...] = field(default=(), compare=False)

    @property
    def host_order(self) -> list[int]:
        """The indices of the hosts with members, in rank order."""
        return list(self.order) or [host for host, slots in enumerate(self.hosts) if slots]

    @property
    def slots(self) -> list[int]:
        """The slots of all members, in rank order."""
        return [slot for host in self.host_order for slot in self.hosts[host]]

    @property
    def size(self) -> int:
        """The number of ranks."""
        return sum(map(len, self.hosts))

    def topologies(self, host: int) -> dict[int, RankTopology]:
        """Returns the topology of each slot on ``host``. Hosts without members are not counted."""
        layout = HostLayout(tuple(len(self.hosts[index]) for index in self.host_order))
        own = set(self.hosts[host])
        return {slot: layout.place(rank) for rank, slot in enumerate(self.slots) if slot in own}


class RankTransport(Protocol):
    """The interface that applies decisions to the ranks, on one host, several hosts or Ray."""

    @property
    def ranks(self) -> Sequence[Rank]:
        """The latest process of every started slot."""

    @property
    def has_checkpoint(self) -> bool:
        """Whether replacements can resume from a commit even if no member survives."""

    @property
    def is_waiting_for_hosts(self) -> bool:
        """Whether the job may continue on new hosts even if no member survives."""

    def send(self, slot: int, message: protocol.Message) -> None:
        """Sends a message to one process."""

    def start_generation(self, generation: Generation) -> None:
        """Opens a rendezvous endpoint and sends every member its ``Assignment``."""

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        """Reports an exited rank at the rendezvous endpoint of the current generation."""

    def evict(self, slot: int, reason: str) -> None:
        """Kills a process that keeps its peers waiting."""

    def restart(self, slot: int) -> None:
        """Starts a replacement for an exited process, possibly asynchronously."""


def peer_exited(rank: int, event: str) -> protocol.PeerExited:
    """Returns the notification that ``rank`` is gone. ``event`` is e.g. "left the group"."""
    return protocol.PeerExited(rank, f"rank {rank} {event} before the rendezvous completed")


class Generations:
    """Collects join requests and starts generations. Main thread only; no method blocks.

    ``min_size`` is the smallest size of an elastic job, or None if a failure ends the job. In an
    elastic job, a member is evicted if it has not asked to join ``timeout_s`` after the first
    member did. That timeout is suspended while rank 0 runs the code after a training function,
    which may save the model. Pending joins wait up to ``timeout_s`` for other starting processes.
    """

    def __init__(
        self,
        layout: HostLayout,
        transport: RankTransport,
        min_size: int | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        hosts = tuple(tuple(layout.ranks_of(host)) for host in range(len(layout.sizes)))
        self._current = Generation(1, hosts)
        self._host_of = {slot: host for host, slots in enumerate(hosts) for slot in slots}
        self.members = set(self._host_of)  # the running slots of the current generation
        self.has_ended = False  # a member has left the current generation
        self.finished: list[Rank] = []  # the members that have finished and exited
        self.stopped: set[int] = set()  # the members that were told to exit for that reason
        self.has_unfinished_call = False  # one of them was in a call that some rank has not entered
        self.finished_early: list[Rank] = []  # the finished ranks without which others trained on
        self.allows_new_root = False  # rank 0 may be a process that has no state yet
        self.orders_by_slot = False  # the ranks of a host always follow the order of its slots
        self._slots_by_size = {self._current.size: self._current.slots}  # of the last generations
        self.clock: Callable[[], float] = time.monotonic  # may be replaced before the first request
        self._waiting: set[int] = set()  # members that asked to join the next generation
        self._retrying: set[int] = set()  # members that retry the current rendezvous
        self._pending_joins: set[int] = set()  # non-members that asked to join
        self._released: set[int] = set()  # slots that discovery no longer lists
        self._failure = ""  # the first failure of a job that is not elastic
        self._transport = transport
        self._min_size = min_size
        self._timeout_s = timeout_s
        self._waiting_since: float | None = None
        self._is_eviction_suspended = False
        self._pending_since: float | None = None  # None once the members were notified

    def request_join(self, slot: int, request: protocol.JoinRequest) -> None:
        """Handles a request for a rank in the next generation."""
        if slot not in self.members:
            if not self._pending_joins:
                self._pending_since = self.clock()
            self._pending_joins.add(slot)
            self.advance()
            return
        is_current = request.generation == self._current.number
        if is_current and request.joined and not self.has_ended:
            self.has_ended = True
            notification = peer_exited(self.rank_of(slot), "left the group")
            for member in sorted(self._retrying & self.members - {slot}):
                self._transport.send(member, notification)
        if self.has_ended:  # also after a failed rendezvous, which the peers will not retry
            if self._min_size is not None and not self._waiting:
                self._waiting_since = self.clock()
            self._waiting.add(slot)
            self.advance()
        elif is_current:
            if self._min_size is not None:
                self._retrying.add(slot)
            self._transport.send(slot, protocol.RetryRendezvous())

    def cancel_join(self, slot: int) -> None:
        """Withdraws a join request that timed out, and replies with the reason for the delay."""
        if slot not in self._candidates:
            return
        if self._is_root_saving() and slot in self._waiting_to_train() - self._awaiting_peers():
            self._stop({slot})  # as the exit of rank 0 would
            return
        missing = self.members - self._waiting
        ranks = [rank for rank in self._transport.ranks if rank.slot in missing]
        if not ranks and self._min_size:
            self._transport.send(slot, protocol.TooFewRanks(len(self._candidates), self._min_size))
        else:
            description = ", ".join(f"rank {rank.slot} ({rank.location})" for rank in ranks)
            self._transport.send(slot, protocol.RanksMissing(description))
        self._waiting.discard(slot)
        self._pending_joins.discard(slot)

    def remove(self, rank: Rank) -> None:
        """Removes a process that exited or was lost. The caller must then call ``advance``."""
        if self._min_size is not None:
            self.has_ended |= rank.slot in self.members
            if rank.slot in self.members and rank.has_finished:
                self.finished.append(rank)
        elif rank.exit_code and not self._failure:
            self._failure = describe_failure(rank)
            if hint := signal_hint(rank, oom_kills=0):
                self._failure += f"; {hint}"
        self._discard({rank.slot})

    def place(self, slots: Iterable[int], host: int) -> None:
        """Records the host of ``slots``. A ``host`` index one past the last adds a new host."""
        self._host_of |= dict.fromkeys(slots, host)
        if host == len(self._current.hosts):
            self._current = replace(self._current, hosts=(*self._current.hosts, ()))

    def release(self, slots: Iterable[int]) -> None:
        """Marks ``slots`` to be left out of the next generation."""
        self._released |= set(slots)
        self._notify_of_release()

    def retain(self, slots: Iterable[int]) -> None:
        """Reverses ``release``, except for the processes that were already told to exit."""
        self._released -= set(slots)

    def is_unneeded(self, slot: int) -> bool:
        """Returns whether a slot is released, and the members can train without a process there."""
        return slot in self._released and len(self.members) >= (self._min_size or 1)

    @property
    def number(self) -> int:
        """The number of the current generation."""
        return self._current.number

    @property
    def has_stopped_root(self) -> bool:
        """Whether rank 0 of the current generation is among the ``stopped`` members."""
        return any(self.rank_of(slot) == 0 for slot in self.stopped)

    @property
    def finished_root(self) -> Rank | None:
        """Rank 0 of the current generation, if it has finished and exited."""
        root = self._current.slots[:1]
        return next((rank for rank in self.finished if rank.slot in root), None)

    @property
    def num_missing(self) -> int:
        """The number of further ranks without which the waiting members cannot continue."""
        if not self._waiting or self._waiting != self.members:
            return 0
        return max(0, (self._min_size or 0) - len(self._candidates))

    def continues_after(self, number: int) -> bool:
        """Returns whether members have asked for a later generation than ``number``."""
        return bool(self._waiting) or self._current.number > number

    def is_waiting_for(self, slots: Iterable[int]) -> bool:
        """Returns whether members of an elastic job wait for a join request from ``slots``."""
        late = self.members - self._waiting
        return self._min_size is not None and bool(self._waiting) and not late.isdisjoint(slots)

    def rank_of(self, slot: int) -> int:
        """Returns the rank of a member in the current generation."""
        return self._current.slots.index(slot)

    def process_of(self, rank: int) -> Rank | None:
        """Returns the process of a current rank, or None if this launcher has no such process."""
        slots = self._current.slots
        slot = slots[rank] if 0 <= rank < len(slots) else None
        return next((process for process in self._transport.ranks if process.slot == slot), None)

    def seconds_left(self) -> float | None:
        """Returns the time until ``advance`` has a timeout to handle, or None if it has none."""
        return min_timeout(self._until_eviction(), self._until_timeout(self._pending_since))

    def advance(self) -> None:
        """Handles timeouts, and starts the next generation if no process is missing."""
        if self._failure:
            for slot in self._candidates:
                self._transport.send(slot, protocol.JobFailed(self._failure))
            self._waiting = set()
            self._pending_joins = set()
        if self._has_training_ended():
            self._stop(self._waiting_to_train())
            self._dismiss(set(self._pending_joins))
        self._suspend_eviction(bool(self._waiting) and self._is_root_saving())
        self._dismiss(set(filter(self.is_unneeded, self._pending_joins)))
        self._notify_of_pending_joins()
        if self._until_eviction() == 0:
            reason = f"it did not rejoin the other ranks within {self._timeout_s:g} s"
            for slot in sorted(self.members - self._waiting):
                self._transport.evict(slot, reason)
            self._waiting_since = None
        if self.members:
            is_complete = self._waiting == self.members
        else:  # all members failed, and their replacements resume from the checkpoint memory
            is_complete = bool(self._pending_joins) and self._pending_joins == self._non_members()
        if is_complete:
            self._dismiss_released()
            if len(self._candidates) >= (self._min_size or 0):
                self._start_next()

    def _next_generation(self) -> Generation:
        """Numbers the candidates. At an earlier size, survivors get their ranks of that size."""
        slots = [slot for slot in self._current.slots if slot in self.members]
        slots += sorted(self._pending_joins)
        if self.allows_new_root:
            slots.sort()
        hosts = tuple(
            tuple(slot for slot in slots if self._host_of[slot] == host)
            for host in range(len(self._current.hosts))
        )
        default = Generation(self._current.number + 1, hosts)
        if not (previous := self._slots_by_size.get(len(slots))):
            return default
        host_order = order_hosts(hosts, previous)
        if not self.orders_by_slot:
            hosts = order_slots(hosts, host_order, previous)
        kept = Generation(default.number, hosts, host_order)
        # A script's own sync may broadcast from rank 0, which must then be the oldest process.
        return kept if self.allows_new_root or kept.slots[0] == default.slots[0] else default

    def _start_next(self) -> None:
        if self.finished and self._waiting_to_train():
            self.finished_early += self.finished
        self._current = self._next_generation()
        self._slots_by_size[self._current.size] = self._current.slots
        self.members = set(self._current.slots)
        self.has_ended = False
        self._waiting = set()
        self._retrying = set()
        self._pending_joins = set()
        self._waiting_since = self._pending_since = None
        self.finished = []
        self.stopped = set()
        self.has_unfinished_call = False
        for rank in self._transport.ranks:
            if rank.slot in self.members:
                rank.is_member = True
                rank.has_joined = False
                rank.exit_report.awaits_peers = True
        self._transport.start_generation(self._current)
        self._notify_of_release()  # released members stayed only to pass on their state

    @property
    def _candidates(self) -> set[int]:
        """The slots that have asked to join the next generation."""
        return self._waiting | self._pending_joins

    def _non_members(self) -> set[int]:
        return {rank.slot for rank in self._transport.ranks if rank.is_running} - self.members

    def _discard(self, slots: set[int]) -> None:
        for group in (self.members, self._waiting, self._pending_joins):
            group.difference_update(slots)

    def _until_eviction(self) -> float | None:
        return None if self._waiting == self.members else self._until_timeout(self._waiting_since)

    def _until_timeout(self, since: float | None) -> float | None:
        return None if since is None else max(0.0, since + self._timeout_s - self.clock())

    def _notify_members(self) -> None:
        """Asks the members to re-rendezvous at their next commit."""
        for slot in sorted(self.members - self._waiting):
            self._transport.send(slot, protocol.MembershipChanged())

    def _notify_of_pending_joins(self) -> None:
        """Notifies the members once all starting processes have asked to join, or on timeout."""
        if not self._pending_joins:
            self._pending_since = None
        if self._pending_since is None:
            return
        are_all_ready = self._pending_joins >= self._non_members() - self._released
        if are_all_ready or self._until_timeout(self._pending_since) == 0:
            self._pending_since = None
            self._notify_members()

    def _notify_of_release(self) -> None:
        """Notifies the members if some of them are released and enough processes remain."""
        remaining = (self.members | self._pending_joins) - self._released
        if self._released & self.members and len(remaining) >= max(1, self._min_size or 0):
            self._notify_members()

    def _is_root_saving(self) -> bool:
        """Returns whether rank 0 has returned from a training function, and runs the code after."""
        root = self.process_of(0)
        late = self.members - self._waiting
        return root is not None and root.slot in late and root.exit_report.has_returned

    def _suspend_eviction(self, is_suspended: bool) -> None:
        """Stops the timeout of the late members, or starts it again in full."""
        if is_suspended:
            self._waiting_since = None
        elif self._is_eviction_suspended and self._waiting:
            self._waiting_since = self.clock()
        self._is_eviction_suspended = is_suspended

    def _has_training_ended(self) -> bool:
        """Returns whether the exits of the finished members end the training of all others."""
        if not self.finished:
            return False
        if self.finished_root or (self._waiting == self.members and not self._waiting_to_train()):
            return True
        remaining = sum(
            (rank.is_running and not rank.is_released)
            or (rank.exit_code == 0 and rank.has_work_left)  # it is about to be replaced
            for rank in self._transport.ranks
        )
        return remaining < (self._min_size or 0)

    def _waiting_to_train(self) -> set[int]:
        """Returns the members that have asked to join in order to continue the training."""
        training = {rank.slot for rank in self._transport.ranks if rank.exit_report.is_training}
        return training & self._waiting

    def _awaiting_peers(self) -> set[int]:
        """Returns the slots in a call of ``elastic.run`` that some rank has not entered."""
        return {rank.slot for rank in self._transport.ranks if rank.exit_report.awaits_peers}

    def _stop(self, slots: set[int]) -> None:
        """Dismisses members whose training cannot continue."""
        self.stopped |= slots
        self.has_unfinished_call |= bool(slots & self._awaiting_peers())
        self._dismiss(slots)
        if not self._waiting:  # no rank waits for the members that are saving their results
            self._waiting_since = None

    def _dismiss_released(self) -> None:
        """Removes released processes, unless the job would become too small or lose its state."""
        leaving = self._released & self._candidates
        remaining = self._candidates - leaving
        if remaining & self._waiting and len(remaining) >= (self._min_size or 0):
            self._dismiss(leaving)

    def _dismiss(self, slots: set[int]) -> None:
        """Tells processes that have asked to join to exit instead."""
        if not slots:
            return
        for rank in self._transport.ranks:
            if rank.slot in slots:
                rank.is_released = True
                self._transport.send(rank.slot, protocol.Released())
        self._discard(slots)


# Rank numbers for a job that returns to an earlier size. The ranks of a host are consecutive, so
# the numbers follow from the order of the hosts and the order of the slots within each host.
# ``previous`` lists the slots of the earlier generation in rank order.
def order_hosts(hosts: Hosts, previous: Sequence[int]) -> tuple[int, ...]:
    """Returns the indices of the hosts in rank order. New hosts fill the gaps."""
    ranks = {slot: rank for rank, slot in enumerate(previous)}
    lowest = [min((ranks[slot] for slot in slots if slot in ranks), default=-1) for slots in hosts]
    new = [host for host, slots in enumerate(hosts) if slots and lowest[host] < 0]
    order = []
    position = 0
    for rank, known in sorted((rank, host) for host, rank in enumerate(lowest) if rank >= 0):
        for host in sorted(new, key=lambda host: -len(hosts[host])):
            if position + len(hosts[host]) <= rank:
                new.remove(host)
                order.append(host)
                position += len(hosts[host])
        order.append(known)
        position += len(hosts[known])
    return (*order, *new)


def order_slots(hosts: Hosts, order: Sequence[int], previous: Sequence[int]) -> Hosts:
    """Gives a slot its previous rank if its host has that rank, and otherwise a free one."""
    result = list(hosts)
    first = 0
    for host in order:
        own = set(hosts[host])
        owners = previous[first : first + len(hosts[host])]
        others = iter(slot for slot in hosts[host] if slot not in owners)
        result[host] = tuple(slot if slot in own else next(others) for slot in owners)
        first += len(own)
    return tuple(result)
