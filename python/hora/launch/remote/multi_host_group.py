"""The ranks of several hosts: one agent on each, all checked before any rank starts."""

from __future__ import annotations

import base64
import itertools
import os
import selectors
import signal
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from hora.config.env_vars import get_seconds
from hora.errors import HoraError
from hora.launch.elastic.discovery import Discovery
from hora.launch.elastic.generations import Generation, Generations, soonest
from hora.launch.elastic.host_backoff import Absences
from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import JobSpec, MultiHostSpec
from hora.launch.output.streams import RankOutputs
from hora.launch.output.terminal import STDERR, Terminal
from hora.launch.ranks.local_ranks import PeerNotice
from hora.launch.ranks.process_tree import reap_children
from hora.launch.ranks.signals import JOB_CONTROL, FORWARDED_SIGNALS
from hora.launch.ranks.worker_group import CrewEvents, Rank
from hora.launch.remote.agent_host import AgentHost, RemoteRank, Stage
from hora.launch.remote.agent_link import AgentLink
from hora.launch.remote.agent_protocol import SERVERS_FLAG, heartbeat_timeout
from hora.launch.remote.function_transfer import CALL, file_chunks, result_file_name, append_chunk
from hora.launch.remote.preflight import Preflight
from hora.launch.remote.ssh import agent_argv
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import ENDED_EARLY, RendezvousEndpoint

_ENDING_LIMIT_S = 5.0  # between telling agents to kill their ranks and cutting the connections
_NOBODY_LEFT = (
    "no rank is left; waiting {:g} s for hosts. Their ranks go on from what state.keep_in has "
    "written; without that, the script begins anew"
)


class HostsCrew:
    """A ``Crew`` that owns the agents and the store. The ranks are numbered host by host.

    All processes are started before the store, which has a thread of its own.
    """

    def __init__(
        self,
        spec: JobSpec,
        selector: selectors.BaseSelector,
        outputs: RankOutputs,
        terminal: Terminal,
        events: CrewEvents,
    ) -> None:
        assert isinstance(spec.where, MultiHostSpec)
        self._spec = spec
        self._ssh = spec.where.ssh
        self._selector = selector
        self._outputs = outputs
        self._terminal = terminal
        self._events = events
        self._agents = [
            AgentHost(host, index, spec.placement.ranks_of(index))
            for index, host in enumerate(spec.where.hosts)
        ]
        self._heartbeat_timeout_s = heartbeat_timeout({**os.environ, **spec.settings})
        self._preflight = Preflight(spec, self._agents, self._heartbeat_timeout_s)
        min_size = spec.elastic.min_size if spec.elastic else None
        self._generations = Generations(spec.placement, self, min_size, spec.start_timeout_s)
        self._discovery = self._discover(spec)
        self._absences = Absences(get_seconds(ELASTIC_TIMEOUT, {**os.environ, **spec.settings}))
        self._notice: PeerNotice | None = None  # for a group that has formed anew
        self._has_started = self._is_killing = False

    @property
    def ranks(self) -> Sequence[Rank]:
        """Those that were started."""
        found = [rank for agent in self._agents for rank in agent.ranks.values()]
        return sorted(found, key=lambda rank: rank.rank)

    @property
    def expected(self) -> Iterable[int]:
        """All of the job's."""
        return range(self._spec.size)

    @property
    def is_gone(self) -> bool:
        """Whether no agent is left, and none is awaited."""
        return not self.awaits_hosts and not any(agent.is_running for agent in self._agents)

    @property
    def has_only_leftovers(self) -> bool:
        """Agents see to those."""
        return False

    def member(self, number: int | None) -> Rank | None:
        """Who has this number today."""
        return self._generations.member(number)

    @property
    def members(self) -> int:
        """How many of today's group still run."""
        return self._generations.members

    @property
    def keeps_state(self) -> bool:
        """Whether an agent has what a rank had committed."""
        return any(agent.keeps_state and agent.is_running for agent in self._agents)

    def start_again(self, rank: int) -> None:
        """Has the agent do it, which tells when it is done."""
        for agent in self._agents:
            if rank in agent.expected:
                agent.ranks[rank] = RemoteRank(rank, 0, agent.name, is_member=False)
                agent.send("again", rank=rank)

    # --- start -----------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the agents; their answers do the rest."""
        for agent in self._agents:
            self._connect(agent)
        self._show_progress()
        self._go_on()

    def _connect(self, agent: AgentHost) -> None:
        options = [SERVERS_FLAG] * (self._spec.servers_on_host(agent.index) > 0)
        words = agent_argv(agent.host, self._ssh, *options)
        try:
            agent.link = AgentLink(
                words, self._selector, partial(self._take, agent), self._heartbeat_timeout_s
            )
        except OSError as error:
            agent.fail(f"{words[0]} cannot be started: {error.strerror}")
        agent.wait(self._ssh.hello_timeout_s)

    def _go_on(self) -> None:
        """Called whenever a host has come further."""
        if self._is_killing:
            return
        self._preflight.go_on()
        if self._has_started:
            self._start_late()
            return
        self._show_progress()
        if not all(agent.is_settled for agent in self._agents):
            return
        problems = self._preflight.problems()
        if not problems:
            problems = [text for text in [self._preflight.open_store(self._terminal.note)] if text]
        if problems:
            self._events.cannot_start(problems)
            self.kill()
            return
        self._has_started = True
        for agent in self._agents:
            self._start_ranks(agent)

    def _start_ranks(self, agent: AgentHost) -> None:
        agent.stage = Stage.RUNNING
        agent.wait(None)
        for part in file_chunks(self._spec.function_dir / CALL) if self._spec.function_dir else ():
            agent.send("call", **part)
        agent.send("start", **self._preflight.start_fields(agent))

    def _start_late(self) -> None:
        """Of hosts that came later: those that have passed their checks."""
        for agent in self._agents:
            if agent.stage is Stage.CHECKED and not agent.problems:
                self._start_ranks(agent)
            elif agent.is_late and agent.problems and agent.is_running:
                self._terminal.note(f"{'; '.join(agent.problems)}; the job goes on without it")
                agent.fail("not used")

    # --- hosts that come and go ------------------------------------------------------------------

    def _discover(self, spec: JobSpec) -> Discovery | None:
        if spec.elastic is None or spec.elastic.script is None:
            return None
        return Discovery(spec.elastic.script, self._selector, self._change_hosts, self._terminal.note)

    def _stop_discovery(self) -> None:
        """The job ends: it takes no more hosts, and waits for none."""
        self._absences.stop_waiting()
        if self._discovery:
            self._discovery.close()
        self._discovery = None

    def _give_up(self, reason: str) -> None:
        self._stop_discovery()
        self._events.host_lost(reason)

    def _change_hosts(self, hosts: Sequence[Host]) -> None:
        """Starts agents on new ones, and lets the ranks of others go."""
        if not self._discovers:  # any more
            return
        used = {agent.name: agent for agent in self._agents if agent.is_used}
        wanted = {host.name for host in hosts}
        for name in used.keys() - wanted:
            self._terminal.note(f"{name} is to be given back")
            used[name].is_released = True
            self._generations.release(used[name].expected)
        max_size = self._spec.elastic.max_size if self._spec.elastic else None
        aside = {agent.name for agent in self._agents if agent.is_set_aside or agent.is_running}
        self._absences.hear_names(wanted)
        for host in hosts:
            if host.name in aside or not self._absences.may_try(host.name):
                continue
            taken = sum(len(agent.expected) for agent in self._agents if agent.is_used)
            slots = host.slots if max_size is None else min(host.slots, max_size - taken)
            if slots > 0:
                self._add_host(host, slots)

    def _add_host(self, host: Host, slots: int) -> None:
        """Its ranks get numbers that no rank has had: those of its last try, if that has failed."""
        tries = [one for one in self._agents if one.name == host.name and one.stage < Stage.RUNNING]
        if last := next((one for one in tries if len(one.expected) == slots), None):
            agent = AgentHost(host, last.index, last.expected, is_late=True)
            self._agents[agent.index] = agent
        else:
            first = sum(len(agent.expected) for agent in self._agents)
            agent = AgentHost(host, len(self._agents), range(first, first + slots), is_late=True)
            self._agents.append(agent)
            self._generations.add_host(agent.expected)
        self._connect(agent)

    def _show_progress(self) -> None:
        """On a terminal: which hosts have yet to answer."""
        waiting = [agent.name for agent in self._agents if not agent.is_settled]
        text = f"hora: waiting for {', '.join(waiting)} …" if waiting else ""
        self._terminal.live(STDERR, text.encode())

    # --- what agents say -------------------------------------------------------------------------

    def _take(self, agent: AgentHost, message: dict[str, Any]) -> None:
        """Raises LookupError, TypeError or ValueError for a message without sense."""
        kind = message["kind"]
        if kind in ("hello", "checked"):
            self._preflight.take(agent, message)
            self._go_on()
        elif kind == "rank":
            self._rank_started(agent, int(message["rank"]), int(message["pid"]))
        elif kind == "out":
            rank = agent.ranks[message["rank"]].rank
            self._outputs.feed(rank, int(message["fd"]), base64.b64decode(message["data"]))
        elif kind == "shut":
            self._outputs.close(agent.ranks[message["rank"]].rank, int(message["fd"]))
        elif kind == "exit":
            agent.keeps_state = bool(message["keeps_state"])
            self._ranks_ended(agent, message["ranks"])
        elif kind == "ask":
            self._hear(
                agent, agent.ranks[message["rank"]], protocol.decode(message["said"].encode())
            )
        elif kind == "evicted":
            agent.ranks[message["rank"]].exit_report.ended_because = str(message["why"])
        elif kind == "result" and self._spec.function_dir:
            rank = agent.ranks[message["rank"]].rank
            append_chunk(self._spec.function_dir / result_file_name(rank), message)
        elif kind == "failed":
            agent.has_failed = True
            self._events.cannot_start([f"{agent.name}: {message['reason']}"])
        elif kind == "end" and self._has_started:
            agent.stage = Stage.ENDED
            agent.left = str(message["left"])
        elif kind == "news":
            for line in str(message["text"]).splitlines():
                self._terminal.note(line.removeprefix("hora: "))
        elif kind != "alive":
            raise ValueError(kind)

    def _hear(self, agent: AgentHost, rank: RemoteRank, said: protocol.Message) -> None:
        if isinstance(said, protocol.PeerUnreachable):
            self._part(agent, self._generations.member(said.rank))
        elif not rank.exit_report.hear(said):
            self._generations.hear(rank.rank, said)

    def _rank_started(self, agent: AgentHost, number: int, pid: int) -> None:
        if number not in agent.expected:
            raise ValueError(number)
        is_member = number not in agent.ranks and not agent.is_late  # one of the first
        rank = agent.ranks[number] = RemoteRank(number, pid, agent.name, is_member=is_member)
        try:
            self._outputs.add(number)
        except OSError as error:
            self._events.cannot_start([f"rank {number} could not be started: {error}"])
            return
        self._events.rank_started(rank)

    def _ranks_ended(self, agent: AgentHost, exits: Sequence[Sequence[int]]) -> None:
        ended = []
        for number, code, oom_kills in exits:
            rank = agent.ranks[number]
            rank.exit_code, rank.oom_kills = int(code), int(oom_kills)
            ended.append(rank)
        self._count_failures(agent, ended)
        self._generations.ended(ended)
        self._events.ranks_ended(ended)
        if not agent.open_ranks:
            agent.send("over")  # nobody is started again

    def _count_failures(self, agent: AgentHost, ended: Sequence[Rank]) -> None:
        """Gives up a host on which too many ranks have failed."""
        failed = [rank for rank in ended if rank.exit_code and not rank.sent]
        agent.failures += sum(not rank.exit_report.is_consequence for rank in failed)
        if self._has_failed_too_often(agent):
            agent.set_aside(f"{agent.failures} ranks have failed there (--host-failures)")

    def _has_failed_too_often(self, agent: AgentHost) -> bool:
        limit = self._spec.elastic.host_failures if self._spec.elastic else None
        failures = sum(one.failures for one in self._agents if one.name == agent.name)
        return limit is not None and failures >= limit

    def _part(self, agent: AgentHost, other: Rank | None) -> None:
        """Two hosts do not reach each other: gives up the later one, whoever of them says so."""
        ends = [one for one in self._agents if one is agent or (other and other.rank in one.ranks)]
        if self._spec.elastic and len(ends) > 1:
            ends[1].set_aside(f"it and {ends[0].name} do not reach each other")

    # --- the next group --------------------------------------------------------------------------

    def answer(self, process: int, words: protocol.Message) -> None:
        """Has its agent say it."""
        for agent in self._agents:
            if process in agent.ranks:
                agent.send("answer", rank=process, words=protocol.encode(words).decode())

    def give_up_on(self, process: int, why: str) -> None:
        """Has its agent do it."""
        for agent in self._agents:
            if process in agent.ranks:
                agent.send("end", rank=process, why=why)

    def begin(self, generation: Generation) -> None:
        """Has the agents tell their ranks."""
        self._absences.stop_waiting()
        self._events.ranks_regroup(generation.size)
        for rank in self.ranks:
            rank.is_member |= rank.rank in itertools.chain(*generation.hosts)
        try:
            secret = self._preflight.renew()
        except HoraError as error:
            self._events.cannot_start([str(error)])
            return
        for agent in self._agents:
            agent.send("generation", number=generation.number, hosts=generation.hosts, **secret)
        store = self._preflight.meeting_point
        point = RendezvousEndpoint(secret["job_id"], secret["key"], store=store)
        if self._notice:
            self._notice.withdraw()
        self._notice = PeerNotice(point, generation.size, self._spec.settings)

    @property
    def _discovers(self) -> bool:
        """Whether it matters which hosts there are."""
        return self._has_started and (self.members > 0 or self.awaits_hosts)

    @property
    def awaits_hosts(self) -> bool:
        """Whether all members were lost with their hosts, and others may come."""
        return self._absences.seconds_left() is not None

    # --- events ----------------------------------------------------------------------------------

    def reap(self) -> Sequence[Rank]:
        """Takes note of agents that ended, as expected or not."""
        statuses = dict(reap_children()[0])
        if self._discovery:
            self._discovery.reaped(statuses)
        for agent in self._agents:
            if agent.link and agent.link.is_running and agent.link.pid in statuses:
                agent.link.reaped(statuses[agent.link.pid])
                self._agent_ended(agent, agent.link.problem)
        return []

    def _agent_ended(self, agent: AgentHost, problem: str) -> None:
        for rank in agent.open_ranks:
            rank.is_lost = True
        if self._is_killing or agent.has_ended_in_order:
            self._host_is_done(agent)
            return
        self._absences.lose(agent.name)
        if agent.stage >= Stage.RUNNING:
            self._host_is_lost(agent, problem)
        elif agent.is_late or not agent.problems:
            if not agent.problems:
                agent.fail(problem)
            self._go_on()

    def _host_is_done(self, agent: AgentHost) -> None:
        if not agent.is_released:
            self._absences.spend(agent.name)
        if self.awaits_hosts and agent.is_late and not any(one.is_used for one in self._agents):
            self._give_up(f"the ranks on {agent.name} have ended before they met")

    def _host_is_lost(self, agent: AgentHost, problem: str) -> None:
        lost = agent.open_ranks
        for number in [self._generations.number(rank.rank) for rank in lost]:
            if self._notice and number is not None:
                self._notice.send(number, f"on {agent.name} was lost {ENDED_EARLY}")
        agent.failures += len(lost)
        agent.is_set_aside |= self._has_failed_too_often(agent)
        may_come = self._discovery is not None and self._discovers and not agent.is_set_aside
        self._generations.ended(lost)
        reason = f"{agent.name} is lost with ranks {', '.join(map(str, agent.expected))}: {problem}"
        if may_come and self.members == 0:
            self._absences.wait()
            self._terminal.note(reason)
            self._terminal.note(_NOBODY_LEFT.format(self._absences.timeout_s))
        else:
            self._events.host_lost(reason)

    def seconds_left(self) -> float | None:
        """Until the next sign of life is due, or a host's time is over."""
        waits = [self._generations.seconds_left(), self._absences.seconds_left()]
        if self._discovery and self._discovers:
            waits.append(self._discovery.seconds_left())
        for agent in self._agents:
            if agent.link and agent.is_running:
                waits += [agent.seconds_left(), agent.link.seconds_left()]
        return soonest(*waits)

    def tick(self) -> None:
        """Keeps the connections alive, and ends the wait for hosts that do not answer."""
        self._generations.go_on()
        if self._absences.seconds_left() == 0:
            timeout_s = self._absences.timeout_s
            self._give_up(f"no host has come within {timeout_s:g} s (--elastic-timeout)")
        if self._discovery and self._discovers:
            self._discovery.tick()
        for agent in self._agents:
            if agent.link is None or not agent.is_running:
                continue
            if agent.is_late and not agent.is_settled and not self._discovers:
                agent.link.kill()  # the job has ended without it
            agent.link.listen(self._outputs.is_reading or self._is_killing)
            agent.link.tick(self._generations.wait_for(agent.expected))
            if agent.seconds_left() == 0:
                agent.wait(None)
                if self._is_killing or self._has_started:
                    agent.link.kill()
                elif not agent.is_settled:
                    agent.fail(self._preflight.why_late(agent))
                    self._go_on()

    def signal(self, signum: int) -> None:
        """Passes it on; before the ranks are there, an ending signal ends the start."""
        if signum not in (*FORWARDED_SIGNALS, *JOB_CONTROL.values()):
            self._stop_discovery()
        if self._has_started:
            for agent in self._agents:
                agent.send("signal", number=signum)
        elif signum not in FORWARDED_SIGNALS:
            self.kill()

    def terminate(self) -> None:
        """Sends SIGTERM to every rank."""
        self._stop_discovery()
        if not self._has_started:
            self.kill()
        for agent in self._agents:
            agent.mark_sent(signal.SIGTERM)
            agent.send("terminate")

    def kill(self) -> None:
        """Has the agents kill every descendant; those that do not obey are cut off."""
        self._is_killing = True
        self._stop_discovery()
        self._terminal.live(STDERR, b"")
        for agent in self._agents:
            if agent.link is None:
                continue
            if agent.stage >= Stage.RUNNING:
                agent.mark_sent(signal.SIGKILL)
                agent.send("kill")
                agent.wait(_ENDING_LIMIT_S)
            else:
                agent.link.kill()

    def leftovers(self) -> str:
        """What agents could not end, and which of them did not say."""
        left = [f"{agent.name}: {agent.left}" for agent in self._agents if agent.left]
        silent = [f"no answer from {agent.name}" for agent in self._agents if agent.is_running]
        return "; ".join(left + silent)

    def close(self) -> None:
        """Cuts what is left of the connections, and ends the store."""
        self._stop_discovery()
        if self._notice:
            self._notice.close()
        for agent in self._agents:
            if agent.link:
                agent.link.kill()
        self._preflight.close()
