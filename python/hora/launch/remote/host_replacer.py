"""The decisions that replace lost hosts before a restart of all ranks (``--max-restarts``)."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from hora.launch.elastic.host_backoff import HostBackoff
from hora.launch.options.hosts import Host
from hora.launch.ranks.exit_status import format_ranks
from hora.launch.remote.agent_host import AgentHost


class HostReplacer:
    """Gives the slots of each lost host to one of the ``candidates``. Does no I/O.

    The replacement takes the lost host's place in ``agents``, the job's list of hosts, so the ranks
    keep their numbers. ``connect`` starts its agent, and ``note`` prints a line for the user. Main
    thread only.
    """

    def __init__(
        self,
        agents: list[AgentHost],
        candidates: Sequence[Host],
        backoff: HostBackoff,
        connect: Callable[[AgentHost], None],
        note: Callable[[str], None],
    ) -> None:
        self._agents = agents
        self._candidates = candidates
        self._backoff = backoff
        self._connect = connect
        self._note = note

    def replace_lost_hosts(self) -> None:
        """Discards the hosts that have failed their checks, and tries one for each vacant place."""
        for agent in self._agents:
            if agent.errors and not agent.is_dismissed:
                self._note("; ".join(agent.errors))
                agent.discard()
            if not agent.is_running and (host := self._choose_host(len(agent.slots))):
                self._note(f"trying {host.name} for {format_ranks(agent.slots)}")
                replacement = AgentHost(host, agent.index, agent.slots)
                self._agents[agent.index] = replacement
                self._connect(replacement)

    def describe_delay(self) -> str:
        """Describes the ranks whose host is not ready for the next attempt. "" if there is none."""
        waiting = [agent for agent in self._agents if not agent.is_ready_for_attempt]
        slots = [slot for agent in waiting for slot in agent.slots]
        return f"a host for {format_ranks(slots)}" if slots else ""

    def _choose_host(self, size: int) -> Host | None:
        """Returns an unused host with at least ``size`` slots, or None if none may be tried now."""
        used = {agent.name for agent in self._agents if agent.is_running}
        free = [host for host in self._candidates if host.name not in used and host.slots >= size]
        return self._backoff.choose_replacement(free)
