"""The launcher's event loop, which runs one job until its last process has exited."""

from __future__ import annotations

import os
import selectors
import shlex
import signal
import socket
from collections.abc import Sequence
from dataclasses import replace

from hora._internal.running_clock import RunningClock
from hora.config.env_vars import get_seconds
from hora.launch.elastic.endings import describe_early_return
from hora.launch.options.job_spec import JobSpec, MultiHostSpec
from hora.launch.output.streams import RankOutputs
from hora.launch.output.terminal import STDERR, STDOUT, Terminal
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.ranks.event_loop import handle_ready, min_timeout
from hora.launch.ranks.exit_status import (
    count_oom_kills,
    describe_failure,
    describe_running_failure,
    format_ranks,
    shell_code,
    signal_hint,
    signal_name,
    summarize,
)
from hora.launch.ranks.shutdown_schedule import ShutdownSchedule, Step
from hora.launch.ranks.signals import FORWARDED_SIGNALS, JOB_CONTROL, SignalPipe, is_in_slurm_job
from hora.launch.ranks.worker_group import Rank, WorkerGroup
from hora.launch.remote.multi_host_group import MultiHostGroup
from hora.launch.single_host_group import SingleHostGroup
from hora.launch.supervisor.parent_watch import ParentWatch
from hora.membership.size_options import SizeOptions

EXIT_HOST_LOST = 69  # EX_UNAVAILABLE in sysexits.h
EXIT_CANNOT_START = 126
EXIT_OUTPUT_CLOSED = 128 + signal.SIGPIPE
_KILL_TIMEOUT_S = 10.0
# A killed process closes its sockets before its parent is notified. On a busy host, the peers that
# notice this may be reaped before the killed process.
_ROOT_CAUSE_DELAY_S = 0.5
# The exceptions of breakpoint() and input() at the end of stdin.
_STDIN_ERRORS = (b"bdb.BdbQuit", b"EOFError: EOF when reading a line")
_PDB_QUESTION = b"Quitting pdb will kill the process"  # replaces BdbQuit since Python 3.14


class Job:
    """Owns the worker group and the terminal. Runs on the main thread of its own process.

    The first event that ends the job (a failed rank, a lost host, a signal or a closed stdout)
    determines the exit code; later events only speed up the shutdown. While the job has a restart
    left, a failed rank or a lost host ends only the current attempt. ``run`` waits indefinitely for
    healthy ranks and for a slow reader of the output. Every other wait has a timeout.
    """

    def __init__(
        self,
        spec: JobSpec,
        parent_fd: int,
        memory: CheckpointMemory | None = None,
        adoption_socket: socket.socket | None = None,
    ) -> None:
        """Prepares the job. An elastic single-host job resumes from the commits in ``memory``."""
        self._spec = spec
        self._selector = selectors.DefaultSelector()
        self._signals = SignalPipe()
        self._size = spec.size  # the size of the current generation
        self._terminal = Terminal(self._selector, self._on_output_closed)
        style = replace(spec.style, append=memory is not None and memory.is_used)
        self._outputs = RankOutputs(spec.size, style, self._selector, self._terminal)
        args = spec, self._selector, self._outputs, self._terminal, self
        is_multi_host = isinstance(spec.cluster, MultiHostSpec)
        group = MultiHostGroup(*args) if is_multi_host else SingleHostGroup(*args, memory=memory)
        self._group: WorkerGroup = group
        self._controller = group.controller
        self._clock = RunningClock()
        self._controller.generations.clock = self._clock.now
        self._schedule = ShutdownSchedule()
        self._waiting_note = ShutdownSchedule()  # pending while too few ranks wait for others
        self._is_too_small = False
        self._exit_code: int | None = None  # None until an event ends the job
        self._failed: list[Rank] = []  # exited ranks whose root cause is not reported yet
        self._reported: list[Rank] = []
        self._hints: list[str] = []  # about the reported failures; not printed yet
        self._root_cause_slot: int | None = None
        self._running_root_cause: Rank | None = None
        self._is_interrupted = self._is_killing = self._is_abandoned = False
        self._attempt = 0
        self._max_restarts = spec.restarts.limit if spec.restarts else 0  # 0 once the job ends
        self._is_restarting = False
        self._oom_kills_at_start = count_oom_kills()
        self._selector.register(self._signals, selectors.EVENT_READ, self._handle_signals)
        self._parent = ParentWatch(parent_fd, self._selector, self._terminal, self._on_parent_lost)
        if adoption_socket:
            self._parent.allow_adoption(adoption_socket, spec.adoption_timeout_s or 0)

    def run(self) -> int:
        """Runs the job to its end and returns the launcher's exit code."""
        for warning in self._spec.warnings:
            self._terminal.note(warning)
        if self._spec.verbose:
            command = shlex.join(self._spec.command)
            self._terminal.note(f"job {self._spec.job_id}: {self._spec.size} × {command}")
        try:
            self._group.start()
            self._reap()
            self._terminal.flush()
            while not self._group.is_finished and not self._is_abandoned:
                self._poll_once()
        finally:
            self._group.close()
        self._max_restarts = 0
        self._failed += self._controller.stop_recovery()
        if self._failed:
            self._report_root_cause()  # the remaining ranks were lost with their hosts
        self._outputs.finish()
        self._report_unfinished_ranks()
        self._print_summary()
        self._print_hints()
        if self._is_interrupted:
            self._schedule.plan((self._spec.grace_s, self._abandon))
        else:
            self._schedule.cancel()
        self._terminal.flush()
        while (self._terminal.backlog_bytes or self._parent.is_orphaned) and not self._is_abandoned:
            self._poll_once()
        self._parent.close(self._exit_code or 0)
        return self._exit_code or 0

    def _poll_once(self) -> None:
        generations = self._controller.generations
        timers = self._schedule, self._waiting_note, self._group, self._parent, self._outputs
        timeouts = [timer.seconds_left() for timer in timers]
        timeouts.append(self._clock.limit(generations.seconds_left()))
        handle_ready(self._selector, min_timeout(*timeouts))
        self._parent.tick()
        self._replace_preempted_ranks()
        generations.advance()
        self._watch_waiting_ranks()
        self._group.tick()
        self._schedule.tick()
        self._outputs.tick()
        if self._is_restarting and not self._group.describe_restart_delay():
            self._finish_restart()
        self._terminal.flush()
        self._outputs.throttle()

    # --- WorkerGroupListener ---------------------------------------------------------------------

    def on_rank_started(self, rank: Rank) -> None:
        """Records the start, and terminates a late process if the other ranks have finished."""
        self._controller.on_rank_started(rank)
        if self._controller.is_recovering and not rank.is_member and self._exit_code is None:
            self._terminate_unneeded_ranks()
        if self._spec.verbose:
            self._terminal.note(f"rank {rank.slot} is {rank.location}")

    def on_start_failed(self, errors: Sequence[str]) -> None:
        """Prints the errors and terminates the ranks that were already started."""
        for error in errors:
            self._terminal.note(error)
        self._shut_down(EXIT_CANNOT_START, *self._terminate_after(0))

    def on_host_lost(self, reason: str) -> None:
        """Ends the job, unless it is elastic and has enough ranks left, or can restart."""
        self._terminal.note(reason)
        if self._is_restarting or self._begin_restart():
            return
        if not (self._controller.generations.members and self._controller.has_enough_ranks):
            self._shut_down(EXIT_HOST_LOST, *self._terminate_after(self._spec.grace_s))

    def on_ranks_exited(self, ranks: Sequence[Rank]) -> None:
        """Restarts the failed ranks of an elastic job, or starts to end the job."""
        if self._is_restarting:
            return
        if self._exit_code is None:
            for rank in ranks:
                rank.count_preemption_as_kill()
        self._controller.on_ranks_exited(ranks)
        if self._running_root_cause and self._running_root_cause in ranks:
            self._on_root_cause_exited(self._running_root_cause)
        failed = [rank for rank in ranks if rank.exit_code != 0]
        if self._controller.is_recovering and self._exit_code is None:
            failed = self._recover(failed)
        if (failed or self._failed) and self._exit_code is None:
            self._record_failures(failed)
        if ranks and self._group.has_only_orphans and not self._is_restarting:
            if self._exit_code is None:  # the orphans may be finishing an upload or cleaning up
                self._schedule.plan(*self._terminate_after(self._spec.grace_s))
            elif not self._is_interrupted and not self._is_killing:
                self._schedule.plan(*self._terminate_after(0))

    def on_new_generation(self, slots: Sequence[int]) -> None:
        """Reports a change of size and enforces the reset limit."""
        self._outputs.on_new_generation(slots)
        size = len(slots)
        self._reported = [rank for rank in self._reported if rank in self._group.ranks]
        if not self._controller.is_recovering:
            return
        if size != self._size:
            noun = "ranks" if size > 1 else "rank"
            self._terminal.note(f"continuing with {size} {noun}")
        self._size = size
        if not self._controller.record_reset():
            self._terminal.note("the job has exceeded its limit of resets (--reset-limit)")
            self._shut_down(1, *self._terminate_after(0))

    # --- failures --------------------------------------------------------------------------------

    def _recover(self, failed: Sequence[Rank]) -> list[Rank]:
        """Reports and restarts failed ranks. Returns the failures that end the job."""
        failed = [rank for rank in failed if not rank.sent_signal]  # terminated as unneeded
        causes = [rank for rank in failed if not rank.exit_report.is_secondary]
        if causes:
            self._outputs.show_hidden(causes[0].slot)
        for rank in causes:
            self._report_failure(rank)
        fatal = self._controller.recover(failed)
        if self._controller.is_recovering:
            self._print_hints()
            self._report_abandoned(failed)
            self._terminate_unneeded_ranks()
        return fatal

    def _replace_preempted_ranks(self) -> None:
        """Restarts the ranks that exited with status 0 although their peers still train."""
        ranks = self._controller.take_preempted()
        if not ranks or not self._controller.is_recovering or self._exit_code is not None:
            return
        for rank in ranks:
            self._terminal.note(
                f"{describe_failure(rank)} while the other ranks train, so it counts as preempted. "
                "To end the training, return from the function of hvd.elastic.run"
            )
        self._controller.restart_failed(ranks)
        self._report_abandoned(ranks)
        if not self._controller.has_enough_ranks:
            self._terminal.note(
                "too few ranks are left for --min-np after the exit of "
                f"{format_ranks(rank.slot for rank in ranks)}"
            )
            self._shut_down(1, *self._terminate_after(0))

    def _watch_waiting_ranks(self) -> None:
        """Plans a note once the ranks wait for --min-np, which is due like a stall warning."""
        was_too_small = self._is_too_small
        self._is_too_small = self._controller.generations.num_missing > 0
        if not self._is_too_small:
            self._waiting_note.cancel()
        elif not was_too_small:
            environ = {**os.environ, **self._spec.settings}
            if delay_s := get_seconds("HORA_STALL_WARNING_SECONDS", environ):  # 0 disables it
                self._waiting_note.plan((delay_s, self._note_waiting_ranks))
        self._waiting_note.tick()

    def _note_waiting_ranks(self) -> None:
        generations = self._controller.generations
        self._terminal.note(
            f"{format_ranks(sorted(generations.members))}: waiting for a replacement, because "
            f"--min-np needs {generations.num_missing} more. The limit is --elastic-timeout"
        )

    def _report_unfinished_ranks(self) -> None:
        """Reports the ranks of an elastic job that ended without them, and sets the exit code."""
        generations = self._controller.generations
        if self._exit_code is None and self._controller.lost:
            lost = format_ranks(sorted(rank.slot for rank in self._controller.lost))
            self._terminal.note(f"the job fails, because it has ended without the result of {lost}")
            self._exit_code = EXIT_HOST_LOST
        if message := describe_early_return(generations, SizeOptions()):
            self._terminal.note(message)
        if self._exit_code is None and generations.has_stopped_root:
            self._exit_code = 1
        signaled = [rank.slot for rank in self._group.ranks if rank.has_returned_after_sigterm]
        if self._exit_code is None and signaled:
            self._terminal.note(
                f"{format_ranks(signaled)} returned from hvd.elastic.run and exited with status 0 "
                "after SIGTERM, so the training counts as finished. To have it resumed instead, "
                "exit in the signal handler or inside the training function, before it returns"
            )

    def _report_abandoned(self, ranks: Sequence[Rank]) -> None:
        for rank in filter(self._controller.is_abandoned, ranks):
            message = f"rank {rank.slot} is no longer replaced, because it keeps exiting early"
            if self._spec.elastic and self._spec.elastic.script:
                message += ". Below --min-np, the job waits for hosts until --elastic-timeout"
            self._terminal.note(message)

    def _terminate_unneeded_ranks(self) -> None:
        """Terminates the processes that wait to join after all members have finished."""
        if not self._controller.can_continue and self._controller.num_starting:
            self._schedule.plan(*self._terminate_after(0))

    def _record_failures(self, failed: Sequence[Rank]) -> None:
        """Reports the root cause, now or after a delay in which more ranks may exit."""
        if all(rank.exit_report.is_secondary for rank in self._failed):
            if not all(rank.exit_report.is_secondary for rank in failed):
                self._schedule.plan((_ROOT_CAUSE_DELAY_S, self._report_root_cause))
            elif not self._failed:  # the rank that caused these failures may be slow to exit
                self._schedule.plan((self._spec.grace_s, self._report_root_cause))
        self._failed += sorted(failed, key=lambda rank: rank.slot)
        have_all_exited = all(rank.exit_code is not None for rank in self._group.ranks)
        if have_all_exited or any(rank.was_killed for rank in failed):
            self._report_root_cause()

    def _report_root_cause(self) -> None:
        """Prints the root cause, and restarts the ranks or ends the job with its exit code."""
        failed, self._failed = self._failed, []
        rank = self._controller.find_root_cause(failed)
        self._root_cause_slot = rank.slot
        self._outputs.drain(rank.slot)  # its traceback should precede the launcher's message
        self._outputs.show_hidden(rank.slot)
        if rank.is_running:
            self._running_root_cause = rank
            self._terminal.note(describe_running_failure(rank, self._spec.grace_s))
            exit_code = rank.exit_report.exit_code or shell_code(failed[0].exit_code or 0)
        else:
            exit_code = self._report_failure(rank)
        if not self._begin_restart():
            self._shut_down(exit_code, *self._terminate_after(self._spec.grace_s))

    def _report_failure(self, rank: Rank) -> int:
        """Prints the failure of a rank, at most once, and returns its exit code for a shell."""
        if rank not in self._reported:
            self._reported.append(rank)
            oom_kills = rank.oom_kills
            if oom_kills is None:
                oom_kills = count_oom_kills() - self._oom_kills_at_start
            self._terminal.note(describe_failure(rank))
            if hint := signal_hint(rank, oom_kills):
                self._hints.append(f"rank {rank.slot} ({rank.location}): {hint}")
        return shell_code(rank.exit_code or 0)

    def _print_hints(self) -> None:
        """Prints the likely causes of the failures, once no traceback of a peer can follow."""
        for hint in self._hints:
            self._terminal.note(hint)
        self._hints.clear()

    def _on_root_cause_exited(self, rank: Rank) -> None:
        """Uses the rank's exit code for the job, unless the rank announced one and was killed."""
        self._running_root_cause = None
        self._outputs.show_hidden(rank.slot)
        if rank.exit_code and (rank.exit_code > 0 or rank.exit_report.exit_code is None):
            self._exit_code = self._report_failure(rank)

    # --- restarts --------------------------------------------------------------------------------

    def _begin_restart(self) -> bool:
        """Ends the current attempt and returns True, unless the job has no restart left."""
        restarts = self._spec.restarts
        if restarts is None or self._attempt >= self._max_restarts:
            if self._max_restarts:
                self._terminal.note(f"no restart is left (--max-restarts {self._max_restarts})")
            self._max_restarts = 0
            return False
        self._terminal.note(f"restarting all ranks ({self._attempt + 1} of {restarts.limit})")
        self._is_restarting = True
        self._failed = []
        self._running_root_cause = None
        self._root_cause_slot = None
        self._schedule.plan((self._spec.grace_s + restarts.timeout_s, self._give_up_restart))
        self._group.begin_restart()
        return True

    def _finish_restart(self) -> None:
        for rank in self._group.ranks:
            self._outputs.drain(rank.slot)
        self._print_hints()
        self._is_restarting = False
        self._attempt += 1
        self._reported = []
        self._oom_kills_at_start = count_oom_kills()
        self._schedule.cancel()
        self._group.finish_restart(self._attempt)

    def _give_up_restart(self) -> None:
        assert self._spec.restarts
        self._terminal.note(
            f"timed out after {self._spec.restarts.timeout_s:g} s waiting for "
            f"{self._group.describe_restart_delay()} (--elastic-timeout)"
        )
        self._shut_down(EXIT_HOST_LOST, *self._terminate_after(0))

    # --- signals and shutdown --------------------------------------------------------------------

    def _handle_signals(self) -> None:
        for signum in self._signals.read():
            if signum == signal.SIGCHLD:
                self._reap()
            elif signum in FORWARDED_SIGNALS:
                self._group.signal(signum)
            elif signum in JOB_CONTROL:
                self._clock.set_paused(signum == signal.SIGTSTP)
                self._group.signal(JOB_CONTROL[signal.Signals(signum)])
            else:
                self._interrupt(signum)

    def _reap(self) -> None:
        self.on_ranks_exited(self._group.reap())

    def _interrupt(self, signum: int) -> None:
        may_repeat = signum == signal.SIGTERM and is_in_slurm_job()
        if self._is_interrupted and may_repeat:
            return
        if self._is_interrupted:
            self._kill()
            self._is_abandoned = self._group.is_finished  # only unread output is left
            return
        self._is_interrupted = True
        self._outputs.interrupts.is_active = signum == signal.SIGINT and not self._spec.verbose
        if not all(rank.is_lost for rank in self._group.ranks):
            self._terminal.note(
                f"received {signal_name(signum)}: passed on to every rank; "
                f"SIGKILL in {self._spec.grace_s:g} s"
                + ("" if may_repeat else ", or now if you send it again")
            )
        self._group.signal(signum)
        self._shut_down(128 + signum, (self._spec.grace_s, self._kill))

    def _on_parent_lost(self) -> None:
        if is_in_slurm_job():
            self._interrupt(signal.SIGTERM)
            return
        self._shut_down(128 + signal.SIGKILL)
        self._kill()

    def _on_output_closed(self) -> None:
        """Ends the job silently, as a shell pipeline ends its writers."""
        if not self._is_killing:
            self._shut_down(EXIT_OUTPUT_CLOSED, *self._terminate_after(0))

    def _terminate_after(self, delay_s: float) -> list[Step]:
        """Returns the steps for SIGTERM after ``delay_s`` and SIGKILL a grace period later."""
        return [(delay_s, self._group.terminate), (self._spec.grace_s, self._kill)]

    def _shut_down(self, exit_code: int, *steps: Step) -> None:
        self._max_restarts = 0
        if self._is_restarting:
            self._is_restarting = False
            self._group.cancel_restart()
        if self._failed:
            self._report_root_cause()
        if self._exit_code is None:
            self._exit_code = exit_code
        if not self._is_killing:
            self._schedule.plan(*steps)

    def _kill(self) -> None:
        self._is_killing = True
        self._group.kill()
        self._schedule.plan((_KILL_TIMEOUT_S, self._abandon))

    def _abandon(self) -> None:
        self._is_abandoned = True

    def _print_summary(self) -> None:
        if survivors := self._group.describe_survivors():
            self._terminal.note(survivors)
        if self._exit_code != EXIT_OUTPUT_CLOSED:
            for ranks, exception in self._outputs.tracebacks.repeated():
                self._terminal.note(f"{format_ranks(ranks)} showed the same traceback: {exception}")
            for ranks, place in self._outputs.interrupts.places():
                self._terminal.note(f"{format_ranks(ranks)}: interrupted {place}")
        if self._exit_code in (None, 0, EXIT_OUTPUT_CLOSED):
            return
        stderr_tail = self._outputs.tail(self._root_cause_slot or 0)
        if self._root_cause_slot is not None and self._spec.style.quiet:
            for line in stderr_tail:
                self._terminal.line(STDERR, f"[{self._root_cause_slot}]! ".encode() + line)
        if self._group.ranks:
            self._terminal.note(summarize(self._group.ranks, self._spec.own_slots))
        # The launcher can detect a rank's failed import only from its traceback.
        if b"No module named 'horovod" in b"".join(stderr_tail) and not self._spec.horovod:
            self._terminal.note("horarun --horovod runs scripts that import horovod")
        stdout_tail = b"".join(self._outputs.tail(self._root_cause_slot or 0, STDOUT))
        if _PDB_QUESTION in stdout_tail or any(
            line.endswith(_STDIN_ERRORS) for line in stderr_tail
        ):
            self._explain_missing_stdin(self._root_cause_slot or 0)

    def _explain_missing_stdin(self, slot: int) -> None:
        if isinstance(self._spec.cluster, MultiHostSpec):
            self._terminal.note(
                f"rank {slot} has no stdin for breakpoint() or input(), because the job has a list "
                "of hosts. Run it on one host, where rank 0 reads stdin"
            )
        elif slot > 0:
            self._terminal.note(
                f"rank {slot} has no stdin for breakpoint() or input(), because only rank 0 reads "
                "it. Call them there: if hvd.rank() == 0: breakpoint()"
            )
