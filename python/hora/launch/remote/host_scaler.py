"""The decisions that adapt an elastic job to the output of its discovery script."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Protocol

from hora.launch.elastic.generations import Generations
from hora.launch.elastic.host_backoff import HostBackoff
from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.exit_status import format_ranks
from hora.launch.ranks.shutdown_schedule import ShutdownSchedule
from hora.launch.remote.agent_host import AgentHost, Stage


class HostTransport(Protocol):
    """The interface that carries out the decisions of ``HostScaler``."""

    def connect(self, agent: AgentHost) -> None:
        """Starts the agent of a new host."""

    def restart(self, slot: int) -> None:
        """Starts a replacement for an exited process."""

    def note(self, text: str) -> None:
        """Prints a line for the user."""

    def stop_waiting_for_hosts(self, reason: str) -> None:
        """Ends the discovery, and thereby a job that has no rank left."""


class HostScaler:
    """Adds and releases hosts and slots, and waits for hosts once no rank is left.

    ``agents`` is the job's list of hosts, which this class extends. Slots are numbered in the order
    in which the job gets them. Without a discovery script, the hosts never change. Main thread
    only; does no I/O.
    """

    def __init__(
        self,
        agents: list[AgentHost],
        generations: Generations,
        backoff: HostBackoff,
        transport: HostTransport,
        *,
        elastic: ElasticSpec | None,
        ranks_per_host: int | None,
        timeout_s: float,
    ) -> None:
        """``ranks_per_host`` replaces the listed slots. ``timeout_s`` limits the wait for hosts."""
        self._agents = agents
        self._generations = generations
        self._backoff = backoff
        self._transport = transport
        self._has_script = bool(elastic and elastic.script)
        self._min_size = elastic.min_size if elastic else 0
        self._max_size = elastic.max_size if elastic else None
        self._ranks_per_host = ranks_per_host
        self._timeout_s = timeout_s
        self._host_wait = ShutdownSchedule()
        self._has_started = False
        self._has_stopped = False

    def start(self) -> None:
        """Records that the initial hosts have passed their checks."""
        self._has_started = True

    def stop(self) -> None:
        """Records that the discovery script will not run again."""
        self._has_stopped = True
        self._host_wait.cancel()

    @property
    def accepts_hosts(self) -> bool:
        """Whether the job is at a point where discovered hosts can be added or removed."""
        is_training = bool(self._generations.members) or self.is_waiting_for_hosts
        return self._has_started and is_training

    # --- growth and shrinking --------------------------------------------------------------------

    def update(self, hosts: Sequence[Host]) -> None:
        """Releases and adds ranks, so that each of the listed ``hosts`` fills its slots."""
        if not self.accepts_hosts:
            return
        listed = {host.name: self._capacity(host) for host in hosts}
        running = {agent.name: agent for agent in self._agents if agent.is_running}
        for name, agent in running.items():
            if name in listed and agent.max_size is not None:
                listed[name] = min(listed[name], agent.max_size)
            if agent.is_used and listed.get(name, 0) < agent.size:
                self._shrink(agent, listed.get(name, 0))
        self._backoff.record_discovered(listed.keys())
        for host in hosts:
            if not self._backoff.may_start(host.name):
                continue
            known = running.get(host.name)
            count = self._limit_growth(listed[host.name] - (known.size if known else 0))
            if count > 0 and known is None:
                self._add_host(host, count)
            elif count > 0 and known and known.can_grow:
                self._grow(known, count)

    def expected_ranks(self, agent: AgentHost) -> int:
        """Returns the number of ranks that a starting host will have after the next ``update``."""
        if not self._has_script:
            return agent.size
        return agent.size + self._limit_growth(self._capacity(agent.host) - agent.size)

    def on_slots_refused(self, agent: AgentHost, slots: Sequence[int], reason: str) -> None:
        """Continues without slots that a running host cannot start, and gives it no others."""
        is_first_refusal = agent.max_size is None
        agent.on_slots_refused(slots)
        if is_first_refusal:
            self._transport.note(f"{agent.name}: {reason}. The job continues without its new slots")

    @property
    def _used_slots(self) -> int:
        return sum(agent.size for agent in self._agents if agent.is_used)

    def _capacity(self, host: Host) -> int:
        """Returns how many ranks a listed host may run."""
        return self._ranks_per_host or host.slots

    def _limit_growth(self, count: int) -> int:
        """Returns how many of ``count`` further ranks ``--max-np`` allows."""
        if self._max_size is None or count <= 0:
            return count
        return min(count, self._max_size - self._used_slots)

    def _shrink(self, agent: AgentHost, size: int) -> None:
        slots = agent.release_slots(size)
        self._generations.release(slots)
        outcome = "will be released"
        if self._used_slots < self._min_size:
            outcome += " once the job has enough other ranks for --min-np"
        if size:
            ranks = format_ranks(slots)
            self._transport.note(f"{agent.name} has fewer slots, so {ranks} {outcome}")
        else:
            self._transport.note(f"{agent.name} is no longer listed and {outcome}")
            agent.abort_startup()

    def _grow(self, agent: AgentHost, count: int) -> None:
        """Adds ``count`` ranks to a running host, first in the slots that it has released."""
        reused = agent.reuse_slots(count)
        self._generations.retain(reused)
        for slot in reused:
            if not agent.ranks[slot].is_running:
                self._transport.restart(slot)
        if slots := self._new_slots(count - len(reused), agent.index):
            agent.add_slots(slots, self._agents)

    def _new_slots(self, count: int, host: int) -> list[int]:
        """Numbers further slots, which the caller must give to the agent with index ``host``."""
        first = sum(len(agent.slots) for agent in self._agents)
        slots = list(range(first, first + count))
        self._generations.place(slots, host)
        return slots

    def _add_host(self, host: Host, count: int) -> None:
        """Starts an agent with ``count`` slots. Reuses the slots of a failed start on ``host``."""
        attempts = [a for a in self._agents if a.name == host.name and a.stage < Stage.RUNNING]
        if last := next((attempt for attempt in attempts if len(attempt.slots) == count), None):
            agent = AgentHost(host, last.index, last.slots, is_late=True)
            self._agents[agent.index] = agent
            self._generations.retain(agent.slots)
        else:
            index = len(self._agents)
            agent = AgentHost(host, index, self._new_slots(count, index), is_late=True)
            self._agents.append(agent)
        self._transport.connect(agent)

    # --- the wait for hosts ----------------------------------------------------------------------

    @property
    def is_waiting_for_hosts(self) -> bool:
        """Whether all members were lost with their hosts and discovery may find new ones."""
        return self._host_wait.is_pending

    def may_wait_after_loss(self, agent: AgentHost) -> bool:
        """Returns whether the job can wait for hosts, should ``agent`` have its last members."""
        is_discovering = self._has_script and not self._has_stopped
        return is_discovering and agent.name not in self._backoff.excluded and self.accepts_hosts

    def wait_for_hosts(self) -> None:
        """Starts the wait for hosts. A further loss does not extend its timeout."""
        timeout_s = self._timeout_s
        if not self.is_waiting_for_hosts:
            reason = f"timed out after {timeout_s:g} s waiting for hosts (--elastic-timeout)"
            give_up = partial(self._transport.stop_waiting_for_hosts, reason)
            self._host_wait.plan((timeout_s, give_up))
        self._transport.note(
            f"no rank is left; waiting {timeout_s:g} s for hosts. New ranks resume from the "
            "checkpoint of state.keep_in. Without one, a job that has made commits fails"
        )

    def on_new_generation(self) -> None:
        """Ends the wait for hosts, because the job has members again."""
        self._host_wait.cancel()

    def on_host_finished(self, agent: AgentHost) -> None:
        """Ends the wait for hosts if the ranks of the last new host have exited by themselves."""
        was_last = agent.is_late and not any(other.is_used for other in self._agents)
        if self.is_waiting_for_hosts and was_last:
            reason = f"the ranks on {agent.name} exited before the rendezvous"
            self._transport.stop_waiting_for_hosts(reason)

    def seconds_left(self) -> float | None:
        """Returns the time until the wait for hosts times out, or None if there is no wait."""
        return self._host_wait.seconds_left()

    def tick(self) -> None:
        """Ends a wait for hosts that has timed out."""
        self._host_wait.tick()
