"""The interface between a job and the processes of its ranks, on one host or several."""

from __future__ import annotations

import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from hora.errors import ErrorReason


@dataclass
class ExitReport:
    """A rank's own account of its failure, which may arrive long before its process exits."""

    exit_code: int | None = None  # announced by a rank that is itself at fault
    is_secondary: bool = False  # another rank caused the failure
    reason: ErrorReason = ErrorReason.UNSPECIFIED
    ranks: tuple[int, ...] = ()  # the ranks (current generation) that caused a secondary failure
    made_progress: bool = False  # a replacement would resume from a later commit
    is_training: bool = False  # it has entered hvd.elastic.run, and that call has not returned
    awaits_peers: bool = False  # some rank of its generation has yet to enter that call
    has_returned: bool = False  # its latest call of hvd.elastic.run has returned
    has_received_sigterm: bool = False  # and the script has a handler for it
    is_handling_sigterm: bool = False  # that handler has not returned
    is_preempted: bool = False  # it exited with status 0, but counts as killed by SIGTERM
    eviction_reason: str = ""  # set if the launcher killed the rank because its peers waited


@dataclass(eq=False)
class Rank:
    """The launcher's record of one started process.

    ``slot`` is the initial rank of the process; a replacement inherits it. The slot never changes
    and labels the output, whereas every generation assigns its own ranks.
    """

    slot: int
    location: str  # for messages, such as "pid 7 on h2"
    is_member: bool = True  # False for a late process until it is assigned to a generation
    has_joined: bool = False  # it completed the rendezvous of its latest generation
    is_released: bool = False  # it was told that the job continues without it
    exit_code: int | None = None  # None while it runs; negative for a signal
    sent_signal: signal.Signals | None = None  # the launcher's last signal to terminate it
    is_lost: bool = False  # its host is gone, so its exit status will never be known
    is_cancelled: bool = False  # it is lost because a scheduler terminated its host's agent
    oom_kills: int | None = None  # OOM kills on its host during the job; None if the host is local
    exit_report: ExitReport = field(default_factory=ExitReport)

    @property
    def is_running(self) -> bool:
        """Whether the process has neither exited nor been lost."""
        return self.exit_code is None and not self.is_lost

    @property
    def has_work_left(self) -> bool:
        """Whether the process trains in an elastic job or is to join one, and was not dismissed."""
        report = self.exit_report
        is_unfinished = report.is_training or report.has_received_sigterm or not self.is_member
        return is_unfinished and not self.is_released and not self.sent_signal

    @property
    def has_finished(self) -> bool:
        """Whether the process has returned from ``hvd.elastic.run`` and then exited by itself."""
        has_ended_training = self.exit_report.has_returned and not self.has_work_left
        is_dismissed = self.is_released or self.sent_signal
        return self.exit_code == 0 and has_ended_training and not is_dismissed

    @property
    def has_returned_after_sigterm(self) -> bool:
        """Whether the script has handled a SIGTERM, returned from its training, and succeeded."""
        report = self.exit_report
        return self.exit_code == 0 and report.has_returned and report.has_received_sigterm

    def count_preemption_as_kill(self) -> None:
        """Replaces exit status 0 with that of SIGTERM if the signal has cut the script short.

        A script that handles the signal and then returns from ``hvd.elastic.run`` keeps its status.
        """
        report = self.exit_report
        is_cut_short = report.is_handling_sigterm or not report.has_returned
        is_preempted = report.has_received_sigterm and is_cut_short and self.has_work_left
        if self.exit_code == 0 and is_preempted:
            report.is_preempted = True
            self.exit_code = -signal.SIGTERM

    @property
    def was_killed(self) -> bool:
        """Whether a signal terminated the process."""
        return self.exit_code is not None and self.exit_code < 0

    @property
    def full_location(self) -> str:
        """The location including the host, for messages to other hosts."""
        return self.location


class WorkerGroupListener(Protocol):
    """The receiver of a worker group's events. The group calls it synchronously."""

    def on_rank_started(self, rank: Rank) -> None:
        """Handles the start of a process."""

    def on_ranks_exited(self, ranks: Sequence[Rank]) -> None:
        """Handles processes that exited at the same time."""

    def on_new_generation(self, slots: Sequence[int]) -> None:
        """Handles the start of a generation, whose ``slots`` are in rank order."""

    def on_start_failed(self, errors: Sequence[str]) -> None:
        """Handles a failure to start the job or one of its ranks."""

    def on_host_lost(self, reason: str) -> None:
        """Handles the loss of a host and its ranks."""


class WorkerGroup(Protocol):
    """All ranks that one launcher starts. Main thread only; no method blocks."""

    @property
    def ranks(self) -> Sequence[Rank]:
        """The started ranks, ordered by slot."""

    @property
    def is_finished(self) -> bool:
        """Whether no process is left to wait for."""

    @property
    def has_only_orphans(self) -> bool:
        """Whether all ranks have exited but some of their descendants still run."""

    def start(self) -> None:
        """Starts the ranks, possibly asynchronously."""

    def begin_restart(self) -> None:
        """Terminates all ranks and starts to replace the lost hosts, for another attempt."""

    def describe_restart_delay(self) -> str:
        """Describes what ``finish_restart`` must wait for. Returns "" if there is nothing."""

    def finish_restart(self, attempt: int) -> None:
        """Starts all ranks again, possibly asynchronously. The first restart is attempt 1."""

    def cancel_restart(self) -> None:
        """Gives up the restart that has begun."""

    def reap(self) -> Sequence[Rank]:
        """Handles SIGCHLD. Returns the ranks that were children of this process and have exited."""

    def seconds_left(self) -> float | None:
        """Returns the time until ``tick`` has work to do, or None if it has none."""

    def tick(self) -> None:
        """Handles expired timers. Called once per iteration of the event loop."""

    def signal(self, signum: int) -> None:
        """Sends a signal to the process group of every rank."""

    def terminate(self) -> None:
        """Sends SIGTERM to every rank, or to their descendants once all ranks have exited."""

    def kill(self) -> None:
        """Sends SIGKILL to every rank and every descendant."""

    def describe_survivors(self) -> str:
        """Describes the processes that could not be killed. Returns "" if there are none."""

    def close(self) -> None:
        """Releases all resources. Called last, also after an error."""
