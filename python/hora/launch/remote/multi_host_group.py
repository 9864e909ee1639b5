"""The worker group of a multi-host job, which runs one agent on each host."""

from __future__ import annotations

import base64
import os
import selectors
import signal
from collections.abc import Sequence
from functools import partial
from typing import Any

from hora.config.env_vars import get_seconds
from hora.errors import HoraError
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.discovery import Discovery
from hora.launch.elastic.generations import Generation, Generations
from hora.launch.elastic.host_backoff import HostBackoff
from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import JobSpec, MultiHostSpec
from hora.launch.output.streams import RankOutputs
from hora.launch.output.terminal import STDERR, Terminal
from hora.launch.ranks.event_loop import min_timeout
from hora.launch.ranks.exit_status import format_ranks
from hora.launch.ranks.peer_failure_notifier import PeerFailureNotifier
from hora.launch.ranks.process_tree import reap_children
from hora.launch.ranks.shutdown_schedule import ShutdownSchedule
from hora.launch.ranks.signals import FORWARDED_SIGNALS, JOB_CONTROL
from hora.launch.ranks.worker_group import Rank, WorkerGroupListener
from hora.launch.remote.agent_host import AgentHost, Stage
from hora.launch.remote.agent_link import AgentLink
from hora.launch.remote.agent_protocol import SERVERS_FLAG, HeartbeatTimeouts
from hora.launch.remote.function_transfer import CALL, append_chunk, file_chunks, result_file_name
from hora.launch.remote.partitions import PartitionDetector
from hora.launch.remote.preflight import Preflight
from hora.launch.remote.ssh import agent_argv
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT

_KILL_TIMEOUT_S = 5.0  # delay from the "kill" message to closing the connection
_RETRY_S = 0.25  # how often a restart looks for a host to try
_NO_RANK_LEFT = (
    "no rank is left; waiting {:g} s for hosts. New ranks resume from the checkpoint of "
    "state.keep_in. Without one, a job that has made commits fails"
)


class MultiHostGroup:
    """The ``WorkerGroup`` and ``RankTransport`` that owns the agents and the store.

    Slots are numbered in the order in which the job gets them. No rank starts until all hosts have
    passed their checks. The initial agents are forked before the store starts, because the store
    has its own thread.
    """

    has_only_orphans = False  # each agent terminates the orphans on its host

    def __init__(
        self,
        spec: JobSpec,
        selector: selectors.BaseSelector,
        outputs: RankOutputs,
        terminal: Terminal,
        listener: WorkerGroupListener,
    ) -> None:
        assert isinstance(spec.cluster, MultiHostSpec)
        environ, elastic = {**os.environ, **spec.settings}, spec.elastic
        self.controller = ElasticController(spec.layout, self, elastic, spec.start_timeout_s)
        self._spec = spec
        self._ssh = spec.cluster.ssh
        self._ranks_per_host = spec.cluster.ranks_per_host
        self._selector = selector
        self._outputs = outputs
        self._terminal = terminal
        self._listener = listener
        self._agents = [
            AgentHost(host, index, spec.layout.ranks_of(index))
            for index, host in enumerate(spec.cluster.hosts)
        ]
        self._heartbeats = HeartbeatTimeouts.of_job(environ, bool(elastic or spec.restarts))
        self._preflight = Preflight(spec, self._agents, self._heartbeats)
        self._partitions = PartitionDetector(spec.start_timeout_s)
        self._discovery: Discovery | None = None
        if elastic and elastic.script:
            self._discovery = Discovery(elastic.script, selector, self._update_hosts, terminal.note)
        self._backoff = HostBackoff(elastic.host_failures if elastic else None)
        self._host_wait = ShutdownSchedule()  # ends the wait for new hosts once no rank is left
        self._host_timeout_s = get_seconds(ELASTIC_TIMEOUT, environ)
        self._notifier: PeerFailureNotifier | None = None  # None unless the store is here
        self._has_started = self._is_killing = self._is_restarting = False
        self._attempt = 0
        self._listed_hosts = (*spec.cluster.standby, *spec.cluster.hosts)

    @property
    def _generations(self) -> Generations:
        return self.controller.generations

    @property
    def ranks(self) -> Sequence[Rank]:
        """The started ranks, ordered by slot."""
        ranks = [rank for agent in self._agents for rank in agent.ranks.values()]
        return sorted(ranks, key=lambda rank: rank.slot)

    @property
    def is_finished(self) -> bool:
        """Whether no agent is running or expected."""
        is_expected = self.is_waiting_for_hosts or self._is_restarting
        return not is_expected and not any(agent.is_running for agent in self._agents)

    @property
    def has_checkpoint(self) -> bool:
        """Whether a running agent holds the commit of a rank."""
        return any(agent.has_checkpoint and agent.is_running for agent in self._agents)

    @property
    def is_waiting_for_hosts(self) -> bool:
        """Whether all members were lost with their hosts and discovery may find new ones."""
        return self._host_wait.is_pending

    # --- startup ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the agents. Their replies drive the rest of the startup."""
        for agent in self._agents:
            self._connect(agent)
        self._advance_startup()

    def _connect(self, agent: AgentHost) -> None:
        flags = [SERVERS_FLAG] if self._spec.servers_on_host(agent.index) > 0 else []
        argv = agent_argv(agent.host, self._ssh, *flags)
        on_message = partial(self._handle_message, agent)
        try:
            agent.link = AgentLink(argv, self._selector, on_message, self._heartbeats.interval_s)
        except OSError as error:
            agent.fail(f"{argv[0]} cannot be started: {error.strerror}")
        agent.set_timeout(self._ssh.hello_timeout_s)

    def _advance_startup(self) -> None:
        """Takes the next steps after a host has changed its stage or failed."""
        if self._is_killing:
            return
        self._preflight.advance()
        if self._has_started:
            self._start_late_hosts()
            return
        waiting = ", ".join(agent.name for agent in self._agents if not agent.is_checked)
        self._terminal.live(STDERR, f"hora: waiting for {waiting} …".encode() if waiting else b"")
        if waiting:
            return
        if errors := self._preflight.errors() or self._preflight.open_store(self._terminal.note):
            self._listener.on_start_failed(errors)
            self.kill()
            return
        self._has_started = True
        self._reset_notifier(self._spec.size)
        for agent in self._agents:
            self._start_ranks(agent)

    def _start_ranks(self, agent: AgentHost) -> None:
        for warning in self._preflight.take_warnings():
            self._terminal.note(warning)
        agent.stage = Stage.RUNNING
        agent.set_timeout(None)
        for chunk in file_chunks(self._spec.function_dir / CALL) if self._spec.function_dir else ():
            agent.send("call", **chunk)
        expected_ranks = agent.size
        if self._spec.elastic and self._spec.elastic.script:
            expected_ranks += self._limit_growth(self._capacity(agent.host) - agent.size)
        fields = self._preflight.start_fields(agent)
        agent.send("start", attempt=self._attempt, expected_ranks=expected_ranks, **fields)

    def _start_late_hosts(self) -> None:
        for agent in self._agents:
            if agent.stage is Stage.CHECKED and agent.is_late and agent.is_used:
                self._start_ranks(agent)
            elif agent.is_late and agent.errors and agent.is_running:
                self._terminal.note(f"{'; '.join(agent.errors)}; the job continues without it")
                agent.fail("not used")

    # --- restarts --------------------------------------------------------------------------------

    def begin_restart(self) -> None:
        """Asks the agents to terminate all ranks. ``tick`` replaces the lost hosts."""
        self._is_restarting = True
        if self._notifier:
            self._notifier.cancel()
        for agent in self._agents:
            agent.is_stopping = True
            agent.mark_signaled(signal.SIGTERM)
            agent.send("stop")

    def _replace_lost_hosts(self) -> None:
        for agent in self._agents:
            if agent.errors and not agent.is_dismissed:
                agent.is_dismissed = True
                self._terminal.note("; ".join(agent.errors))
                agent.fail("not used")
            used = {other.name for other in self._agents if other.is_running}
            size = len(agent.slots)
            free = (h for h in self._listed_hosts if h.name not in used and h.slots >= size)
            if not agent.is_running and (host := self._backoff.choose_replacement(free)):
                self._terminal.note(f"trying {host.name} for {format_ranks(agent.slots)}")
                self._agents[agent.index] = AgentHost(host, agent.index, agent.slots)
                self._connect(self._agents[agent.index])

    def describe_restart_delay(self) -> str:
        """Describes what ``finish_restart`` must wait for. Returns "" if there is nothing."""
        waiting = [agent for agent in self._agents if not agent.is_ready_for_attempt]
        slots = [slot for agent in waiting for slot in agent.slots]
        return f"a host for {format_ranks(slots)}" if slots else ""

    def finish_restart(self, attempt: int) -> None:
        """Restarts the store with a new key, and starts all ranks again."""
        self._is_restarting, self._attempt = False, attempt
        self.controller.on_new_attempt()
        try:
            self._preflight.renew_store(self._agents)
        except HoraError as error:
            self._listener.on_start_failed([str(error)])
            self.kill()
            return
        self._reset_notifier(self._spec.size)
        for agent in self._agents:
            agent.ranks = {}
            self._start_ranks(agent)

    def cancel_restart(self) -> None:
        """Gives up the restart that has begun."""
        self._is_restarting = False
        for agent in self._agents:
            agent.is_dismissed = True
            agent.send("shut_down")
            if agent.link and agent.stage < Stage.RUNNING:
                agent.link.kill()

    def _dismiss_agents_after_last_attempt(self) -> None:
        """Keeps the agents and their commits until no rank of any host can fail any more."""
        if all(agent.have_ranks_exited or not agent.is_running for agent in self._agents):
            for agent in self._agents:
                agent.dismiss()

    def _dismiss_idle_agents(self) -> None:
        """Ends the agents whose ranks have all exited and will not be replaced."""
        for agent in self._agents:
            may_restart = any(rank.slot in agent.slots for rank in self.controller.preempted)
            if agent.have_ranks_exited and not may_restart:
                agent.dismiss()

    # --- host discovery --------------------------------------------------------------------------

    @property
    def _accepts_hosts(self) -> bool:
        """Whether the job is at a point where discovered hosts can be added or removed."""
        is_training = bool(self._generations.members) or self.is_waiting_for_hosts
        return self._has_started and is_training

    @property
    def _used_slots(self) -> int:
        return sum(agent.size for agent in self._agents if agent.is_used)

    def _capacity(self, host: Host) -> int:
        """Returns how many ranks a listed host may run."""
        return self._ranks_per_host or host.slots

    def _update_hosts(self, hosts: Sequence[Host]) -> None:
        """Releases and adds ranks, so that each host has as many as it has slots."""
        if not self._accepts_hosts:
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

    def _limit_growth(self, count: int) -> int:
        """Returns how many of ``count`` further ranks ``--max-np`` allows."""
        max_size = self._spec.elastic.max_size if self._spec.elastic else None
        if max_size is None or count <= 0:
            return count
        return min(count, max_size - self._used_slots)

    def _shrink(self, agent: AgentHost, size: int) -> None:
        """Releases the last slots of a host, so that the others keep their GPUs."""
        slots = agent.slots[size : agent.size]
        agent.size = size
        self._generations.release(slots)
        outcome = "will be released"
        if self._spec.elastic and self._used_slots < self._spec.elastic.min_size:
            outcome += " once the job has enough other ranks for --min-np"
        if size:
            self._terminal.note(f"{agent.name} has fewer slots, so {format_ranks(slots)} {outcome}")
            return
        self._terminal.note(f"{agent.name} is no longer listed and {outcome}")
        if agent.link and agent.stage < Stage.RUNNING:
            agent.link.kill()

    def _grow(self, agent: AgentHost, count: int) -> None:
        """Adds ``count`` ranks to a running host, first in the slots that it has released."""
        reused = agent.slots[agent.size : agent.size + count]
        agent.size += count
        self._generations.retain(reused)
        for slot in reused:
            if not agent.ranks[slot].is_running:
                self.restart(slot)
        if slots := self._new_slots(count - len(reused), agent.index):
            agent.slots += slots
            for slot in slots:
                agent.add_rank(slot, 0, is_member=False)
            agent.send("add_slots", slots=slots, sizes=[len(each.slots) for each in self._agents])

    def _on_slots_refused(self, agent: AgentHost, slots: Sequence[int], reason: str) -> None:
        """Continues without slots that a running host cannot start, and gives it no others."""
        for slot in slots:
            rank = agent.ranks[slot]
            rank.is_released, rank.exit_code = True, 0
        if agent.max_size is None:
            agent.max_size = agent.slots.index(slots[0])
            agent.size = min(agent.size, agent.max_size)
            self._terminal.note(f"{agent.name}: {reason}. The job continues without its new slots")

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
        self._connect(agent)

    def _stop_discovery(self) -> None:
        self._host_wait.cancel()
        if self._discovery:
            self._discovery.close()
        self._discovery = None

    def _wait_for_hosts(self) -> None:
        timeout_s = self._host_timeout_s
        reason = f"timed out after {timeout_s:g} s waiting for hosts (--elastic-timeout)"
        if not self.is_waiting_for_hosts:
            self._host_wait.plan((timeout_s, partial(self._stop_waiting_for_hosts, reason)))

    def _stop_waiting_for_hosts(self, reason: str) -> None:
        self._stop_discovery()
        self._listener.on_host_lost(reason)

    def _exclude(self, agent: AgentHost, reason: str) -> None:
        """Disconnects a host for the rest of the job, which terminates its ranks."""
        self._backoff.excluded.add(agent.name)
        if agent.link:
            agent.link.fail(reason)

    # --- messages from agents --------------------------------------------------------------------

    def _handle_message(self, agent: AgentHost, message: dict[str, Any]) -> None:
        """Handles one message. Raises LookupError, TypeError or ValueError if it is invalid."""
        kind = message["kind"]
        if kind in ("hello", "checked"):
            self._preflight.handle_message(agent, message)
            self._advance_startup()
        elif kind == "started":
            self._on_rank_started(agent, int(message["slot"]), int(message["pid"]))
        elif kind == "start_failed":
            agent.start_failed = True
            self._listener.on_start_failed([f"{agent.name}: {message['reason']}"])
        elif kind == "slots_refused":
            self._on_slots_refused(agent, message["slots"], str(message["reason"]))
        elif kind == "exited":
            agent.has_checkpoint = bool(message["has_checkpoint"])
            self._on_ranks_exited(agent, message["ranks"])
        elif kind == "log":
            for line in str(message["text"]).splitlines():
                self._terminal.note(line.removeprefix("hora: "))
        elif kind == "probed":
            self._on_probed(agent, int(message["number"]), message["unreachable"])
        elif kind == "stopped":
            agent.is_stopping = False
        elif kind == "cancelled":
            agent.is_cancelled = True
        elif kind == "done" and self._has_started:
            agent.stage = Stage.DONE
            agent.survivors = str(message["survivors"])
        elif kind != "heartbeat":
            self._handle_rank_data(agent, agent.ranks[message["slot"]], message)

    def _handle_rank_data(self, agent: AgentHost, rank: Rank, data: dict[str, Any]) -> None:
        kind = data["kind"]
        if kind == "output":
            self._outputs.feed(rank.slot, int(data["fd"]), base64.b64decode(data["data"]))
        elif kind == "output_closed":
            self._outputs.close(rank.slot, int(data["fd"]))
        elif kind == "result" and self._spec.function_dir:
            append_chunk(self._spec.function_dir / result_file_name(rank.slot), data)
        elif kind == "rank_message":
            message = protocol.decode(str(data["message"]).encode())
            self.controller.handle_message(rank, message)
            self._watch_rendezvous(agent, message)
        else:
            raise ValueError(kind)

    def _on_rank_started(self, agent: AgentHost, slot: int, pid: int) -> None:
        if slot not in agent.slots:
            raise ValueError(slot)
        rank = agent.add_rank(slot, pid, is_member=slot not in agent.ranks and not agent.is_late)
        try:
            self._outputs.add(slot)
        except OSError as error:
            self._listener.on_start_failed([f"rank {slot} could not be started: {error}"])
            return
        self._listener.on_rank_started(rank)

    def _on_ranks_exited(self, agent: AgentHost, exits: Sequence[Sequence[Any]]) -> None:
        exited = []
        for slot, exit_code, oom_kills, eviction_reason in exits:
            rank = agent.ranks[slot]
            if agent.is_cancelled and rank.has_work_left and exit_code == 0:
                continue  # it was preempted, and is lost with its host
            rank.exit_code, rank.oom_kills = int(exit_code), int(oom_kills)
            rank.exit_report.eviction_reason = str(eviction_reason)
            exited.append(rank)
        failed = [rank for rank in exited if rank.exit_code and not rank.sent_signal]
        count = sum(not rank.exit_report.is_secondary for rank in failed)
        if self._backoff.record_failures(agent.name, count):
            total = self._backoff.failures[agent.name]
            self._exclude(agent, f"{total} ranks have failed there (--host-failures)")
        self._listener.on_ranks_exited(exited)

    # --- network partitions ----------------------------------------------------------------------

    def _watch_rendezvous(self, agent: AgentHost, message: protocol.Message) -> None:
        """Tests the network once ranks have left their group, and after each failed rendezvous."""
        partitions = self._partitions
        match message:
            case protocol.RendezvousComplete():
                agent.has_joined = True
                partitions.on_rendezvous_complete()
            case protocol.PeerUnreachable(rank) if peer := self._generations.process_of(rank):
                partitions.on_rank_report(agent, self._agent_of(peer.slot))
            case protocol.JoinRequest(_, joined) if not partitions.is_running:
                if not (joined and partitions.has_probed):
                    self._start_probe()

    def _start_probe(self) -> None:
        running = [a for a in self._agents if a.stage is Stage.RUNNING and a.is_running]
        hosts = [a for a in running if a.probe_address and a.link and not a.link.error]
        self._partitions.start(hosts, self._preflight.store_address)

    def _on_probed(self, agent: AgentHost, number: int, unreachable: Sequence[str]) -> None:
        verdict = self._partitions.on_result(agent, number, unreachable, self._generations.members)
        if verdict is None or self._is_killing:
            return
        for host, reason in verdict.excluded.items():
            self._exclude(host, reason)
        if verdict.store_host and verdict.store_host is not self._preflight.store_host:
            self._terminal.note(
                f"the store at {self._preflight.store_address} cannot be reached; moving it to "
                f"{verdict.store_host.name}"
            )
            self._preflight.store_host = verdict.store_host
            self._generations.has_ended = True  # the ranks must not retry at the old address

    # --- RankTransport ---------------------------------------------------------------------------

    def send(self, slot: int, message: protocol.Message) -> None:
        """Sends a message to a rank through its agent."""
        encoded = protocol.encode(message).decode()
        self._agent_of(slot).send("rank_message", slot=slot, message=encoded)

    def evict(self, slot: int, reason: str) -> None:
        """Asks the agent to kill a rank that keeps its peers waiting."""
        self._agent_of(slot).send("evict", slot=slot, reason=reason)

    def restart(self, slot: int) -> None:
        """Asks the agent to start a replacement. The pid is 0 until the agent reports it."""
        agent = self._agent_of(slot)
        if not agent.is_running:  # the host of a preempted rank may be gone by now
            return
        agent.add_rank(slot, 0, is_member=False)
        agent.send("restart", slot=slot)

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        """Reports an exited rank at the store, or to the agent that owns the endpoint."""
        if self._notifier:
            self._notifier.notify(peer)
        else:
            owner = self._preflight.store_host or self._agents[0]
            owner.send("abort_rendezvous", message=protocol.encode(peer).decode())

    def start_generation(self, generation: Generation) -> None:
        """Restarts the store with a new key and sends the generation to all agents."""
        self._host_wait.cancel()
        self._listener.on_new_generation(generation.size)
        hosts = [self._agents[index] for index, slots in enumerate(generation.hosts) if slots]
        try:
            store = self._preflight.renew_store(hosts)
        except HoraError as error:
            self._listener.on_start_failed([str(error)])
            return
        self._reset_notifier(generation.size)
        for agent in self._agents:
            agent.send(
                "generation", number=generation.number, hosts=generation.hosts,
                order=generation.order, hosts_store=agent is self._preflight.store_host, **store,
            )  # fmt: skip

    def _reset_notifier(self, size: int) -> None:
        if self._notifier:
            self._notifier.cancel()
        endpoint = self._preflight.store_endpoint
        self._notifier = (
            PeerFailureNotifier(endpoint, size, self._spec.settings) if endpoint else None
        )

    def _agent_of(self, slot: int) -> AgentHost:
        return next(agent for agent in self._agents if slot in agent.slots)

    # --- agent exits, timers and signals ---------------------------------------------------------

    def reap(self) -> Sequence[Rank]:
        """Reaps agents and the discovery script. Returns no ranks: the agents report rank exits."""
        statuses = dict(reap_children()[0])
        if self._discovery:
            self._discovery.on_reaped(statuses)
        for agent in self._agents:
            if agent.link and agent.link.is_running and agent.link.pid in statuses:
                agent.link.on_reaped(statuses[agent.link.pid])
                self._preflight.on_agent_exited()
                if self._partitions.is_running and agent.stage >= Stage.RUNNING:
                    self._start_probe()  # this agent will not report, and is no longer a target
                for rank in agent.unfinished_ranks:
                    rank.is_lost, rank.is_cancelled = True, agent.is_cancelled
                if self._is_killing or agent.has_finished:
                    self._on_host_finished(agent)
                elif agent.stage >= Stage.RUNNING:
                    self._on_host_lost(agent)
                else:
                    self._on_host_start_failed(agent, agent.link.error)
        return []

    def _on_host_finished(self, agent: AgentHost) -> None:
        if not agent.is_released and not self._spec.restarts:
            self._backoff.record_finished(agent.name)
        was_last = agent.is_late and not any(other.is_used for other in self._agents)
        if self.is_waiting_for_hosts and was_last:
            self._stop_waiting_for_hosts(f"the ranks on {agent.name} exited before the rendezvous")

    def _on_host_start_failed(self, agent: AgentHost, error: str) -> None:
        self._backoff.record_loss(agent.name)
        if not agent.errors:
            agent.fail(error)
        elif not agent.is_late:
            return  # the startup has already handled this failure
        self._advance_startup()

    def _on_host_lost(self, agent: AgentHost) -> None:
        self._backoff.record_loss(agent.name)
        self._backoff.record_failures(agent.name, len(agent.unfinished_ranks))
        may_return = self._discovery is not None and agent.name not in self._backoff.excluded
        may_wait = may_return and self._accepts_hosts
        self.controller.on_ranks_exited(agent.unfinished_ranks)
        if may_wait and not self._generations.members:
            self._wait_for_hosts()
            self._terminal.note(agent.describe_loss())
            self._terminal.note(_NO_RANK_LEFT.format(self._host_timeout_s))
        elif self._spec.restarts and agent.have_ranks_exited:  # only a restart needs this host
            self._terminal.note(agent.describe_loss())
        else:
            self._listener.on_host_lost(agent.describe_loss())

    def seconds_left(self) -> float | None:
        """Returns the time until the next heartbeat or timeout, or None if there is none."""
        timeouts = [self._host_wait.seconds_left(), _RETRY_S if self._is_restarting else None]
        if self._discovery and self._accepts_hosts:
            timeouts.append(self._discovery.seconds_left())
        for agent in self._agents:
            if agent.link and agent.is_running:
                timeouts += [agent.seconds_left(), agent.link.seconds_left()]
        return min_timeout(*timeouts)

    def tick(self) -> None:
        """Sends heartbeats, runs discovery and handles the hosts that have timed out."""
        self._host_wait.tick()
        if self._discovery and self._accepts_hosts:
            self._discovery.tick()
        if self._is_restarting:
            self._replace_lost_hosts()
        elif self._spec.restarts and self._has_started:
            self._dismiss_agents_after_last_attempt()
        else:
            self._dismiss_idle_agents()
        for agent in self._agents:
            if agent.link is None or not agent.is_running:
                continue
            if agent.is_late and not agent.is_checked and not self._accepts_hosts:
                agent.link.kill()  # the job has finished without this host
            agent.link.set_reading(self._outputs.is_reading or self._is_killing)
            is_awaited = bool(self._spec.restarts) or self._generations.is_waiting_for(agent.slots)
            agent.check_silence(self._heartbeats, is_awaited, self._terminal.note)
            if agent.seconds_left() == 0:
                agent.set_timeout(None)
                if self._is_killing or self._has_started:
                    agent.link.kill()
                elif not agent.is_checked:
                    agent.fail(self._preflight.describe_timeout(agent))
                    self._advance_startup()

    def signal(self, signum: int) -> None:
        """Forwards a signal. Before the ranks run, a termination signal aborts the startup."""
        if signum not in (*FORWARDED_SIGNALS, *JOB_CONTROL.values()):
            self._stop_discovery()
        if self._has_started:
            for agent in self._agents:
                # scancel also signals srun, which may kill the agent before the agent reports its
                # signal.
                agent.is_cancelled |= signum == signal.SIGTERM and bool(agent.host.srun)
                agent.send("signal", number=signum)
        elif signum not in FORWARDED_SIGNALS:
            self.kill()

    def terminate(self) -> None:
        """Sends SIGTERM to every rank."""
        self._stop_discovery()
        if not self._has_started:
            self.kill()
        for agent in self._agents:
            agent.mark_signaled(signal.SIGTERM)
            agent.send("terminate")

    def kill(self) -> None:
        """Asks the agents to kill all processes. Disconnects those that do not finish in time."""
        self._is_killing = True
        self._stop_discovery()
        self._terminal.live(STDERR, b"")
        for agent in self._agents:
            if agent.link is None:
                continue
            if agent.stage >= Stage.RUNNING:
                agent.mark_signaled(signal.SIGKILL)
                agent.send("kill")
                agent.set_timeout(_KILL_TIMEOUT_S)
            else:
                agent.link.kill()

    def describe_survivors(self) -> str:
        """Describes the processes that agents could not kill, and the agents that did not reply."""
        parts = [f"{agent.name}: {agent.survivors}" for agent in self._agents if agent.survivors]
        parts += [f"no answer from {agent.name}" for agent in self._agents if agent.is_running]
        return "; ".join(parts)

    def close(self) -> None:
        """Closes the remaining connections and the store."""
        self._stop_discovery()
        if self._notifier:
            self._notifier.cancel()
        for agent in self._agents:
            if agent.link:
                agent.link.kill()
        self._preflight.close()
