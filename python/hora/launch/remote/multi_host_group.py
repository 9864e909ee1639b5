"""The worker group of a multi-host job, which runs one agent on each host."""

# mypy: enable-error-code="exhaustive-match"

from __future__ import annotations

import os
import selectors
from collections.abc import Mapping, Sequence
from typing import Any

from hora.config.env_vars import get_seconds
from hora.errors import HoraError
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.discovery import Discovery
from hora.launch.elastic.generations import Generation, Generations
from hora.launch.elastic.host_backoff import HostBackoff
from hora.launch.options.job_spec import JobSpec, MultiHostSpec
from hora.launch.options.slurm_allocation import agent_step_environment
from hora.launch.output.streams import RankOutputs
from hora.launch.output.terminal import STDERR, Terminal
from hora.launch.ranks.event_loop import min_timeout
from hora.launch.ranks.peer_failure_notifier import PeerFailureNotifier
from hora.launch.ranks.process_tree import reap_children
from hora.launch.ranks.signals import FORWARDED_SIGNALS, JOB_CONTROL
from hora.launch.ranks.worker_group import Rank, WorkerGroupListener
from hora.launch.remote import agent_messages as messages
from hora.launch.remote.agent_host import AgentHost, Stage
from hora.launch.remote.agent_link import AgentLink
from hora.launch.remote.agent_protocol import SERVERS_FLAG, HeartbeatTimeouts
from hora.launch.remote.function_transfer import CALL, append_chunk, file_chunks, result_file_name
from hora.launch.remote.host_replacer import HostReplacer
from hora.launch.remote.host_scaler import HostScaler
from hora.launch.remote.partitions import PartitionDetector
from hora.launch.remote.preflight import Preflight
from hora.launch.remote.ssh import agent_argv
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT

_KILL_TIMEOUT_S = 5.0  # delay from the "kill" message to closing the connection
_RETRY_S = 0.25  # how often a restart looks for a host to try


class MultiHostGroup:
    """The ``WorkerGroup``, ``RankTransport`` and ``HostTransport`` that owns agents and store.

    It passes the agents' messages to the classes that decide, and carries out their decisions. No
    rank starts until all hosts have passed their checks. The initial agents are forked before the
    store starts, because the store has its own thread.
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
        environ = {**os.environ, **spec.settings}
        elastic = spec.elastic
        self.controller = ElasticController(spec.layout, self, elastic, spec.start_timeout_s)
        self._spec = spec
        self._ssh = spec.cluster.ssh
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
        self._backoff = HostBackoff(elastic.host_failures if elastic else None)
        self._scaler = HostScaler(
            self._agents,
            self.controller.generations,  # only a job without discovery replaces this object
            self._backoff,
            self,
            elastic=elastic,
            ranks_per_host=spec.cluster.ranks_per_host,
            timeout_s=get_seconds(ELASTIC_TIMEOUT, environ),
        )
        listed = (*spec.cluster.standby, *spec.cluster.hosts)
        self._replacer = HostReplacer(self._agents, listed, self._backoff, self.connect, self.note)
        self._discovery: Discovery | None = None
        if elastic and elastic.script:
            self._discovery = Discovery(elastic.script, selector, self._scaler.update, self.note)
        self._notifier: PeerFailureNotifier | None = None  # None unless the store is here
        self._has_started = False
        self._is_killing = False
        self._is_restarting = False
        self._attempt = 0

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
        return self._scaler.is_waiting_for_hosts

    # --- startup ---------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the agents. Their replies drive the rest of the startup."""
        for agent in self._agents:
            self.connect(agent)
        self._advance_startup()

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
        self._scaler.start()
        self._reset_notifier(self._spec.size)
        for agent in self._agents:
            self._start_ranks(agent)

    def _start_ranks(self, agent: AgentHost) -> None:
        for warning in self._preflight.take_warnings():
            self._terminal.note(warning)
        for chunk in file_chunks(self._spec.function_dir / CALL) if self._spec.function_dir else ():
            agent.send(messages.CallChunk(chunk))
        expected_ranks = self._scaler.expected_ranks(agent)
        agent.start(self._preflight.start_message(agent, self._attempt, expected_ranks))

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
            agent.stop_attempt()

    def describe_restart_delay(self) -> str:
        """Describes what ``finish_restart`` must wait for. Returns "" if there is nothing."""
        return self._replacer.describe_delay()

    def finish_restart(self, attempt: int) -> None:
        """Restarts the store with a new key, and starts all ranks again."""
        self._is_restarting = False
        self._attempt = attempt
        self.controller.on_new_attempt()
        try:
            self._preflight.renew_store(self._agents)
        except HoraError as error:
            self._listener.on_start_failed([str(error)])
            self.kill()
            return
        self._reset_notifier(self._spec.size)
        for agent in self._agents:
            self._start_ranks(agent)

    def cancel_restart(self) -> None:
        """Gives up the restart that has begun."""
        self._is_restarting = False
        for agent in self._agents:
            agent.cancel_restart()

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

    # --- HostTransport and discovery -------------------------------------------------------------

    def connect(self, agent: AgentHost) -> None:
        """Starts the agent of a host. A failure becomes an error of that host."""

        def on_line(line: Mapping[str, Any]) -> None:
            self._handle_message(agent, messages.decode_from_agent(line))

        flags = [SERVERS_FLAG] if self._spec.servers_on_host(agent.index) > 0 else []
        argv = agent_argv(agent.host, self._ssh, *flags)
        env = agent_step_environment(os.environ) if agent.host.srun else None
        try:
            link = AgentLink(argv, self._selector, on_line, self._heartbeats.interval_s, env)
        except OSError as error:
            agent.fail(f"{argv[0]} cannot be started: {error.strerror}")
            return
        agent.on_connecting(link, self._ssh.hello_timeout_s)

    def note(self, text: str) -> None:
        """Prints a line for the user."""
        self._terminal.note(text)

    def stop_waiting_for_hosts(self, reason: str) -> None:
        """Ends the discovery, and thereby a job that has no rank left."""
        self._stop_discovery()
        self._listener.on_host_lost(reason)

    def _stop_discovery(self) -> None:
        self._scaler.stop()
        if self._discovery:
            self._discovery.close()
        self._discovery = None

    def _exclude(self, agent: AgentHost, reason: str) -> None:
        """Disconnects a host for the rest of the job, which terminates its ranks."""
        self._backoff.excluded.add(agent.name)
        agent.disconnect(reason)

    # --- messages from agents --------------------------------------------------------------------

    def _handle_message(self, agent: AgentHost, message: messages.FromAgent) -> None:
        """Handles one message. Raises LookupError or ValueError if it contradicts the state."""
        if isinstance(message, messages.HostReport):
            self._handle_host_report(agent, message)
        elif isinstance(message, messages.ProcessReport):
            self._handle_process_report(agent, message)
        elif not isinstance(message, messages.Heartbeat):
            self._handle_rank_data(agent, agent.ranks[message.slot], message)

    def _handle_host_report(self, agent: AgentHost, message: messages.HostReport) -> None:
        match message:
            case messages.Hello():
                self._preflight.on_hello(agent, message)
                self._advance_startup()
            case messages.Checked():
                self._preflight.on_checked(agent, message)
                self._advance_startup()
            case messages.Probed():
                self._on_probed(agent, message)
            case messages.Log():
                for line in message.text.splitlines():
                    self._terminal.note(line.removeprefix("hora: "))
            case messages.Stopped():
                agent.on_stopped()
            case messages.Cancelled():
                agent.on_cancelled()
            case messages.Done():
                if not self._has_started:
                    raise ValueError("the job has not started")
                agent.on_done(message.survivors)

    def _handle_process_report(self, agent: AgentHost, message: messages.ProcessReport) -> None:
        match message:
            case messages.Started():
                self._on_rank_started(agent.on_rank_started(message.slot, message.pid))
            case messages.StartFailed():
                agent.on_start_failed()
                self._listener.on_start_failed([f"{agent.name}: {message.reason}"])
            case messages.SlotsRefused():
                self._scaler.on_slots_refused(agent, message.slots, message.reason)
            case messages.Exited():
                self._on_ranks_exited(agent, agent.on_ranks_exited(message))

    def _handle_rank_data(self, agent: AgentHost, rank: Rank, message: messages.RankData) -> None:
        match message:
            case messages.Output():
                self._outputs.feed(rank.slot, message.fd, message.data)
            case messages.OutputClosed():
                self._outputs.close(rank.slot, message.fd)
            case messages.ResultChunk():
                if not self._spec.function_dir:
                    raise ValueError("the job runs no function")
                append_chunk(self._spec.function_dir / result_file_name(rank.slot), message.data)
            case messages.RankMessage():
                self.controller.handle_message(rank, message.message)
                self._watch_rendezvous(agent, message.message)

    def _on_rank_started(self, rank: Rank) -> None:
        try:
            self._outputs.add(rank.slot)
        except OSError as error:
            self._listener.on_start_failed([f"rank {rank.slot} could not be started: {error}"])
            return
        self._listener.on_rank_started(rank)

    def _on_ranks_exited(self, agent: AgentHost, exited: Sequence[Rank]) -> None:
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
                agent.on_rendezvous_complete()
                partitions.on_rendezvous_complete()
            case protocol.PeerUnreachable(rank) if peer := self._generations.process_of(rank):
                partitions.on_rank_report(agent, self._agent_of(peer.slot))
            case protocol.JoinRequest(_, joined) if not partitions.is_running:
                if not (joined and partitions.has_probed):
                    self._start_probe()
            case _:
                pass

    def _start_probe(self) -> None:
        running = [a for a in self._agents if a.stage is Stage.RUNNING and a.is_running]
        hosts = [a for a in running if a.offers.probe and a.link and not a.link.error]
        self._partitions.start(hosts, self._preflight.store_address)

    def _on_probed(self, agent: AgentHost, result: messages.Probed) -> None:
        members = self._generations.members
        verdict = self._partitions.on_result(agent, result.number, result.unreachable, members)
        if verdict is None or self._is_killing:
            return
        for host, reason in verdict.excluded.items():
            self._exclude(host, reason)
        if verdict.store_host and verdict.store_host is not self._preflight.store_host:
            self._terminal.note(
                f"the store at {self._preflight.store_address} cannot be reached; moving it to "
                f"{verdict.store_host.name}"
            )
            self._preflight.move_store(verdict.store_host)
            self._generations.has_ended = True  # the ranks must not retry at the old address

    # --- RankTransport ---------------------------------------------------------------------------

    def send(self, slot: int, message: protocol.Message) -> None:
        """Sends a message to a rank through its agent."""
        self._agent_of(slot).send(messages.RankMessage(slot, message))

    def evict(self, slot: int, reason: str) -> None:
        """Asks the agent to kill a rank that keeps its peers waiting."""
        self._agent_of(slot).send(messages.Evict(slot, reason))

    def restart(self, slot: int) -> None:
        """Asks the agent to start a replacement."""
        self._agent_of(slot).restart(slot)

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        """Reports an exited rank at the store, or to the agent that owns the endpoint."""
        if self._notifier:
            self._notifier.notify(peer)
        else:
            owner = self._preflight.store_host or self._agents[0]
            owner.send(messages.AbortRendezvous(peer))

    def start_generation(self, generation: Generation) -> None:
        """Restarts the store with a new key and sends the generation to all agents."""
        self._scaler.on_new_generation()
        self._listener.on_new_generation(generation.slots)
        hosts = [self._agents[index] for index, slots in enumerate(generation.hosts) if slots]
        try:
            self._preflight.renew_store(hosts)
        except HoraError as error:
            self._listener.on_start_failed([str(error)])
            return
        self._reset_notifier(generation.size)
        key = self._preflight.job_key
        store = self._preflight.store_address
        for agent in self._agents:
            hosts_store = agent is self._preflight.store_host
            agent.send(messages.NewGeneration(generation, key, store, hosts_store))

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
                agent.on_reaped(statuses[agent.link.pid])
                self._preflight.on_agent_exited()
                if self._partitions.is_running and agent.stage >= Stage.RUNNING:
                    self._start_probe()  # this agent will not report, and is no longer a target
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
        self._scaler.on_host_finished(agent)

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
        may_wait = self._scaler.may_wait_after_loss(agent)
        self.controller.on_ranks_exited(agent.unfinished_ranks)
        if may_wait and not self._generations.members:
            self._terminal.note(agent.describe_loss())
            self._scaler.wait_for_hosts()
        elif self._spec.restarts and agent.have_ranks_exited:  # only a restart needs this host
            self._terminal.note(agent.describe_loss())
        else:
            self._listener.on_host_lost(agent.describe_loss())

    def seconds_left(self) -> float | None:
        """Returns the time until the next heartbeat or timeout, or None if there is none."""
        timeouts = [self._scaler.seconds_left(), _RETRY_S if self._is_restarting else None]
        if self._discovery and self._scaler.accepts_hosts:
            timeouts.append(self._discovery.seconds_left())
        for agent in self._agents:
            if agent.link and agent.is_running:
                timeouts += [agent.seconds_left(), agent.link.seconds_left()]
        return min_timeout(*timeouts)

    def tick(self) -> None:
        """Sends heartbeats, runs discovery and handles the hosts that have timed out."""
        self._scaler.tick()
        if self._discovery and self._scaler.accepts_hosts:
            self._discovery.tick()
        if self._is_restarting:
            self._replacer.replace_lost_hosts()
        elif self._spec.restarts and self._has_started:
            self._dismiss_agents_after_last_attempt()
        else:
            self._dismiss_idle_agents()
        for agent in self._agents:
            if agent.link is None or not agent.is_running:
                continue
            if agent.is_late and not agent.is_checked and not self._scaler.accepts_hosts:
                agent.disconnect()  # the job has finished without this host
            agent.link.set_reading(self._outputs.is_reading or self._is_killing)
            is_awaited = bool(self._spec.restarts) or self._generations.is_waiting_for(agent.slots)
            agent.check_silence(self._heartbeats, is_awaited, self._terminal.note)
            if agent.take_timeout():
                if self._is_killing or self._has_started:
                    agent.disconnect()
                elif not agent.is_checked:
                    agent.fail(self._preflight.describe_timeout(agent))
                    self._advance_startup()

    def signal(self, signum: int) -> None:
        """Forwards a signal. Before the ranks run, a termination signal aborts the startup."""
        if signum not in (*FORWARDED_SIGNALS, *JOB_CONTROL.values()):
            self._stop_discovery()
        if self._has_started:
            for agent in self._agents:
                agent.forward_signal(signum)
        elif signum not in FORWARDED_SIGNALS:
            self.kill()

    def terminate(self) -> None:
        """Sends SIGTERM to every rank."""
        self._stop_discovery()
        if not self._has_started:
            self.kill()
        for agent in self._agents:
            agent.terminate()

    def kill(self) -> None:
        """Asks the agents to kill all processes. Disconnects those that do not finish in time."""
        self._is_killing = True
        self._stop_discovery()
        self._terminal.live(STDERR, b"")
        for agent in self._agents:
            agent.kill(_KILL_TIMEOUT_S)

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
            agent.disconnect()
        self._preflight.close()
