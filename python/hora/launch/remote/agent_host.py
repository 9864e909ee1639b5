"""The launcher's record of one host: its agent, its startup stage and its ranks."""

from __future__ import annotations

import math
import signal
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum

from hora._internal.running_clock import RunningClock
from hora.launch.options.hosts import Host
from hora.launch.ranks.worker_group import Rank
from hora.launch.remote import agent_messages as messages
from hora.launch.remote.agent_link import AgentLink
from hora.launch.remote.agent_protocol import HeartbeatTimeouts

_SILENCE_WARNING_S = 5.0


class Stage(IntEnum):
    """The stages that a host passes through, in order."""

    CONNECTING = 0
    CONNECTED = 1
    CHECKING = 2
    CHECKED = 3
    RUNNING = 4
    DONE = 5


class AgentHost:
    """The state of one host. Main thread only; no method blocks.

    Other classes read its fields, but change them only through its methods. A method ``on_...``
    records an event. Any other transition is a decision, and also informs the agent.
    """

    def __init__(
        self, host: Host, index: int, slots: Iterable[int], *, is_late: bool = False
    ) -> None:
        self.host = host
        self.index = index
        self.slots = list(slots)  # in the order of LOCAL_RANK; discovery may append more
        self.size = len(self.slots)  # the job uses this many slots, and has released the others
        self.max_size: int | None = None  # set once the agent has refused a slot
        self.is_late = is_late  # it was discovered after the job started
        self.is_cancelled = False  # a scheduler is terminating its agent
        self.stage = Stage.CONNECTING
        self.link: AgentLink | None = None
        self.ranks: dict[int, Rank] = {}  # by slot
        self.errors: list[str] = []  # the errors that make the host unusable
        self.start_failed = False  # the agent could not start a rank
        self.has_checkpoint = False
        self.is_stopping = False  # it is terminating the ranks of a failed attempt
        self.is_dismissed = False  # it was told that no rank will be restarted
        self.survivors = ""  # the processes that the agent could not kill
        self.identity = ""  # equal for two names of the same host
        self.address = ""  # the address that ssh reached
        self.offers = messages.Offers()
        self.has_joined = False  # one of its ranks has completed a rendezvous
        self._is_silent = False
        self._clock = RunningClock()
        self._deadline: float | None = None

    @property
    def name(self) -> str:
        """The host name as the user wrote it."""
        return self.host.name

    @property
    def is_running(self) -> bool:
        """Whether the local process (ssh, srun or the agent itself) is running."""
        return self.link is not None and self.link.is_running

    @property
    def is_released(self) -> bool:
        """Whether discovery no longer lists the host."""
        return self.size == 0

    @property
    def can_grow(self) -> bool:
        """Whether the agent accepts more ranks: its first have started, and none is exiting."""
        has_started = self.stage is Stage.RUNNING and len(self.ranks) == len(self.slots)
        is_shrinking = any(rank.is_released for rank in self.unfinished_ranks)
        return has_started and not (is_shrinking or self.is_dismissed or self.is_cancelled)

    @property
    def is_used(self) -> bool:
        """Whether the host's ranks belong to the job or are about to."""
        return self.is_running and not self.errors and not self.is_released

    @property
    def is_checked(self) -> bool:
        """Whether the host has passed or failed its checks."""
        return self.stage >= Stage.CHECKED or bool(self.errors)

    @property
    def unfinished_ranks(self) -> list[Rank]:
        """The ranks whose exit status is unknown."""
        return [rank for rank in self.ranks.values() if rank.exit_code is None]

    @property
    def have_ranks_exited(self) -> bool:
        """Whether every slot has had a process, and its exit status is known."""
        return len(self.ranks) == len(self.slots) and not self.unfinished_ranks

    @property
    def has_finished(self) -> bool:
        """Whether the agent shut down cleanly and accounted for all its ranks."""
        return self.stage is Stage.DONE and (self.have_ranks_exited or self.start_failed)

    @property
    def is_ready_for_attempt(self) -> bool:
        """Whether the agent has passed its checks and runs no rank of an earlier attempt."""
        is_checked = Stage.CHECKED <= self.stage <= Stage.RUNNING
        return self.is_used and is_checked and not self.is_stopping

    def describe_loss(self) -> str:
        """Returns the message for an agent that exited while it had ranks."""
        assert self.link
        event = "was cancelled" if self.is_cancelled else "is lost"
        return (
            f"{self.name} {event} with ranks {', '.join(map(str, self.slots))}: {self.link.error}"
        )

    def send(self, message: messages.FromLauncher) -> None:
        """Sends a message to the agent if it is running."""
        if self.link and self.link.is_running:
            self.link.send(messages.kind_of(message), **messages.fields_of(message))

    # --- stages ----------------------------------------------------------------------------------

    def on_connecting(self, link: AgentLink, timeout_s: float) -> None:
        """Records the process that starts the agent, and the timeout for its ``Hello``."""
        self.link = link
        self._set_timeout(timeout_s)

    def on_hello(self, hello: messages.Hello) -> None:
        """Enters CONNECTED."""
        self.stage = Stage.CONNECTED
        self.address = hello.address
        self.identity = hello.identity

    def check(self, request: messages.Check, timeout_s: float) -> None:
        """Enters CHECKING."""
        self.stage = Stage.CHECKING
        self._set_timeout(timeout_s)
        self.send(request)

    def on_checked(self, result: messages.Checked) -> None:
        """Enters CHECKED."""
        self.stage = Stage.CHECKED
        self.errors += [f"{self.name}: {error}" for error in result.errors]
        self.offers = result.offers
        self._set_timeout(None)

    def start(self, request: messages.Start) -> None:
        """Enters RUNNING, and forgets the ranks of an earlier attempt."""
        self.stage = Stage.RUNNING
        self.ranks = {}
        self._set_timeout(None)
        self.send(request)

    def on_done(self, survivors: str) -> None:
        """Enters DONE."""
        self.stage = Stage.DONE
        self.survivors = survivors

    def on_reaped(self, status: int) -> None:
        """Handles the last messages of an agent that has exited. Its remaining ranks are lost."""
        assert self.link
        self.link.on_reaped(status)
        for rank in self.unfinished_ranks:
            rank.is_lost = True
            rank.is_cancelled = self.is_cancelled

    # --- ranks -----------------------------------------------------------------------------------

    def on_rank_started(self, slot: int, pid: int) -> Rank:
        """Records a process, and returns it. Raises ValueError for the slot of another host."""
        if slot not in self.slots:
            raise ValueError(slot)
        return self._add_rank(slot, pid, is_member=slot not in self.ranks and not self.is_late)

    def on_start_failed(self) -> None:
        """Records that some slots will never have a process."""
        self.start_failed = True

    def on_rendezvous_complete(self) -> None:
        """Records that a rank has joined, which ends the longer timeout of a starting host."""
        self.has_joined = True

    def on_ranks_exited(self, report: messages.Exited) -> list[Rank]:
        """Records the exits, and returns the ranks that count as exited."""
        self.has_checkpoint = report.has_checkpoint
        exited = []
        for rank_exit in report.ranks:
            rank = self.ranks[rank_exit.slot]
            if self.is_cancelled and rank.has_work_left and rank_exit.exit_code == 0:
                continue  # it was preempted, and is lost with its host
            rank.exit_code = rank_exit.exit_code
            rank.oom_kills = rank_exit.oom_kills
            rank.exit_report.eviction_reason = rank_exit.eviction_reason
            exited.append(rank)
        return exited

    def restart(self, slot: int) -> None:
        """Asks the agent to start a replacement. The pid is 0 until the agent reports it."""
        if self.is_running:  # the host of a preempted rank may be gone by now
            self._add_rank(slot, 0, is_member=False)
            self.send(messages.Restart(slot))

    def _add_rank(self, slot: int, pid: int, *, is_member: bool) -> Rank:
        """Records a process on this host, replacing the previous one in ``slot``."""
        self.ranks[slot] = Rank(slot, f"pid {pid} on {self.name}", is_member)
        return self.ranks[slot]

    # --- slots -----------------------------------------------------------------------------------

    def release_slots(self, size: int) -> list[int]:
        """Keeps the first ``size`` slots, whose ranks thus keep their GPUs. Returns the others."""
        released = self.slots[size : self.size]
        self.size = size
        return released

    def reuse_slots(self, count: int) -> list[int]:
        """Takes back up to ``count`` released slots, and returns them."""
        reused = self.slots[self.size : self.size + count]
        self.size += len(reused)
        return reused

    def add_slots(self, slots: list[int], agents: Sequence[AgentHost]) -> None:
        """Asks the agent to start ranks in new ``slots``. ``agents`` are all hosts of the job."""
        self.slots += slots
        self.size += len(slots)
        for slot in slots:
            self._add_rank(slot, 0, is_member=False)
        self.send(messages.AddSlots(slots, sizes=[len(agent.slots) for agent in agents]))

    def on_slots_refused(self, slots: Sequence[int]) -> None:
        """Records that no process runs in ``slots``. The first refusal limits the host's size."""
        for slot in slots:
            self.ranks[slot].is_released = True
            self.ranks[slot].exit_code = 0
        if self.max_size is None:
            self.max_size = self.slots.index(slots[0])
            self.size = min(self.size, self.max_size)

    # --- restarts of all ranks -------------------------------------------------------------------

    def stop_attempt(self) -> None:
        """Asks the agent to terminate its ranks, and to stay for the next attempt."""
        self.is_stopping = True
        self._mark_signaled(signal.SIGTERM)
        self.send(messages.Stop())

    def on_stopped(self) -> None:
        """Records that no process of the failed attempt is left."""
        self.is_stopping = False

    def cancel_restart(self) -> None:
        """Tells the agent that no attempt follows, or disconnects it if it has had no rank."""
        self.is_dismissed = True
        self.send(messages.ShutDown())
        self.abort_startup()

    def discard(self) -> None:
        """Disconnects a replacement that has failed its checks."""
        self.is_dismissed = True
        self.fail("not used")

    # --- signals and shutdown --------------------------------------------------------------------

    def forward_signal(self, signum: int) -> None:
        """Asks the agent to send a signal to its ranks."""
        # scancel also signals srun, which may kill the agent before the agent reports its signal.
        if signum == signal.SIGTERM and self.host.srun:
            self.on_cancelled()
        self.send(messages.Signal(int(signum)))

    def on_cancelled(self) -> None:
        """Records that a scheduler is terminating the agent."""
        self.is_cancelled = True

    def terminate(self) -> None:
        """Asks the agent to send SIGTERM to its ranks."""
        self._mark_signaled(signal.SIGTERM)
        self.send(messages.Terminate())

    def kill(self, timeout_s: float) -> None:
        """Asks the agent to kill all processes within ``timeout_s``, or aborts its startup."""
        if self.stage < Stage.RUNNING:
            self.disconnect()
            return
        self._mark_signaled(signal.SIGKILL)
        self.send(messages.Kill())
        self._set_timeout(timeout_s)

    def dismiss(self) -> None:
        """Tells the agent, once, that it will start no more ranks."""
        if not self.is_dismissed:
            self.is_dismissed = True
            self.send(messages.ShutDown())

    def fail(self, error: str) -> None:
        """Records why the host cannot be used, and disconnects it."""
        self.errors.append(f"{self.name}: {error}")
        self.disconnect()

    def abort_startup(self) -> None:
        """Disconnects the host unless it has been asked to start ranks."""
        if self.stage < Stage.RUNNING:
            self.disconnect()

    def disconnect(self, reason: str = "") -> None:
        """Closes the connection, so that the agent kills its ranks. ``reason`` explains a loss."""
        if self.link:
            self.link.fail(reason)

    def _mark_signaled(self, signum: signal.Signals) -> None:
        """Records that the launcher terminates the remaining ranks with ``signum``."""
        for rank in self.unfinished_ranks:
            rank.sent_signal = signum

    # --- timeouts --------------------------------------------------------------------------------

    def check_silence(
        self, timeouts: HeartbeatTimeouts, is_awaited: bool, warn: Callable[[str], None]
    ) -> None:
        """Sends a heartbeat if one is due, and warns about or disconnects a silent agent."""
        assert self.link
        if self.stage < Stage.RUNNING:  # each stage has its own timeout
            self.link.reset_silence()
        timeout_s = timeouts.agent_s if self.has_joined else timeouts.starting_agent_s
        timeout_s = timeouts.awaited_agent_s if is_awaited else timeout_s
        self.link.tick(timeout_s)
        was_silent, self._is_silent = self._is_silent, self.link.silence_s >= _SILENCE_WARNING_S
        if self._is_silent and not was_silent:
            limit = f"for up to {timeout_s:g} s (--heartbeat)"
            warn(
                f"the agent on {self.name} has been silent for {_SILENCE_WARNING_S:g} s; waiting "
                + (limit if math.isfinite(timeout_s) else "until its connection closes")
            )
        elif was_silent and not self._is_silent and not self.link.error:
            warn(f"the agent on {self.name} responds again")

    def take_timeout(self) -> bool:
        """Returns True, once, if the time limit for reaching the next stage has expired."""
        has_expired = self.seconds_left() == 0
        if has_expired:
            self._set_timeout(None)
        return has_expired

    def seconds_left(self) -> float | None:
        """Returns the time until the next check of the limit: 0 once it has expired."""
        if self._deadline is None:
            return None
        return self._clock.limit(self._deadline - self._clock.now())

    def _set_timeout(self, timeout_s: float | None) -> None:
        """Sets the time limit for reaching the next stage. None clears it."""
        self._deadline = None if timeout_s is None else self._clock.now() + timeout_s
