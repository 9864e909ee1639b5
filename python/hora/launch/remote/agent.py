"""The agent, which runs the ranks of one host on behalf of the launcher.

The launcher starts it through ssh or srun, or directly on its own host, and exchanges messages with
it over stdin and stdout. The agent kills all ranks when that connection closes or times out. In
a Slurm job, they first get SIGTERM and their grace period.
"""

from __future__ import annotations

import base64
import os
import selectors
import signal
import socket
import sys
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora._internal.running_clock import RunningClock
from hora.errors import HoraError
from hora.launch.elastic.generations import Generation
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
    """Sends "hello" and serves the launcher until all ranks and their descendants have exited."""
    hello = encode(
        "hello", hora=__version__, python=sys.executable, host=socket.gethostname(), **_host_info()
    )
    os.write(STDOUT, hello)
    monitor = ServerMonitor(capture_log=True) if SERVERS_FLAG in sys.argv else None
    code = run_supervised(lambda parent_fd: Agent(parent_fd, monitor).run())
    if monitor:
        monitor.close()
    sys.exit(code)


def _host_info() -> dict[str, str]:
    """Returns this host's identity, and an address that helps the launcher choose a network."""
    if SRUN_FLAG in sys.argv:  # Slurm lists each node once, so no identity is needed
        return {"identity": "", "address": os.environ.get("SLURM_LAUNCH_NODE_IPADDR", "")}
    connection = os.environ.get("SSH_CONNECTION", "").split()  # client, port, server, port
    return {"identity": host_identity(), "address": connection[2] if len(connection) == 4 else ""}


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
        self._config: dict[str, Any] = {}  # the "check" message
        self._checks = HostCheckResult()
        self._function: FunctionTransfer | None = None  # only under hora.run
        self._grace_s = 0.0
        self._host_index = 0
        self._heartbeats = HeartbeatTimeouts()  # until "check" sets them
        self._clock = RunningClock(self._heartbeats.interval_s)
        self._probe: ConnectivityProbe | None = None
        self._store: native.StoreServer | None = None  # only if the launcher has moved it here
        self._oom_kills_at_start = count_oom_kills()
        self._has_started = self._has_terminated = self._is_in_slurm_job = False
        self._refusal: str | None = None  # why this host can start no further slots
        self._is_launcher_lost = self._is_abandoned = False
        self._is_shutting_down = False  # no more ranks will be started
        self._is_stopping = False  # the launcher waits for "stopped"
        self._cancel_signal = 0  # the signal that removes this host from a job that continues
        self._last_sent = time.monotonic()
        self._last_received = self._clock.now()
        self._stdin = PipeReader(_STDIN, self._selector, self._on_stdin, self._on_launcher_lost)
        self._selector.register(self._signals, selectors.EVENT_READ, self._handle_signals)
        self._selector.register(parent_fd, selectors.EVENT_READ, self._on_parent_lost)
        if monitor:
            self._server_log = PipeReader(monitor.log_fd, self._selector, self._forward_server_log)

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
        self._send("done", survivors=self._ranks.describe_survivors() if self._has_started else "")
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
            self._send("heartbeat")
        if self._clock.now() - self._last_received >= self._heartbeats.launcher_s:
            self._on_launcher_lost()
        if self._probe:
            self._probe.tick()
        self._ranks.tick()
        if self._is_stopping and self._ranks.is_stopped and not self._is_shutting_down:
            self._is_stopping = False
            self._pipes.finish()
            self._send("stopped")
        self._schedule.tick()
        self._writer.pump()
        self._pipes.set_reading(self._writer.backlog_bytes < BACKLOG_LIMIT_BYTES)

    # --- to the launcher -------------------------------------------------------------------------

    def _send(self, kind: str, **fields: Any) -> None:
        self._last_sent = time.monotonic()
        self._writer.write(encode(kind, **fields))

    def _forward_output(self, slot: int, fd: int, data: bytes) -> None:
        self._send("output", slot=slot, fd=fd, data=base64.b64encode(data).decode())

    def _on_output_closed(self, slot: int, fd: int) -> None:
        self._send("output_closed", slot=slot, fd=fd)

    def _forward_message(self, rank: RankProcess, message: protocol.Message) -> None:
        self._send("rank_message", slot=rank.slot, message=protocol.encode(message).decode())

    def _forward_server_log(self, data: bytes) -> None:
        self._send("log", text=data.decode(errors="replace"))

    # --- from the launcher -----------------------------------------------------------------------

    def _on_stdin(self, data: bytes) -> None:
        self._last_received = self._clock.now()
        try:
            for message in self._reader.feed(data):
                self._handle_message(message)
        except ProtocolError:
            self._stdin.stop()

    def _handle_message(self, message: dict[str, Any]) -> None:
        match message["kind"]:
            case "check":
                self._check(message)
            case "call":
                self._function = self._function or FunctionTransfer()
                append_chunk(self._function.path / CALL, message)
            case "start":
                self._start(message)
            case "generation":
                self._start_generation(message)
            case "rank_message":
                self._ranks.send(message["slot"], protocol.decode(message["message"].encode()))
            case "abort_rendezvous":
                peer = protocol.decode(message["message"].encode())
                assert isinstance(peer, protocol.PeerExited)
                self._ranks.abort_rendezvous(peer)
            case "probe":
                self._start_probe(message)
            case _:
                self._handle_command(message)

    def _handle_command(self, message: dict[str, Any]) -> None:
        """Handles the messages that restart, signal or end processes."""
        match message["kind"]:
            case "restart":
                self._restart(message["slot"])
            case "add_slots":
                self._add_slots(HostLayout(tuple(message["sizes"])), message["slots"])
            case "stop":
                self._is_stopping = True
                self._ranks.stop_attempt(self._grace_s)
            case "evict":
                self._ranks.evict(message["slot"], message["reason"])
            case "signal":
                self._forward_signal(message["number"])
            case "terminate":
                self._ranks.terminate()
            case "kill":
                self._kill()
            case "shut_down":
                self._shut_down()

    def _check(self, config: dict[str, Any]) -> None:
        self._config = config
        self._heartbeats = HeartbeatTimeouts(**config["heartbeats"])
        self._clock.period_s = self._heartbeats.interval_s
        export_network_settings({**config["env"], **config["settings"]})
        self._checks = checks = check_host(config)
        for listener in checks.probe_listeners.sockets if checks.probe_listeners else ():
            listener.setblocking(False)
            self._selector.register(listener, selectors.EVENT_READ, partial(answer_probe, listener))
        self._send(
            "checked",
            errors=checks.errors,
            warnings=checks.warnings,
            digests=checks.digests,
            **checks.offers(),
        )

    def _start_probe(self, message: Mapping[str, Any]) -> None:
        def report(unreachable: list[str]) -> None:
            self._send("probed", number=message["number"], unreachable=unreachable)

        if self._probe:
            self._probe.close()
        self._probe = ConnectivityProbe(
            self._selector, message["targets"], message["timeout_s"], report
        )

    def _start(self, message: dict[str, Any]) -> None:
        config = self._config
        self._has_started = True
        self._grace_s = float(message["grace_s"])
        self._is_in_slurm_job = bool(message["is_in_slurm_job"])
        self._host_index = int(message["index"])
        layout = HostLayout(tuple(message["sizes"]))
        address, port = split_endpoint(first_routable(message["master"], self._checks.store_host))
        horovod = bool(message["horovod"])
        host = HostEnvironment(
            layout,
            self._host_index,
            message["name"],
            address,
            port,
            horovod,
            expected_ranks=int(message["expected_ranks"]),
        )
        inherited = {**config["exported"], **os.environ, **config["env"]}
        env = job_environment(inherited, config["settings"], host)
        if message["servers_key"]:
            env[SECRET_FILE] = write_secret_to_memfd(message["servers_key"])
        if message["servers"]:
            env[SERVERS] = format_servers(message["servers"])
        if self._monitor:
            self._monitor.start(self._checks.server_addresses, env)
        if message["is_late"]:
            endpoint = RendezvousEndpoint.for_late_join()
        else:
            endpoint = self._open_endpoint(message, layout.size, 1)
        command = config["command"]
        if self._function:  # the last argument is the launcher's own directory
            command = [*command[:-1], str(self._function.path)]
        if error := self._ranks.start_ranks(
            HostSlots(layout, host.index, message["slots"]), command, env, endpoint,
            stdin_slot=None, on_started=self._on_rank_started, as_slurm_tasks=SRUN_FLAG in sys.argv,
            attempt=int(message["attempt"]),
        ):  # fmt: skip
            self._is_shutting_down = True
            self._send("start_failed", reason=error)
        self._reap()

    def _add_slots(self, layout: HostLayout, slots: list[int]) -> None:
        # Local ranks are consecutive, so the slots after a refused one are refused too.
        if self._refusal is None:
            self._refusal = self._ranks.add_slots(layout, slots)
        if self._refusal is not None:
            started = {rank.slot for rank in self._ranks.ranks}
            refused = [slot for slot in slots if slot not in started]
            self._send("slots_refused", slots=refused, reason=self._refusal)

    def _restart(self, slot: int) -> None:
        try:
            self._ranks.restart(slot)
        except OSError as error:
            self._send("start_failed", reason=f"rank {slot} could not be started: {error}")

    def _start_generation(self, message: Mapping[str, Any]) -> None:
        hosts = tuple(map(tuple, message["hosts"]))
        generation = Generation(message["number"], hosts, tuple(message["order"]))
        self._config["store"] = message["store"]
        self._close_store()
        if message["hosts_store"]:
            self._open_store(message)
        if self._has_started:  # otherwise this host's ranks will join a later generation
            endpoint = self._open_endpoint(message, generation.size, generation.number)
            self._ranks.assign(generation.topologies(self._host_index), endpoint)

    def _open_store(self, message: Mapping[str, Any]) -> None:
        address, port = split_endpoint(address_of(self._checks.store_port))
        settings = {**self._config["env"], **self._config["settings"]}
        raise_descriptor_limit(None)
        try:
            self._store = start_store(address, port, message["job_id"], message["key"], settings)
        except HoraError as error:
            self._send("start_failed", reason=str(error))

    def _close_store(self) -> None:
        if self._store:
            self._store.close()
        self._store = None

    def _open_endpoint(
        self, message: Mapping[str, Any], size: int, generation: int
    ) -> RendezvousEndpoint:
        """Returns the endpoint of a generation, each of which has its own key."""
        job_id, key, store = message["job_id"], message["key"], self._config["store"]
        if not store:
            return RendezvousEndpoint.on_this_host(size, job_id, key, generation)
        interfaces = tuple(self._config["interfaces"])
        return RendezvousEndpoint(
            job_id, key, store=store, interfaces=interfaces, generation=generation
        )

    def _on_rank_started(self, rank: RankProcess) -> None:
        self._pipes.finish_rank(rank.slot)  # the pipes of the replaced process
        self._send("started", slot=rank.slot, pid=rank.pid)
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
        self._send("cancelled")
        settings = self._config.get("settings", {})
        if ELASTIC_TIMEOUT in settings or allows_restarts(settings):
            self._cancel_signal = signum
            self._shut_down()
            text = f"its ranks have {self._grace_s:g} s to exit (--grace-period)"
            self._send("log", text=f"{socket.gethostname()} received a termination signal: {text}")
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
                self._send("result", slot=rank.slot, **chunk)
        if self._cancel_signal:  # report no failures, or the launcher would restart ranks here
            # A trainer that SIGTERM has interrupted may also exit with 0.
            is_final = not allows_restarts(self._config["settings"])
            exited = [rank for rank in exited if rank.exit_code == 0 and is_final]
        if exited:
            oom_kills = count_oom_kills() - self._oom_kills_at_start
            ranks = [
                [r.slot, r.exit_code, oom_kills, r.exit_report.eviction_reason] for r in exited
            ]
            self._send("exited", ranks=ranks, has_checkpoint=self._ranks.has_checkpoint)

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
