"""One host's part of a job over several: starts its ranks and tells the launcher about them.

Started by the launcher (``ssh HOST PYTHON …``, or directly on its own host), with which it speaks
over its standard input and output. When that ends or falls silent, all ranks are killed.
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
from typing import Any

from hora.launch.elastic.generations import Generation
from hora.launch.output.pipes import BACKLOG_LIMIT_BYTES, OutputPipes
from hora.launch.output.terminal import STDOUT, DescriptorWriter
from hora.launch.parameter_servers.monitor import ServerMonitor
from hora.launch.parameter_servers.start import SERVERS
from hora.launch.ranks.environment import HostEnvironment, job_environment
from hora.launch.ranks.event_loop import handle_ready
from hora.launch.ranks.exit_status import count_oom_kills
from hora.launch.ranks.local_ranks import LocalRanks
from hora.launch.ranks.rank_process import RankProcess
from hora.launch.ranks.shutdown_schedule import ShutdownSchedule, Step
from hora.launch.ranks.signals import JOB_CONTROL, FORWARDED_SIGNALS, SignalPipe
from hora.launch.remote.agent_protocol import (
    SRUN_FLAG,
    SERVERS_FLAG,
    SILENCE_LIMIT_S,
    MessageReader,
    ProtocolError,
    heartbeat_interval,
    encode,
)
from hora.launch.remote.function_transfer import CALL, FunctionTransfer, append_chunk
from hora.launch.remote.host_checks import HostCheckResult, check_host, host_identity
from hora.launch.supervisor.supervisor import run_supervised
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import RendezvousEndpoint
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import write_secret_to_memfd
from hora.membership.topology import HostLayout
from hora.version import __version__

_STDIN = 0
_READ_BYTES = 64 << 10
_KILL_DEADLINE_S = 10.0
_EXIT_LAUNCHER_GONE = 1


def main() -> None:
    """Says hello and serves the launcher until all ranks and their descendants have ended."""
    hello = encode(
        "hello",
        hora=__version__,
        python=sys.executable,
        host=socket.gethostname(),
        **_whereabouts(),
    )
    os.write(STDOUT, hello)
    monitor = ServerMonitor(has_news=True) if SERVERS_FLAG in sys.argv else None
    code = run_supervised(lambda parent_fd: Agent(parent_fd, monitor).run())
    if monitor:
        monitor.close()
    sys.exit(code)


def _whereabouts() -> dict[str, str]:
    """What tells this host from others, and an address on the way from the launcher to it."""
    if SRUN_FLAG in sys.argv:  # Slurm names each node once
        return {"identity": "", "address": os.environ.get("SLURM_LAUNCH_NODE_IPADDR", "")}
    reached = os.environ.get("SSH_CONNECTION", "").split()  # client, port, server, port
    return {"identity": host_identity(), "address": reached[2] if len(reached) == 4 else ""}


class Agent:
    """Owns the ranks of this host and the way to the launcher. Main thread only.

    Waits without limit for healthy ranks and for a launcher that is alive; every other wait has a
    deadline.
    """

    def __init__(self, parent_fd: int, monitor: ServerMonitor | None) -> None:
        self._keeper = monitor  # of parameter servers
        self._selector = selectors.DefaultSelector()
        self._signals = SignalPipe()
        self._ranks = LocalRanks(
            self._selector,
            self._ask,
            None,
            lambda rank, why: self._say("evicted", rank=rank, why=why),
        )
        self._pipes = OutputPipes(self._selector, self._forward, self._shut)
        self._writer = DescriptorWriter(STDOUT, self._selector, self._cannot_write)
        self._reader = MessageReader("check")
        self._escalation = ShutdownSchedule()
        self._check: dict[str, Any] = {}
        self._found = HostCheckResult()
        self._call_folder: FunctionTransfer | None = None  # of hora.run
        self._grace_s = 0.0
        self._index = 0  # of this host
        self._heartbeat_timeout_s = SILENCE_LIMIT_S  # until the launcher says another
        self._oom_kills_before = count_oom_kills()
        self._has_started = self._launcher_gone = self._abandoned = False
        self._is_over = False  # no rank will be started here again
        self._leaves_by = 0  # the signal that takes this host away from an elastic job
        self._has_terminated = False
        self._heard = self._said = time.monotonic()
        os.set_blocking(_STDIN, False)
        self._selector.register(_STDIN, selectors.EVENT_READ, self._read)
        self._selector.register(self._signals, selectors.EVENT_READ, self._take_signals)
        self._selector.register(parent_fd, selectors.EVENT_READ, self._lifeline_cut)
        self._lifeline = parent_fd
        if monitor:
            self._selector.register(monitor.news, selectors.EVENT_READ, self._pass_news)

    def run(self) -> int:
        """Serves to the end; 0 when the launcher has heard how all ranks ended."""
        while not self._is_over or (self._has_started and not self._ranks.is_gone):
            self._turn()
            if self._abandoned:
                break
        self._ranks.close()
        self._pipes.finish()
        if self._call_folder:
            self._call_folder.close()
        self._say("end", left=self._ranks.leftovers() if self._has_started else "")
        self._writer.pump()
        while self._writer.backlog_bytes and not self._launcher_gone:
            self._turn()
        if self._leaves_by:
            return 128 + self._leaves_by
        return _EXIT_LAUNCHER_GONE if self._launcher_gone else 0

    def _turn(self) -> None:
        now = time.monotonic()
        alive_every_s = heartbeat_interval(self._heartbeat_timeout_s)
        waits = [self._said + alive_every_s - now, self._heard + self._heartbeat_timeout_s - now]
        others = (self._escalation.seconds_left(), self._ranks.seconds_left())
        waits += [left for left in others if left is not None]
        handle_ready(self._selector, max(0.0, min(waits)))
        now = time.monotonic()
        if now - self._said >= alive_every_s:
            self._say("alive")
        if now - self._heard >= self._heartbeat_timeout_s:
            self._heard = now
            self._end_without_launcher()
        self._ranks.tick()
        step = self._escalation.pop_due()
        if step is Step.TERMINATE:
            self._ranks.terminate()
        elif step is Step.KILL:
            self._kill()
        elif step is Step.ABANDON:
            self._abandoned = True
        self._writer.pump()
        self._pipes.listen(self._writer.backlog_bytes < BACKLOG_LIMIT_BYTES)

    # --- to the launcher -------------------------------------------------------------------------

    def _say(self, kind: str, **fields: Any) -> None:
        self._said = time.monotonic()
        self._writer.write(encode(kind, **fields))

    def _forward(self, rank: int, fd: int, data: bytes) -> None:
        self._say("out", rank=rank, fd=fd, data=base64.b64encode(data).decode())

    def _shut(self, rank: int, fd: int) -> None:
        self._say("shut", rank=rank, fd=fd)

    def _ask(self, process: int, said: protocol.Message) -> None:
        self._say("ask", rank=process, said=protocol.encode(said).decode())

    def _pass_news(self) -> None:
        assert self._keeper
        if text := os.read(self._keeper.news, _READ_BYTES):
            self._say("news", text=text.decode(errors="replace"))
        else:
            self._selector.unregister(self._keeper.news)

    def _cannot_write(self, _fd: int, _error: OSError) -> None:
        self._end_without_launcher()

    # --- from the launcher -----------------------------------------------------------------------

    def _read(self) -> None:
        try:
            data = os.read(_STDIN, _READ_BYTES)
            messages = self._reader.feed(data)
        except BlockingIOError:
            return
        except (OSError, ProtocolError):
            data, messages = b"", []
        self._heard = time.monotonic()
        for message in messages:
            self._obey(message)
        if not data:
            self._selector.unregister(_STDIN)
            self._end_without_launcher()

    def _obey(self, message: dict[str, Any]) -> None:
        kind = message["kind"]
        if kind == "check":
            self._check = message
            self._heartbeat_timeout_s = float(message["silence_s"])
            self._found = check_host(message)
            self._say(
                "checked",
                problems=self._found.problems,
                address=self._found.address,
                port=self._found.port_number,
                servers=self._found.server_addresses,
            )
        elif kind == "call":
            self._call_folder = self._call_folder or FunctionTransfer()
            append_chunk(self._call_folder.path / CALL, message)
        elif kind == "start":
            self._start(message)
        elif kind == "again":
            try:
                self._ranks.start_again(message["rank"])
            except OSError as error:
                self._say("failed", reason=f"rank {message['rank']} could not be started: {error}")
        elif kind == "end":
            self._ranks.give_up_on(message["rank"], message["why"])
        elif kind == "answer":
            self._ranks.answer(message["rank"], protocol.decode(message["words"].encode()))
        elif kind == "generation":
            self._regroup(message)
        elif kind == "over":
            self._leave()
        elif kind == "signal":
            self._pass_on(message["number"])
        elif kind == "terminate":
            self._ranks.terminate()
        elif kind == "kill":
            self._kill()

    def _start(self, told: dict[str, Any]) -> None:
        check = self._check
        self._has_started = True
        self._grace_s = float(told["grace_s"])
        self._index = int(told["index"])
        placement = HostLayout(tuple(told["sizes"]))
        address, port = told["master"]
        horovod = bool(told["horovod"])
        around = HostEnvironment(placement, self._index, told["name"], address, port, horovod)
        env = job_environment({**os.environ, **check["env"]}, check["settings"], around)
        if told["servers_key"]:
            env[SECRET_FILE] = write_secret_to_memfd(told["servers_key"])
        if told["servers"]:
            env[SERVERS] = ",".join(told["servers"])
        if self._keeper:
            self._keeper.start(self._found.server_addresses, env)
        if told["is_late"]:
            point = RendezvousEndpoint.at_the_door()
        else:
            point = self._meeting_point(told, placement.size, 1)
        command = check["command"]
        if self._call_folder:  # the launcher's is its last word
            command = [*command[:-1], str(self._call_folder.path)]
        problem = self._ranks.start_ranks(
            placement, around.host, command, env, point,
            input_rank=None, started=self._started, are_slurm_tasks=SRUN_FLAG in sys.argv,
        )  # fmt: skip
        if problem:
            self._is_over = True
            self._say("failed", reason=problem)
        self._reap()

    def _regroup(self, told: Mapping[str, Any]) -> None:
        generation = Generation(told["number"], tuple(map(tuple, told["hosts"])))
        if self._has_started:  # else its ranks will come to the door
            point = self._meeting_point(told, generation.size, generation.number)
            self._ranks.tell(generation.places(self._index), point)

    def _meeting_point(self, told: Mapping[str, Any], size: int, generation: int) -> RendezvousEndpoint:
        """Where a generation meets: always at the same store, with another key."""
        job_id, key, store = told["job_id"], told["key"], self._check["store"]
        if not store:
            return RendezvousEndpoint.on_this_host(size, job_id, key, generation)
        interfaces = tuple(self._check["interfaces"])
        return RendezvousEndpoint(job_id, key, store=store, interfaces=interfaces, generation=generation)

    def _started(self, process: RankProcess) -> None:
        self._pipes.end(process.rank)  # of another one in its place
        self._say("rank", rank=process.rank, pid=process.pid)
        self._pipes.add(process.rank, *process.take_pipes())

    # --- events ----------------------------------------------------------------------------------

    def _take_signals(self) -> None:
        for signum in self._signals.read():
            if signum == signal.SIGCHLD:
                self._reap()
            elif signum in FORWARDED_SIGNALS:
                self._ranks.signal(signum)
            elif signum in JOB_CONTROL:
                self._ranks.signal(JOB_CONTROL[signal.Signals(signum)])
            else:
                if ELASTIC_TIMEOUT in self._check.get("settings", {}):
                    self._leaves_by = signum
                    self._leave()
                    limit = f"its ranks have {self._grace_s:g} s to end (--grace-period)"
                    self._say("news", text=f"{socket.gethostname()} was told to end: {limit}")
                self._pass_on(signal.SIGTERM)
                self._escalation.plan((self._grace_s, Step.KILL))

    def _pass_on(self, signum: int) -> None:
        """A scheduler sends SIGTERM to the launcher and to its agents; ranks get it once."""
        if signum != signal.SIGTERM:
            self._ranks.signal(signum)
        elif not self._has_terminated:
            self._has_terminated = True
            self._ranks.terminate()

    def _reap(self) -> None:
        if not self._has_started:
            return
        ended = self._ranks.reap()
        for rank in ended:
            self._pipes.drain(rank.rank)
            for part in self._call_folder.take_result(rank.rank) if self._call_folder else ():
                self._say("result", rank=rank.rank, **part)
        if self._leaves_by:  # they are lost with the host: nobody is to take their place here
            ended = [rank for rank in ended if rank.exit_code == 0]
        if ended:
            oom_kills = count_oom_kills() - self._oom_kills_before
            exits = [[rank.rank, rank.exit_code, oom_kills] for rank in ended]
            self._say("exit", ranks=exits, keeps_state=self._ranks.keeps_state)

    def _leave(self) -> None:
        """Ends with what the ranks have left, which may be finishing an upload or cleaning up."""
        self._is_over = True
        self._ranks.dismiss_spares()
        self._escalation.plan((self._grace_s, Step.TERMINATE), (self._grace_s, Step.KILL))

    def _lifeline_cut(self) -> None:
        self._selector.unregister(self._lifeline)
        self._end_without_launcher()

    def _end_without_launcher(self) -> None:
        """Whoever started this is gone, or cannot be heard any more."""
        if not self._launcher_gone:
            self._launcher_gone = True
            self._writer.abandon()
            self._kill()

    def _kill(self) -> None:
        self._is_over = True
        self._ranks.kill()
        self._escalation.plan((_KILL_DEADLINE_S, Step.ABANDON))
