"""One job from its first rank to its last descendant: an event loop around a few decisions."""

from __future__ import annotations

import selectors
import shlex
import signal
import socket
from collections.abc import Sequence
from dataclasses import replace

from hora.launch.elastic.generations import soonest
from hora.launch.elastic.restart_policy import RestartPolicy
from hora.launch.options.job_spec import JobSpec, MultiHostSpec
from hora.launch.output.streams import RankOutputs
from hora.launch.output.terminal import STDERR, Terminal
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.ranks.event_loop import handle_ready
from hora.launch.ranks.exit_status import (
    count_oom_kills,
    describe_failure,
    describe_late_end,
    format_ranks,
    shell_code,
    signal_name,
    summarise,
)
from hora.launch.ranks.shutdown_schedule import ShutdownSchedule, Step
from hora.launch.ranks.signals import JOB_CONTROL, FORWARDED_SIGNALS, SignalPipe
from hora.launch.ranks.worker_group import Crew, Rank
from hora.launch.remote.multi_host_group import HostsCrew
from hora.launch.single_host_group import OneHostCrew
from hora.launch.supervisor.parent_watch import ParentWatch

EXIT_HOST_LOST = 69  # sysexits.h: a service is unavailable
EXIT_CANNOT_START = 126
EXIT_OUTPUT_CLOSED = 128 + signal.SIGPIPE
_KILL_DEADLINE_S = 10.0
# A process that is killed lets its peers know before its own parent: it closes its files first. On
# a busy machine those who noticed may be gone before it is.
_BLAME_AFTER_S = 0.5


class Job:
    """Owns the crew of ranks and the screen. Main thread of its own process only.

    The first event that ends the job (a failing rank, a lost host, a signal, a closed stdout) fixes
    the exit code; what follows only escalates. ``run`` waits without limit for healthy ranks and
    for a reader that is slow; every other wait has a deadline.
    """

    def __init__(
        self,
        spec: JobSpec,
        parent_fd: int,
        memory: CheckpointMemory | None = None,
        door: socket.socket | None = None,
    ) -> None:
        """``memory``: of an elastic job on this host, which goes on from what is there.

        ``door``: where another launcher comes to adopt the job.
        """
        self._spec = spec
        self._selector = selectors.DefaultSelector()
        self._signals = SignalPipe()
        self._size = spec.size  # of today's group
        self._terminal = Terminal(self._selector, self._output_closed)
        style = replace(spec.style, appends=memory is not None and memory.is_used)
        self._outputs = RankOutputs(spec.size, style, self._selector, self._terminal)
        parts = spec, self._selector, self._outputs, self._terminal, self
        several = isinstance(spec.where, MultiHostSpec)
        self._crew: Crew = HostsCrew(*parts) if several else OneHostCrew(*parts, memory=memory)
        self._recovery = RestartPolicy(spec.elastic) if spec.elastic else None
        self._escalation = ShutdownSchedule()
        self._exit_code: int | None = None  # None: nothing has ended the job
        self._failed: list[Rank] = []  # while it is not yet said which of them was the first
        self._described: list[Rank] = []
        self._first_failure: int | None = None
        self._late: Rank | None = None  # has failed first, and still runs
        self._interrupted = False
        self._killing = False
        self._abandoned = False
        self._oom_kills_before = count_oom_kills()
        self._selector.register(self._signals, selectors.EVENT_READ, self._take_signals)
        self._lifeline = ParentWatch(parent_fd, self._selector, self._terminal, self._lifeline_cut)
        if door:
            self._lifeline.allow_adoption(door, spec.adoption_timeout_s or 0)

    def run(self) -> int:
        """Runs the job to its end and returns the launcher's exit code."""
        for note in self._spec.notes:
            self._terminal.note(note)
        if self._spec.verbose:
            command = shlex.join(self._spec.command)
            self._terminal.note(f"job {self._spec.job_id}: {self._spec.size} × {command}")
        try:
            self._crew.start()
            self._reap()
            self._terminal.flush()
            while not self._crew.is_gone and not self._abandoned:
                self._turn()
        finally:
            self._crew.close()
        if self._recovery:
            self._failed += self._recovery.take_outlived()
        if self._failed:
            self._blame()  # what else ran is lost with its host
        self._outputs.finish()
        self._report()
        self._escalation.plan(*[(self._spec.grace_s, Step.ABANDON)] * self._interrupted)
        self._terminal.flush()
        while (self._terminal.backlog_bytes or self._lifeline.is_loose) and not self._abandoned:
            self._turn()
        self._lifeline.close(self._exit_code or 0)
        return self._exit_code or 0

    def _turn(self) -> None:
        waits = (self._escalation.seconds_left(), self._crew.seconds_left())
        handle_ready(self._selector, soonest(*waits, self._lifeline.seconds_left()))
        self._lifeline.tick()
        self._crew.tick()
        step = self._escalation.pop_due()
        if step is Step.BLAME:
            self._blame()
        elif step is Step.TERMINATE:
            self._crew.terminate()
        elif step is Step.KILL:
            self._kill()
        elif step is Step.ABANDON:
            self._abandoned = True
        self._terminal.flush()
        self._outputs.throttle()

    # --- what the crew tells ---------------------------------------------------------------------

    def rank_started(self, rank: Rank) -> None:
        """A rank runs."""
        if self._recovery:
            self._recovery.started(rank)
            if not rank.is_member and self._exit_code is None:
                self._recover(self._recovery, [])  # ends it if the others are done
        if self._spec.verbose:
            self._terminal.note(f"rank {rank.rank} is {rank.where}")

    def cannot_start(self, reasons: Sequence[str]) -> None:
        """The job cannot run; all that already does is ended."""
        for reason in reasons:
            self._terminal.note(reason)
        grace = self._spec.grace_s
        self._end(EXIT_CANNOT_START, (0, Step.TERMINATE), (grace, Step.KILL))

    def host_lost(self, reason: str) -> None:
        """A host and its ranks are out of reach."""
        self._terminal.note(reason)
        members = self._crew.members
        if self._recovery and members and self._recovery.is_enough(members + self._coming):
            return
        grace = self._spec.grace_s
        self._end(EXIT_HOST_LOST, (grace, Step.TERMINATE), (grace, Step.KILL))

    def ranks_ended(self, ranks: Sequence[Rank]) -> None:
        """These ended at the same time, each for whatever reason."""
        if self._late and self._late in ranks:
            self._take_late_end(self._late)
        failed = [rank for rank in ranks if rank.exit_code != 0]
        if self._recovery and self._exit_code is None:
            failed = self._recover(self._recovery, failed)
        if failed and self._exit_code is None:
            if all(rank.exit_report.is_consequence for rank in self._failed):
                # The one that the others name may take its time to end.
                is_known = not all(rank.exit_report.is_consequence for rank in failed)
                if is_known or not self._failed:
                    wait_s = _BLAME_AFTER_S if is_known else self._spec.grace_s
                    self._escalation.plan((wait_s, Step.BLAME))
            self._failed += sorted(failed, key=lambda rank: rank.rank)
            runs_on = any(rank.exit_code is None for rank in self._crew.ranks)
            if not runs_on or any(map(_was_killed, failed)):
                self._blame()
        if ranks and self._crew.has_only_leftovers:
            self._end_leftovers()

    def ranks_regroup(self, size: int) -> None:
        """So many form another group."""
        self._described = [rank for rank in self._described if rank in self._crew.ranks]
        if self._recovery is None:
            return
        if size != self._size:
            self._terminal.note(f"{size} ranks go on" if size > 1 else "1 rank goes on")
        self._size = size
        if not self._recovery.go_on():
            self._terminal.note("the ranks may form no more new groups (--reset-limit)")
            self._end(1, (0, Step.TERMINATE), (self._spec.grace_s, Step.KILL))

    def _recover(self, recovery: RestartPolicy, failed: Sequence[Rank]) -> list[Rank]:
        """Has others take the places of these; returns whom the job does not outlive."""
        failed = [rank for rank in failed if not rank.sent]  # these had waited for those that ended
        places = [rank for rank in failed if recovery.replaces(rank)]
        for rank in failed:
            if not rank.exit_report.is_consequence:
                self._describe(rank)
        goes_on = self._crew.members > 0 or (recovery.was_killed and self._crew.keeps_state)
        goes_on |= self._crew.awaits_hosts
        for rank in places if goes_on else ():
            self._start_again(rank)
        if failed and not (goes_on and recovery.is_enough(self._crew.members + self._coming)):
            self._recovery = None
            return recovery.take_outlived()
        if not goes_on and self._coming:
            self._escalation.plan((0, Step.TERMINATE), (self._spec.grace_s, Step.KILL))
        return []

    def _start_again(self, rank: Rank) -> None:
        try:
            self._crew.start_again(rank.rank)
        except OSError as error:
            self._terminal.note(f"rank {rank.rank} could not be started again: {error}")

    @property
    def _coming(self) -> int:
        """How many run that are not in the group yet."""
        running = [rank for rank in self._crew.ranks if rank.exit_code is None and not rank.is_lost]
        return sum(not rank.is_member for rank in running)

    # --- events ----------------------------------------------------------------------------------

    def _take_signals(self) -> None:
        for signum in self._signals.read():
            if signum == signal.SIGCHLD:
                self._reap()
            elif signum in FORWARDED_SIGNALS:
                self._crew.signal(signum)
            elif signum in JOB_CONTROL:
                self._crew.signal(JOB_CONTROL[signal.Signals(signum)])
            else:
                self._interrupt(signum)

    def _interrupt(self, signum: int) -> None:
        if self._interrupted:
            self._kill()
            self._abandoned = self._crew.is_gone  # nothing left but unread output
            return
        self._interrupted = True
        if not all(rank.is_lost for rank in self._crew.ranks):
            self._terminal.note(
                f"received {signal_name(signum)}: passed on to every rank; "
                f"SIGKILL in {self._spec.grace_s:g} s, or now if you send it again"
            )
        self._crew.signal(signum)
        self._end(128 + signum, (self._spec.grace_s, Step.KILL))

    def _lifeline_cut(self) -> None:
        self._end(128 + signal.SIGKILL)
        self._kill()

    def _output_closed(self) -> None:
        """Nobody reads any more: ends the job without a word, as a pipeline ends its writers."""
        if not self._killing:
            self._end(EXIT_OUTPUT_CLOSED, (0, Step.TERMINATE), (self._spec.grace_s, Step.KILL))

    def _reap(self) -> None:
        self.ranks_ended(self._crew.reap())

    def _blame(self) -> None:
        """Says who failed first: a signal's victim, or else none of those who noticed."""
        causes = [rank for rank in self._failed if not rank.exit_report.is_consequence]
        self._late = None if causes else self._running_cause()
        rank = self._late or next(filter(_was_killed, causes), (causes or self._failed)[0])
        exit_code = shell_code(self._failed[0].exit_code or 0)
        self._failed = []
        self._first_failure = rank.rank
        self._outputs.drain(rank.rank)  # its own last words come before ours
        grace = self._spec.grace_s
        if self._late:
            self._terminal.note(describe_late_end(rank, grace))
            exit_code = rank.exit_report.exit_code or exit_code
        else:
            exit_code = self._describe(rank)
        self._end(exit_code, (grace, Step.TERMINATE), (grace, Step.KILL))

    def _describe(self, rank: Rank) -> int:
        """Says once how a rank has failed, and returns the code for it."""
        if rank in self._described:
            return shell_code(rank.exit_code or 0)
        self._described.append(rank)
        oom_kills = rank.oom_kills
        if oom_kills is None:
            oom_kills = count_oom_kills() - self._oom_kills_before
        self._terminal.note(describe_failure(rank, oom_kills))
        return shell_code(rank.exit_code or 0)

    def _running_cause(self) -> Rank | None:
        """Who still runs, but has failed before those that ended: it says so, or they do."""
        running = [one for one in self._crew.ranks if one.exit_code is None and not one.is_lost]
        named = [self._crew.member(rank.exit_report.of) for rank in self._failed]
        said = [rank for rank in running if rank.exit_report.exit_code]
        others = [rank for rank in running if rank in named and not rank.exit_report.is_consequence]
        return next(iter(said + others), None)

    def _take_late_end(self, rank: Rank) -> None:
        """Its own exit code is the job's, or what it has said if it had to be ended."""
        self._late = None
        if rank.exit_code and (rank.exit_code > 0 or rank.exit_report.exit_code is None):
            self._exit_code = self._describe(rank)

    def _end_leftovers(self) -> None:
        """All ranks ended, but processes they started did not."""
        if self._exit_code is None:
            grace = self._spec.grace_s  # they may be finishing an upload or cleaning up
            self._escalation.plan((grace, Step.TERMINATE), (grace, Step.KILL))
        elif not self._interrupted and not self._killing:
            self._escalation.plan((0, Step.TERMINATE), (self._spec.grace_s, Step.KILL))

    # --- ending ----------------------------------------------------------------------------------

    def _end(self, exit_code: int, *steps: tuple[float, Step]) -> None:
        if self._failed:
            self._blame()
        if self._exit_code is None:
            self._exit_code = exit_code
        if not self._killing:
            self._escalation.plan(*steps)

    def _kill(self) -> None:
        self._killing = True
        self._crew.kill()
        self._escalation.plan((_KILL_DEADLINE_S, Step.ABANDON))

    def _report(self) -> None:
        if left := self._crew.leftovers():
            self._terminal.note(left)
        if self._exit_code != EXIT_OUTPUT_CLOSED:
            for ranks, exception in self._outputs.tracebacks.repeated():
                self._terminal.note(f"{format_ranks(ranks)} showed the same traceback: {exception}")
        if self._exit_code in (None, 0, EXIT_OUTPUT_CLOSED):
            return
        if self._first_failure is not None and self._spec.style.quiet:
            for line in self._outputs.tail(self._first_failure):
                self._terminal.line(STDERR, f"[{self._first_failure}]! ".encode() + line)
        if self._crew.ranks:
            self._terminal.note(summarise(self._crew.ranks, self._crew.expected))
        exit_report = b"".join(self._outputs.tail(self._first_failure or 0))
        if b"No module named 'horovod" in exit_report and not self._spec.horovod:
            self._terminal.note("horarun --horovod runs scripts that import horovod")


def _was_killed(rank: Rank) -> bool:
    return rank.exit_code is not None and rank.exit_code < 0
