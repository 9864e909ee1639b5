"""The rank processes of one host: starting, messaging, signaling and reaping them."""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora.config.env_vars import get_seconds
from hora.errors import HoraError
from hora.launch.options.cpu_binding import rank_cpus
from hora.launch.options.gpu_slices import gpu_environments
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.ranks.environment import rank_environment, size_variables, slurm_task_environment
from hora.launch.ranks.event_loop import min_timeout
from hora.launch.ranks.loader_workers import SPARED_SIGNALS, SparedWorkers
from hora.launch.ranks.peer_failure_notifier import PeerFailureNotifier
from hora.launch.ranks.process_tree import (
    descendants,
    frees_shared_memory,
    reap_children,
    signal_processes,
)
from hora.launch.ranks.rank_process import RankProcess, RankSetup
from hora.launch.ranks.spares import SparePool, bind_process
from hora.launch.ranks.stopped_ranks import StoppedRankDetector
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import RendezvousEndpoint
from hora.membership.restarts import (
    MAX_RESTARTS,
    RESTART_COUNT,
    allows_restarts,
    remove_scratch_directories,
)
from hora.membership.topology import HostLayout, RankTopology


@dataclass(frozen=True)
class HostSlots:
    """The slots of the host with this ``index``, by local rank. They need not be consecutive."""

    layout: HostLayout
    index: int
    slots: Sequence[int]

    def topology_of(self, slot: int) -> RankTopology:
        """Returns the topology with which a process starts. Its rank is its slot."""
        position = self.layout.ranks_of(self.index)[self.slots.index(slot)]
        return replace(self.layout.place(position), rank=slot)


class LocalRanks:
    """Owns the ranks' processes and all their descendants. Main thread only; no method blocks.

    This process must be a subreaper and must block or handle SIGCHLD. Every child of this process
    counts as a descendant of a rank. ``on_message`` receives the ranks' messages to the launcher.
    """

    def __init__(
        self,
        selector: selectors.BaseSelector,
        on_message: Callable[[RankProcess, protocol.Message], None],
        memory: CheckpointMemory | None = None,
    ) -> None:
        self.ranks: list[RankProcess] = []
        self._selector = selector
        self._on_message = on_message
        self._start: Callable[[int, RendezvousEndpoint], RankProcess] | None = None
        self._env: Mapping[str, str] = {}
        self._host = HostSlots(HostLayout(()), 0, ())
        self._cpus: Sequence[set[int] | None] = ()  # by local rank
        self._gpus: Sequence[Mapping[str, str]] = ()  # the variables of each local rank
        self._notifier: PeerFailureNotifier | None = None
        self._has_children = True
        self._is_killing = False
        self._workers = SparedWorkers()
        # Only jobs that outlive a failure use these.
        self._memory = memory
        self._stopped_ranks: StoppedRankDetector | None = None
        self._spares = SparePool([], {})
        self._next_envs: dict[int, Mapping[str, str]] = {}  # of each slot in the next attempt
        self._is_stopping = False  # the ranks of a failed attempt are being terminated
        self._kill_time: float | None = None  # the end of their grace period, until it has passed
        self.is_stopped = False  # no process of the failed attempt is left

    def start_ranks(
        self,
        host: HostSlots,
        command: Sequence[str],
        env: Mapping[str, str],
        endpoint: RendezvousEndpoint,
        *,
        stdin_slot: int | None,
        on_started: Callable[[RankProcess], None],
        as_slurm_tasks: bool = False,
        attempt: int = 0,
    ) -> str | None:
        """Starts the ranks of ``host`` in order. Returns the first error, or None on success.

        After ``stop_attempt``, a further call starts the next ``attempt``.
        """
        outlives_failures = ELASTIC_TIMEOUT in env or allows_restarts(env)
        if self._start is None:
            self._spares = SparePool(command, env)
        self._env = env = {**env, RESTART_COUNT: str(attempt)} if attempt else env
        self.ranks = []
        self._has_children = True
        self._is_stopping = self.is_stopped = False
        is_last_attempt = str(attempt) == env.get(MAX_RESTARTS)
        if is_last_attempt:
            self._next_envs = {}

        def start(slot: int, endpoint: RendezvousEndpoint) -> RankProcess:
            topology = self._host.topology_of(slot)
            rank_env = {**self._env, **self._gpus[topology.local_rank]}
            rank_env |= slurm_task_environment(env, topology) if as_slurm_tasks else {}
            if allows_restarts(env) and not is_last_attempt:
                next_env = {**rank_env, RESTART_COUNT: str(attempt + 1)}
                self._next_envs[slot] = rank_environment(next_env, topology, bootstrap_fd=-1)
            if outlives_failures and self._memory is None:
                self._memory = CheckpointMemory(host.slots)
            memory_fds = self._memory.fds_for(slot) if self._memory else {}
            setup = RankSetup(topology, rank_env, endpoint, memory_fds, slot == stdin_slot)
            rank = self._spares.start_rank(setup, self._cpus[topology.local_rank])
            receive = partial(self._receive, rank)
            self._selector.register(rank.channel, selectors.EVENT_READ, receive)
            return rank

        self._start = start
        self._on_started = on_started
        if outlives_failures:
            self._stopped_ranks = StoppedRankDetector(get_seconds("HORA_HEARTBEAT_SECONDS", env))
        self._notifier = PeerFailureNotifier(endpoint, host.layout.size, env)
        raise_descriptor_limit(host.layout.size)  # also for the store that PyTorch starts in rank 0
        with endpoint.closing():
            return self._start_slots(host, host.slots, endpoint)

    def add_slots(self, layout: HostLayout, slots: Sequence[int]) -> str | None:
        """Starts further ranks, which join the next generation. Returns the first error or None."""
        host = HostSlots(layout, self._host.index, [*self._host.slots, *slots])
        self._env = {**self._env, **size_variables(layout, host.index, layout.size)}
        self._has_children = True
        raise_descriptor_limit(layout.size)
        return self._start_slots(host, slots, RendezvousEndpoint.for_late_join())

    def _start_slots(
        self, host: HostSlots, slots: Sequence[int], endpoint: RendezvousEndpoint
    ) -> str | None:
        """Divides the CPUs and GPUs among all slots of ``host``, and starts ranks in ``slots``."""
        assert self._start
        try:
            self._cpus = rank_cpus(self._env, len(host.slots))
            self._gpus = gpu_environments(self._env, len(host.slots))
        except HoraError as error:
            return str(error)
        self._host = host
        for rank, cpus in zip(self.ranks, self._cpus, strict=False):
            if cpus and rank.is_running:
                with contextlib.suppress(OSError):  # it is exiting
                    bind_process(rank.pid, cpus)
        for slot in slots:
            try:
                self.ranks.append(self._start(slot, endpoint))
                self._on_started(self.ranks[-1])
            except OSError as error:
                return f"rank {slot} could not be started: {error}"
        return None

    @property
    def has_checkpoint(self) -> bool:
        """Whether a rank has committed its state to this host's checkpoint memory."""
        return self._memory is not None and self._memory.is_used

    def restart(self, slot: int) -> None:
        """Starts a replacement process, which joins the next generation. Raises OSError."""
        assert self._start
        replacement = self._start(slot, RendezvousEndpoint.for_late_join())
        self.ranks = [replacement if rank.slot == slot else rank for rank in self.ranks]
        self._has_children = True
        self._on_started(replacement)

    def stop_attempt(self, grace_s: float) -> None:
        """Terminates the ranks and their descendants, but not the spares. Sets ``is_stopped``."""
        self._is_stopping = True
        self._kill_time = time.monotonic() + grace_s
        if self._notifier:
            self._notifier.cancel()
        self._terminate_ranks()

    def _terminate_ranks(self) -> None:
        for rank in self.ranks:
            if rank.is_running:
                rank.sent_signal = signal.SIGTERM
        self.signal(signal.SIGTERM)

    def _advance_stop(self) -> None:
        """Kills what is left once the ranks have exited or their grace period has ended."""
        running = [rank for rank in self.ranks if rank.is_running]
        if running and self._kill_time is not None and time.monotonic() < self._kill_time:
            return
        self._kill_time = None
        for rank in running:
            rank.sent_signal = signal.SIGKILL
        # A data loader's worker, for example, may still hold the listening socket of MASTER_PORT.
        if left := _stoppable_descendants(self._spares.pids):
            signal_processes(left, signal.SIGKILL)
        else:
            remove_scratch_directories(self._env)
            self.is_stopped = True

    def assign(self, topologies: Mapping[int, RankTopology], endpoint: RendezvousEndpoint) -> None:
        """Sends each slot in ``topologies`` its rank in a new generation."""
        with endpoint.closing():
            for slot, topology in topologies.items():
                self.send(slot, protocol.Assignment(endpoint.bootstrap_for(topology)))
        size = max((topology.size for topology in topologies.values()), default=1)
        if self._notifier:
            self._notifier.cancel()
        self._notifier = PeerFailureNotifier(endpoint, size, self._env)

    def send(self, slot: int, message: protocol.Message) -> None:
        """Sends a message to a rank. Does nothing if the rank has exited."""
        for rank in self.ranks:
            if rank.slot == slot:
                with contextlib.suppress(OSError):
                    protocol.send_message(rank.channel, message)

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        """Fails the rendezvous of the current generation if it is still pending."""
        if self._notifier:
            self._notifier.notify(peer)

    def _receive(self, rank: RankProcess) -> bool:
        """Handles one message and returns True. Closes the channel on EOF or an invalid message."""
        try:
            message = protocol.decode(rank.channel.recv(protocol.MESSAGE_LIMIT_BYTES))
        except BlockingIOError:
            return False
        except (OSError, ValueError):
            self._close_channel(rank)
            return False
        if not isinstance(message, protocol.PreloadModules):
            self._on_message(rank, message)
        elif rank.is_running and (rank.slot in self._next_envs or ELASTIC_TIMEOUT in self._env):
            self._spares.fill(rank, message, self._next_envs.get(rank.slot))
        return True

    def _close_channel(self, rank: RankProcess) -> None:
        if rank.channel.fileno() >= 0:
            self._selector.unregister(rank.channel)
            rank.channel.close()

    @property
    def is_finished(self) -> bool:
        """Whether no process is left."""
        return not self._has_children

    @property
    def has_only_orphans(self) -> bool:
        """Whether processes are left, but none of them is a rank."""
        return self._has_children and not any(rank.is_running for rank in self.ranks)

    def reap(self) -> list[RankProcess]:
        """Reaps all children that have exited and returns the ranks among them."""
        statuses, self._has_children = reap_children()
        self._spares.on_reaped({pid for pid, _ in statuses})
        self._workers.terminate_orphans()
        by_pid = {rank.pid: rank for rank in self.ranks if rank.is_running}
        exited = []
        for pid, status in statuses:
            if rank := by_pid.get(pid):
                rank.record_exit(status)
                while self._receive(rank):  # the exit report may still be unread
                    pass
                self._close_channel(rank)
                exited.append(rank)
        if self._stopped_ranks:
            self._stopped_ranks.update(self.ranks)
        if self._is_killing and self._has_children:
            # Kill the descendants that were forked since the last SIGKILL.
            signal_processes(descendants(os.getpid()), signal.SIGKILL)
        return exited

    def evict(self, slot: int, reason: str) -> None:
        """Kills a rank that keeps its peers waiting."""
        for rank in self.ranks:
            if rank.slot == slot and rank.is_running:
                rank.exit_report.eviction_reason = reason
                rank.signal_group(signal.SIGKILL)

    def seconds_left(self) -> float | None:
        """Returns the time until ``tick`` has work to do, or None if it has none."""
        kill_s = None if self._kill_time is None else max(0.0, self._kill_time - time.monotonic())
        detector = self._stopped_ranks
        return min_timeout(kill_s, detector.seconds_left() if detector else None)

    def tick(self) -> None:
        """Evicts the ranks that have been stopped for too long, and advances ``stop_attempt``."""
        if self._is_stopping and not self.is_stopped:
            self._advance_stop()
        if detector := self._stopped_ranks:
            for rank in detector.pop_due():
                self.evict(rank.slot, f"it had been stopped for {detector.timeout_s:g} s")

    def signal(self, signum: int) -> None:
        """Sends a signal to the process group of every rank. Some spare loader workers."""
        if signum in SPARED_SIGNALS:
            self._workers.signal_groups(self.ranks, signum)
            return
        if self._stopped_ranks and signum in (signal.SIGSTOP, signal.SIGCONT):
            self._stopped_ranks.is_job_suspended = signum == signal.SIGSTOP
        for rank in self.ranks:
            rank.signal_group(signum)

    def kill_spares(self) -> None:
        """Kills the spares, once no rank will be restarted."""
        self._spares.close()

    def terminate(self) -> None:
        """Sends SIGTERM to every rank, or to their descendants once all ranks have exited."""
        self._terminate_ranks()
        if not any(rank.is_running for rank in self.ranks):
            self._workers.signal(_stoppable_descendants(), signal.SIGTERM)

    def kill(self) -> None:
        """Sends SIGKILL to every descendant, including those that appear later."""
        self._is_killing = True
        for rank in self.ranks:
            if rank.is_running:
                rank.sent_signal = signal.SIGKILL
        signal_processes(descendants(os.getpid()), signal.SIGKILL)

    def close(self) -> None:
        """Waits up to a few seconds until a pending ``abort_rendezvous`` is delivered."""
        remove_scratch_directories(self._env)
        if self._notifier:
            self._notifier.close()

    def describe_survivors(self) -> str:
        """Describes the processes that could not be killed. Returns "" if there are none."""
        return f"could not kill processes {descendants(os.getpid())}" if self._has_children else ""


def _stoppable_descendants(excluded: Collection[int] = ()) -> list[int]:
    """Omits the processes that still have to clean up, and then exit by themselves."""
    return [pid for pid in descendants(os.getpid(), excluded) if not frees_shared_memory(pid)]
