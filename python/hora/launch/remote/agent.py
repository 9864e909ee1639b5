"""The agent, which runs the ranks of one host on behalf of the launcher.

The launcher starts it through ssh or srun, or directly on its own host, and exchanges messages with
it over stdin and stdout. The agent kills all ranks when that connection closes or times out. In
a Slurm job, they first get SIGTERM and their grace period.
"""

# mypy: enable-error-code="exhaustive-match"

from __future__ import annotations

import os
import selectors
import signal
import socket
import sys
import time
from functools import partial

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora._internal.running_clock import RunningClock
from hora.errors import HoraError
from hora.launch.output.pipes import BACKLOG_LIMIT_BYTES, OutputPipes, PipeReader
from hora.launch.output.terminal import STDOUT, DescriptorWriter
from hora.launch.parameter_servers.monitor import ServerMonitor
from hora.launch.parameter_servers.start import SERVERS, format_servers
from hora.launch.ranks.environment import HostEnvironment, job_environment
from hora.launch.ranks.event_loop import handle_ready, min_timeout
from hora.launch.ranks.exit_status import count_oom_kills
from hora.launch.ranks.local_ranks import HostSlots, LocalRanks
from hora.launch.ranks.rank_process import RankProcess
from hora.launch.ranks.shutdown_schedule import ShutdownSchedule
from hora.launch.ranks.signals import FORWARDED_SIGNALS, JOB_CONTROL, SignalPipe
from hora.launch.remote import agent_messages as messages
from hora.launch.remote.agent_protocol import (
    SERVERS_FLAG,
    SRUN_FLAG,
    HeartbeatTimeouts,
    MessageReader,
    ProtocolError,
    encode,
)
from hora.launch.remote.connectivity_probe import ConnectivityProbe, answer_probe
from hora.launch.remote.function_transfer import CALL, FunctionTransfer, append_chunk
from hora.launch.remote.host_checks import HostCheckResult, address_of, check_host, host_identity
from hora.launch.supervisor.supervisor import run_supervised
from hora.membership import launcher_protocol as protocol
from hora.membership import native
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import RendezvousEndpoint
from hora.membership.offers import export_network_settings, first_routable
from hora.membership.restarts import allows_restarts
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import write_secret_to_memfd
from hora.membership.store import split_endpoint, start_store
from hora.membership.topology import HostLayout
from hora.version import __version__

_STDIN = 0
_KILL_TIMEOUT_S = 10.0
_EXIT_LAUNCHER_LOST = 1


def main() -> None:
    """Sends ``Hello`` and serves the launcher until all ranks and their descendants have exited."""
    os.write(STDOUT, _encode(_hello()))
    monitor = ServerMonitor(capture_log=True) if SERVERS_FLAG in sys.argv else None
    code = run_supervised(lambda parent_fd: Agent(parent_fd, monitor).run())
    if monitor:
        monitor.close()
    sys.exit(code)


def _hello() -> messages.Hello:
    if SRUN_FLAG in sys.argv:  # Slurm lists each node once, so no identity is needed
        identity = ""
        address = os.environ.get("SLURM_LAUNCH_NODE_IPADDR", "")
    else:
        identity = host_identity()
        connection = os.environ.get("SSH_CONNECTION", "").split()  # client, port, server, port
        address = connection[2] if len(connection) == 4 else ""
    return messages.Hello(__version__, sys.executable, address, identity)


def _encode(message: messages.FromAgent) -> bytes:
    return encode(messages.kind_of(message), **messages.fields_of(message))


class Agent:
    """Owns the ranks of this host and the connection to the launcher. Main thread only.

    It waits indefinitely for healthy ranks and a live launcher. Every other wait has a timeout.
    """

    def __init__(self, parent_fd: int, monitor: ServerMonitor | None) -> None:
        self._parent_fd = parent_fd
        self._monitor = monitor
        self._selector = selectors.DefaultSelector()
        self._signals = SignalPipe()
        self._ranks = LocalRanks(self._selector, self._forward_message)
        self._pipes = OutputPipes(self._selector, self._forward_output, self._on_output_closed)
        self._writer = DescriptorWriter(STDOUT, self._selector, lambda *_: self._on_launcher_lost())
        self._reader = MessageReader("check")
        self._schedule = ShutdownSchedule()
        self._request: messages.Check | None = None  # the launcher's first message
        self._checks = HostCheckResult()
        self._store_offer = ""  # of the current generation; empty if the job has no store
        self._function: FunctionTransfer | None = None  # only under hora.run
        self._grace_s = 0.0
        self._host_index = 0
        self._heartbeats = HeartbeatTimeouts()  # until ``Check`` sets them
        self._clock = RunningClock(self._heartbeats.interval_s)
        self._probe: ConnectivityProbe | None = None
        self._store: native.StoreServer | None = None  # only if the launcher has moved it here
        self._oom_kills_at_start = count_oom_kills()
        self._has_started = self._has_terminated = self._is_in_slurm_job = False
        self._refusal: str | None = None  # why this host can start no further slots
        self._is_launcher_lost = self._is_abandoned = False
        self._is_shutting_down = False  # no more ranks will be started
        self._is_stopping = False  # the launcher waits for ``Stopped``
        self._cancel_signal = 0  # the signal that removes this host from a job that continues
        self._last_sent = time.monotonic()
        self._last_received = self._clock.now()
        self._stdin = PipeReader(_STDIN, self._selector, self._on_stdin, self._on_launcher_lost)
        self._selector.register(self._signals, selectors.EVENT_READ, self._handle_signals)
        self._selector.register(parent_fd, selectors.EVENT_READ, self._on_parent_lost)
        if monitor:
            self._server_log = PipeReader(monitor.log_fd, self._selector, self._forward_server_log)

    @property
    def _config(self) -> messages.Check:
        assert self._request  # the reader skips everything before it
        return self._request

    def run(self) -> int:
        """Runs until shutdown. Returns 0 if the launcher has received every rank's exit status."""
        while not self._is_shutting_down or (self._has_started and not self._ranks.is_finished):
            self._poll_once()
            if self._is_abandoned:
                break
        self._ranks.close()
        self._close_store()
        self._pipes.finish()
        if self._function:
            self._function.close()
        self._send(messages.Done(self._ranks.describe_survivors() if self._has_started else ""))
        self._writer.pump()
        while self._writer.backlog_bytes and not self._is_launcher_lost:
            self._poll_once()
        if self._cancel_signal:
            return 128 + self._cancel_signal
        return _EXIT_LAUNCHER_LOST if self._is_launcher_lost else 0

    def _poll_once(self) -> None:
        interval_s = self._heartbeats.interval_s
        heartbeat_s = max(0.0, self._last_sent + interval_s - time.monotonic())
        timers = (self._schedule, self._ranks, self._probe)
        timeouts = (timer.seconds_left() for timer in timers if timer)
        handle_ready(self._selector, min_timeout(heartbeat_s, *timeouts))
        if time.monotonic() - self._last_sent >= interval_s:
            self._send(messages.Heartbeat())
        if self._clock.now() - self._last_received >= self._heartbeats.launcher_s:
            self._on_launcher_lost()
        if self._probe:
            self._probe.tick()
        self._ranks.tick()
        if self._is_stopping and self._ranks.is_stopped and not self._is_shutting_down:
            self._is_stopping = False
            self._pipes.finish()
            self._send(messages.Stopped())
        self._schedule.tick()
        self._writer.pump()
        self._pipes.set_reading(self._writer.backlog_bytes < BACKLOG_LIMIT_BYTES)

    # --- to the launcher -------------------------------------------------------------------------

    def _send(self, message: messages.FromAgent) -> None:
        self._last_sent = time.monotonic()
        self._writer.write(_encode(message))

    def _forward_output(self, slot: int, fd: int, data: bytes) -> None:
        self._send(messages.Output(slot, fd, data))

    def _on_output_closed(self, slot: int, fd: int) -> None:
        self._send(messages.OutputClosed(slot, fd))

    def _forward_message(self, rank: RankProcess, message: protocol.Message) -> None:
        self._send(messages.RankMessage(rank.slot, message))

    def _forward_server_log(self, data: bytes) -> None:
        self._send(messages.Log(data.decode(errors="replace")))

    # --- from the launcher -----------------------------------------------------------------------

    def _on_stdin(self, data: bytes) -> None:
        self._last_received = self._clock.now()
        try:
            for line in self._reader.feed(data):
                self._handle_message(messages.decode_from_launcher(line))
        except ProtocolError:
            self._stdin.stop()

    def _handle_message(self, message: messages.FromLauncher) -> None:
        match message:
            case messages.Check():
                self._check(message)
            case messages.CallChunk():
                self._function = self._function or FunctionTransfer()
                append_chunk(self._function.path / CALL, message.data)
            case messages.Start():
                self._start(message)
            case messages.NewGeneration():
                self._start_generation(message)
            case messages.RankMessage():
                self._ranks.send(message.slot, message.message)
            case messages.AbortRendezvous():
                self._ranks.abort_rendezvous(message.peer)
            case messages.Probe():
                self._start_probe(message)
            case messages.Heartbeat():
                pass  # every message resets the silence
            case _:
                self._handle_command(message)

    def _handle_command(self, message: messages.ProcessCommand) -> None:
        """Handles the messages that restart, signal or end processes."""
        match message:
            case messages.Restart():
                self._restart(message.slot)
            case messages.AddSlots():
                self._add_slots(HostLayout(tuple(message.sizes)), message.slots)
            case messages.Stop():
                self._is_stopping = True
                self._ranks.stop_attempt(self._grace_s)
            case messages.Evict():
                self._ranks.evict(message.slot, message.reason)
            case messages.Signal():
                self._forward_signal(message.number)
            case messages.Terminate():
                self._ranks.terminate()
            case messages.Kill():
                self._kill()
            case messages.ShutDown():
                self._shut_down()

    def _check(self, request: messages.Check) -> None:
        self._request = request
        self._store_offer = request.store
        self._heartbeats = request.heartbeats
        self._clock.period_s = self._heartbeats.interval_s
        export_network_settings(request.variables.overrides)
        self._checks = checks = check_host(request)
        for listener in checks.probe_listeners.sockets if checks.probe_listeners else ():
            listener.setblocking(False)
            self._selector.register(listener, selectors.EVENT_READ, partial(answer_probe, listener))
        self._send(checks.to_message())

    def _start_probe(self, request: messages.Probe) -> None:
        def report(unreachable: list[str]) -> None:
            self._send(messages.Probed(request.number, unreachable))

        if self._probe:
            self._probe.close()
        self._probe = ConnectivityProbe(self._selector, request.targets, request.timeout_s, report)

    def _start(self, request: messages.Start) -> None:
        placement = request.placement
        self._has_started = True
        self._grace_s = request.grace_s
        self._is_in_slurm_job = request.is_in_slurm_job
        self._host_index = placement.index
        layout = HostLayout(tuple(placement.sizes))
        env = self._job_environment(request, layout)
        if self._monitor:
            self._monitor.start(self._checks.server_addresses, env)
        if placement.is_late:
            endpoint = RendezvousEndpoint.for_late_join()
        else:
            endpoint = self._open_endpoint(request.key, layout.size, 1)
        command = self._config.command
        if self._function:  # the last argument is the launcher's own directory
            command = [*command[:-1], str(self._function.path)]
        if error := self._ranks.start_ranks(
            HostSlots(layout, placement.index, placement.slots),
            command,
            env,
            endpoint,
            stdin_slot=None,
            on_started=self._on_rank_started,
            as_slurm_tasks=SRUN_FLAG in sys.argv,
            attempt=request.attempt,
        ):
            self._is_shutting_down = True
            self._send(messages.StartFailed(error))
        self._reap()

    def _job_environment(self, request: messages.Start, layout: HostLayout) -> dict[str, str]:
        """Returns the environment that the ranks of this host share."""
        address, port = split_endpoint(first_routable(request.master, self._checks.store_host))
        host = HostEnvironment(
            layout,
            request.placement.index,
            request.placement.name,
            address,
            port,
            request.horovod,
            expected_ranks=request.placement.expected_ranks,
        )
        variables = self._config.variables
        inherited = {**variables.exported, **os.environ, **variables.forwarded}
        env = job_environment(inherited, variables.settings, host)
        if request.servers_key:
            env[SECRET_FILE] = write_secret_to_memfd(request.servers_key)
        if request.servers:
            env[SERVERS] = format_servers(request.servers)
        return env

    def _add_slots(self, layout: HostLayout, slots: list[int]) -> None:
        # Local ranks are consecutive, so the slots after a refused one are refused too.
        if self._refusal is None:
            self._refusal = self._ranks.add_slots(layout, slots)
        if self._refusal is not None:
            started = {rank.slot for rank in self._ranks.ranks}
            refused = [slot for slot in slots if slot not in started]
            self._send(messages.SlotsRefused(refused, self._refusal))

    def _restart(self, slot: int) -> None:
        try:
            self._ranks.restart(slot)
        except OSError as error:
            self._send(messages.StartFailed(f"rank {slot} could not be started: {error}"))

    def _start_generation(self, request: messages.NewGeneration) -> None:
        generation = request.generation
        self._store_offer = request.store
        self._close_store()
        if request.hosts_store:
            self._open_store(request.key)
        if self._has_started:  # otherwise this host's ranks will join a later generation
            endpoint = self._open_endpoint(request.key, generation.size, generation.number)
            self._ranks.assign(generation.topologies(self._host_index), endpoint)

    def _open_store(self, key: messages.JobKey) -> None:
        address, port = split_endpoint(address_of(self._checks.store_port))
        settings = self._config.variables.overrides
        raise_descriptor_limit(None)
        try:
            self._store = start_store(address, port, key.job_id, key.key, settings)
        except HoraError as error:
            self._send(messages.StartFailed(str(error)))

    def _close_store(self) -> None:
        if self._store:
            self._store.close()
        self._store = None

    def _open_endpoint(
        self, key: messages.JobKey, size: int, generation: int
    ) -> RendezvousEndpoint:
        """Returns the endpoint of a generation, each of which has its own key."""
        if not self._store_offer:
            return RendezvousEndpoint.on_this_host(size, key.job_id, key.key, generation)
        return RendezvousEndpoint(
            key.job_id,
            key.key,
            store=self._store_offer,
            interfaces=tuple(self._config.interfaces),
            generation=generation,
        )

    def _on_rank_started(self, rank: RankProcess) -> None:
        self._pipes.finish_rank(rank.slot)  # the pipes of the replaced process
        self._send(messages.Started(rank.slot, rank.pid))
        self._pipes.add(rank.slot, *rank.take_pipes())

    # --- signals and shutdown --------------------------------------------------------------------

    def _handle_signals(self) -> None:
        for signum in self._signals.read():
            if signum == signal.SIGCHLD:
                self._reap()
            elif signum in FORWARDED_SIGNALS:
                self._ranks.signal(signum)
            elif signum in JOB_CONTROL:
                self._ranks.signal(JOB_CONTROL[signal.Signals(signum)])
            else:
                self._cancel(signum)

    def _cancel(self, signum: int) -> None:
        """Terminates the ranks after a termination signal, such as the one that scancel sends."""
        self._send(messages.Cancelled())
        settings = self._request.variables.settings if self._request else {}
        if ELASTIC_TIMEOUT in settings or allows_restarts(settings):
            self._cancel_signal = signum
            self._shut_down()
            text = f"its ranks have {self._grace_s:g} s to exit (--grace-period)"
            host = socket.gethostname()
            self._send(messages.Log(f"{host} received a termination signal: {text}"))
        self._forward_signal(signal.SIGTERM)
        self._schedule.plan((self._grace_s, self._kill))

    def _forward_signal(self, signum: int) -> None:
        """Forwards SIGTERM only once, because schedulers send it to the launcher and the agents."""
        if signum != signal.SIGTERM:
            self._ranks.signal(signum)
        elif not self._has_terminated:
            self._has_terminated = True
            self._ranks.terminate()

    def _reap(self) -> None:
        if not self._has_started:
            return
        exited = self._ranks.reap()
        for rank in exited:
            self._pipes.drain(rank.slot)
            for chunk in self._function.take_result(rank.slot) if self._function else ():
                self._send(messages.ResultChunk(rank.slot, chunk))
        if self._cancel_signal:  # report no failures, or the launcher would restart ranks here
            # A trainer that SIGTERM has interrupted may also exit with 0.
            is_final = not allows_restarts(self._config.variables.settings)
            exited = [rank for rank in exited if rank.exit_code == 0 and is_final]
        if exited:
            oom_kills = count_oom_kills() - self._oom_kills_at_start
            exits = [
                messages.RankExit(
                    rank.slot, rank.exit_code, oom_kills, rank.exit_report.eviction_reason
                )
                for rank in exited
                if rank.exit_code is not None
            ]
            self._send(messages.Exited(exits, self._ranks.has_checkpoint))

    def _shut_down(self) -> None:
        """Gives the ranks' descendants a grace period: they may be uploading or cleaning up."""
        self._is_shutting_down = True
        self._ranks.kill_spares()
        self._schedule.plan((self._grace_s, self._ranks.terminate), (self._grace_s, self._kill))

    def _on_parent_lost(self) -> None:
        self._selector.unregister(self._parent_fd)
        self._on_launcher_lost()

    def _on_launcher_lost(self) -> None:
        if self._is_launcher_lost:
            return
        self._is_launcher_lost = True
        self._writer.abandon()
        if self._is_in_slurm_job:  # Slurm may end the launcher before its SIGTERM arrives here
            self._shut_down()
            self._forward_signal(signal.SIGTERM)
            self._schedule.plan((self._grace_s, self._kill))
        else:
            self._kill()

    def _kill(self) -> None:
        self._is_shutting_down = True
        self._ranks.kill()
        self._schedule.plan((_KILL_TIMEOUT_S, self._abandon))

    def _abandon(self) -> None:
        self._is_abandoned = True
