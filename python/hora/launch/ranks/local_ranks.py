"""The ranks of this host as one thing: started, reaped, signalled and cleaned up after together."""

from __future__ import annotations

import contextlib
import os
import resource
import selectors
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from hora.config.env_vars import get_seconds
from hora.errors import HoraError
from hora.launch.options.gpu_slices import gpu_environments
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.ranks.environment import slurm_task_environment
from hora.launch.ranks.process_tree import descendants, reap_children, signal_processes
from hora.launch.ranks.rank_process import RankProcess
from hora.launch.ranks.spares import Spares
from hora.launch.ranks.stopped_ranks import StoppedRankDetector
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import (
    ENDED_EARLY,
    MESSAGE_LIMIT_BYTES,
    RendezvousEndpoint,
)
from hora.membership.store import notify_waiting_ranks
from hora.membership.topology import RankTopology, HostLayout

_LIMIT_S = 3.0
# For ranks that fail alike, such as those who gave up at the same time: each knows more of why.
_PAUSE_S = 1.0


class LocalRanks:
    """Owns the ranks' processes and every descendant. Main thread only; nothing blocks.

    The process must be a subreaper and block or handle SIGCHLD; every child of it counts as a
    descendant of a rank. ``hear(process, words)`` gets what a rank says to its launcher.
    """

    def __init__(
        self,
        selector: selectors.BaseSelector,
        hear: Callable[[int, protocol.Message], None],
        memory: CheckpointMemory | None = None,
        evicted: Callable[[int, str], None] = lambda *_: None,
    ) -> None:
        self._evicted = evicted
        self.ranks: list[RankProcess] = []
        self._selector = selector
        self._hear = hear
        self._start: Callable[[int, RendezvousEndpoint], RankProcess] | None = None
        self._env: Mapping[str, str] = {}
        # Of elastic jobs:
        self._memory = memory
        self._standstill: StoppedRankDetector | None = None
        self._spares = Spares([], {})
        self._notice: PeerNotice | None = None
        self._children_left = True
        self._killing = False

    def start_ranks(
        self,
        placement: HostLayout,
        host: int,
        command: Sequence[str],
        env: Mapping[str, str],
        point: RendezvousEndpoint,
        *,
        input_rank: int | None,
        started: Callable[[RankProcess], None],
        are_slurm_tasks: bool = False,
    ) -> str | None:
        """Starts the ranks of ``host`` in order and says which could not be started, and why."""
        ranks = placement.ranks_of(host)
        self._env = env

        def start(rank: int, point: RendezvousEndpoint) -> RankProcess:
            place = placement.place(rank)
            own_env = {**env, **gpus[place.local_rank]}
            own_env |= slurm_task_environment(env, place) if are_slurm_tasks else {}
            if ELASTIC_TIMEOUT in env and self._memory is None:
                self._memory = CheckpointMemory(ranks)
            memory = self._memory.of(rank) if self._memory else []
            process = self._spares.start_rank(
                place, own_env, point, reads_input=rank == input_rank, memory=memory
            )
            listen = partial(self._listen, process)
            self._selector.register(process.channel, selectors.EVENT_READ, listen)
            return process

        self._start, self._started = start, started
        self._spares = Spares(command, env)
        if ELASTIC_TIMEOUT in env:
            self._standstill = StoppedRankDetector(get_seconds("HORA_HEARTBEAT_SECONDS", env))
        self._notice = PeerNotice(point, placement.size, env)
        _allow_open_files(64 + 7 * len(ranks))
        with point.closing():
            try:
                gpus = gpu_environments(env, len(ranks))
            except HoraError as error:
                return str(error)
            for rank in ranks:
                try:
                    process = start(rank, point)
                    self.ranks.append(process)
                    started(process)
                except OSError as error:
                    return f"rank {rank} could not be started: {error}"
        return None

    @property
    def keeps_state(self) -> bool:
        """Whether one of the ranks has left what it had committed."""
        return self._memory is not None and self._memory.is_used

    def start_again(self, rank: int) -> None:
        """Starts another process in the place of one that has ended. Raises OSError.

        It meets the others when they form their next group.
        """
        assert self._start
        process = self._start(rank, RendezvousEndpoint.at_the_door())
        self.ranks = [process if one.rank == rank else one for one in self.ranks]
        self._children_left = True
        self._started(process)

    def tell(self, places: Mapping[int, RankTopology], point: RendezvousEndpoint) -> None:
        """Says to ranks, by the number with which they started, where the next group meets."""
        with point.closing():
            for process in self.ranks:
                if process.rank in places:
                    process.place = places[process.rank]
                    process.is_member = True
                    with contextlib.suppress(OSError):  # it has ended meanwhile
                        protocol.send_message(
                            process.channel, protocol.Assignment(point.bootstrap_for(process.place))
                        )
        size = max((place.size for place in places.values()), default=1)
        if self._notice:
            self._notice.withdraw()
        self._notice = PeerNotice(point, size, self._env)

    def answer(self, process: int, words: protocol.Message) -> None:
        """Says something to the rank that started with this number."""
        for one in self.ranks:
            if one.rank == process:
                with contextlib.suppress(OSError):
                    protocol.send_message(one.channel, words)

    def _listen(self, process: RankProcess) -> None:
        """Takes one message. Who has closed its end, or talks nonsense, is heard no more."""
        try:
            words = protocol.decode(process.channel.recv(MESSAGE_LIMIT_BYTES))
        except BlockingIOError:
            return
        except (OSError, ValueError):
            self._hang_up(process)
            return
        if isinstance(words, protocol.RendezvousComplete):
            process.has_met = True
        elif isinstance(words, protocol.PreloadModules):
            self._spares.prepare(process, words)
        else:
            self._hear(process.rank, words)

    def _hang_up(self, process: RankProcess) -> None:
        if process.channel.fileno() >= 0:
            self._selector.unregister(process.channel)
            process.channel.close()

    @property
    def is_gone(self) -> bool:
        """Whether no process is left."""
        return not self._children_left

    @property
    def has_only_leftovers(self) -> bool:
        """Whether processes are left, but none of them is a rank."""
        return self._children_left and not any(rank.is_running for rank in self.ranks)

    def reap(self) -> list[RankProcess]:
        """Takes note of the children that ended, and returns the ranks among them.

        The others are told of the first that failed, or has not met them: they may wait for it.
        """
        ended, self._children_left = reap_children()
        self._spares.reaped({pid for pid, _ in ended})
        by_pid = {rank.pid: rank for rank in self.ranks if rank.is_running}
        found = []
        for pid, status in ended:
            if rank := by_pid.get(pid):
                rank.ended(status)
                if rank.channel.fileno() >= 0:
                    self._listen(rank)  # its last words, which say whether it is to blame
                self._hang_up(rank)
                found.append(rank)
        missed = [rank for rank in found if rank.is_missed]
        if missed and self._notice:
            self._notice.send(missed[0].place.rank, how_it_ended(missed[0].exit_code or 0))
        if self._standstill:
            self._standstill.look(self.ranks)
        if self._killing and self._children_left:
            signal_processes(descendants(os.getpid()), signal.SIGKILL)  # forked since the last look
        return found

    def give_up_on(self, process: int, why: str) -> None:
        """Ends one of them, for whom others would wait in vain."""
        for rank in self.ranks:
            if rank.rank == process and rank.is_running:
                rank.exit_report.ended_because = why
                self._evicted(process, why)
                rank.signal_group(signal.SIGKILL)

    def seconds_left(self) -> float | None:
        """Until ``tick`` has something to do; None: never."""
        return self._standstill.seconds_left() if self._standstill else None

    def tick(self) -> None:
        """Called once per turn of the loop."""
        if self._standstill:
            for rank in self._standstill.pop_due():
                self.give_up_on(
                    rank.rank, f"it had been stopped for {self._standstill.limit_s:g} s"
                )

    def signal(self, signum: int) -> None:
        """Signals every rank and what is in its process group."""
        if self._standstill and signum in (signal.SIGSTOP, signal.SIGCONT):
            self._standstill.is_wanted = signum == signal.SIGSTOP
        for rank in self.ranks:
            rank.signal_group(signum)

    def dismiss_spares(self) -> None:
        """Nobody will be started again."""
        self._spares.dismiss()

    def terminate(self) -> None:
        """Sends SIGTERM to every rank, or to what they left behind when all have ended."""
        for rank in self.ranks:
            if rank.is_running:
                rank.sent = signal.SIGTERM
                rank.signal_group(signal.SIGTERM)
        if not any(rank.is_running for rank in self.ranks):
            signal_processes(descendants(os.getpid()), signal.SIGTERM)

    def kill(self) -> None:
        """Sends SIGKILL to every descendant, and to those that appear later."""
        self._killing = True
        for rank in self.ranks:
            if rank.is_running:
                rank.sent = signal.SIGKILL
        signal_processes(descendants(os.getpid()), signal.SIGKILL)

    def close(self) -> None:
        """Waits until others have heard of a rank that failed; for seconds at most."""
        if self._notice:
            self._notice.close()

    def leftovers(self) -> str:
        """What could not be ended, in words; "" when nothing is left."""
        return f"could not end processes {descendants(os.getpid())}" if self._children_left else ""


def how_it_ended(exit_code: int) -> str:
    """For those who wait for a rank of this host."""
    how = f"exit code {exit_code}" if exit_code >= 0 else f"signal {-exit_code}"
    return f"on {os.uname().nodename} ended {ENDED_EARLY} ({how})"


class PeerNotice:
    """Owns a thread, from the first rank that failed on. Main thread only.

    Told at the store, or where rank 0 of this host listens, a second later or at ``close``; who has
    met the others, or cannot be reached, hears nothing of it. What the rank itself has said is
    more, and has come before.
    """

    def __init__(self, point: RendezvousEndpoint, size: int, environ: Mapping[str, str]) -> None:
        self._point = point
        self._size = size
        self._environ = environ
        self._thread: threading.Thread | None = None
        self._no_pause = threading.Event()
        self._is_withdrawn = False

    def send(self, rank: int, how: str) -> None:
        """Says how a rank ended. Does not block; only the first call does something."""
        if self._thread or self._size == 1:
            return
        problem = f"rank {rank} {how}"
        self._thread = threading.Thread(target=self._tell, args=(rank, problem), daemon=True)
        self._thread.start()

    def withdraw(self) -> None:
        """The ranks form another group: nobody waits at that place any more."""
        self._is_withdrawn = True
        self._no_pause.set()

    def close(self) -> None:
        """Waits for a store to hear it: its ranks are also on other hosts."""
        self._no_pause.set()
        if self._thread and self._point.store:
            self._thread.join(_LIMIT_S)

    def _tell(self, rank: int, problem: str) -> None:
        self._no_pause.wait(_PAUSE_S)
        if self._is_withdrawn:
            return
        with contextlib.suppress(HoraError, OSError, RuntimeError):
            notify_waiting_ranks(self._point, self._environ, rank, problem)


def _allow_open_files(count: int) -> None:
    """Raises the soft limit where it is too low for the ranks' pipes and files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < count:
        limit = count if hard == resource.RLIM_INFINITY else min(count, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
