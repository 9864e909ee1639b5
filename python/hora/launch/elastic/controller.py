"""The decisions about membership, restarts and root causes, shared by horarun and Ray."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from functools import partial

from hora.errors import ErrorReason
from hora.launch.elastic.generations import Generations, RankTransport, peer_exited
from hora.launch.elastic.restart_policy import RestartPolicy
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.exit_status import describe_exit
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.root_cause import FailureInfo, root_cause
from hora.membership.topology import HostLayout


class ElasticController:
    """Owns the generations and the restart policy, and fills in the ranks' exit reports.

    The transport reports every start, message and exit, and carries out the decisions. ``elastic``
    is None if the first failure ends the job. ``sees_all_ranks`` is False if other launchers start
    some of the ranks; in that case membership never changes. Main thread only; does no I/O.
    """

    def __init__(
        self,
        layout: HostLayout,
        transport: RankTransport,
        elastic: ElasticSpec | None = None,
        timeout_s: float = 30.0,
        *,
        sees_all_ranks: bool = True,
    ) -> None:
        min_size = elastic.min_size if elastic else None
        self._new_generations = partial(Generations, layout, transport, min_size, timeout_s)
        self.generations = self._new_generations()
        self._transport = transport
        self._is_elastic = elastic is not None
        self._sees_all_ranks = sees_all_ranks
        self._has_commits = False
        # The ranks that exited with status 0 and may have work left, with their generations. Each
        # counts as preempted if the job continues, and as finished otherwise.
        self.preempted: dict[Rank, int] = {}
        self.lost: list[Rank] = []  # the members of this generation that were lost with their hosts
        self._policy = RestartPolicy(elastic) if elastic else None  # None once recovery has failed

    # --- events from the transport ---------------------------------------------------------------

    def on_new_attempt(self) -> None:
        """Forgets the membership, because all ranks have exited and start again."""
        clock, self.generations = self.generations.clock, self._new_generations()
        self.generations.clock = clock

    def on_rank_started(self, rank: Rank) -> None:
        """Records the start of a process."""
        if self._policy:
            self._policy.record_start(rank)

    def handle_message(self, rank: Rank, message: protocol.Message) -> None:
        """Handles a message from a rank. Ignores the messages that concern only the transport."""
        match message:
            case protocol.JoinRequest() if self._sees_all_ranks:
                if self._has_commits and not rank.is_member:
                    self._transport.send(rank.slot, protocol.Committed())
                self.generations.request_join(rank.slot, message)
            case protocol.JoinRequest():
                self._transport.send(rank.slot, protocol.RetryRendezvous())
            case protocol.CancelJoin():
                self.generations.cancel_join(rank.slot)
            case protocol.KeepRanks(by_slot):
                self.generations.allows_new_root = True
                self.generations.orders_by_slot |= by_slot
            case protocol.RendezvousComplete():
                rank.has_joined = True
            case protocol.Committed() if not self._has_commits:
                self._has_commits = True
                for other in self._transport.ranks:
                    if other.is_running and not other.is_member:
                        self._transport.send(other.slot, protocol.Committed())
            case _:
                self._update_exit_report(rank, message)

    def _update_exit_report(self, rank: Rank, message: protocol.Message) -> None:
        report = rank.exit_report
        match message:
            case protocol.TrainingStarted():
                report.is_training = True
                report.awaits_peers = True
                report.has_returned = False
            case protocol.RanksArrived():
                report.awaits_peers = False
            case protocol.TrainingFinished():
                report.is_training = False
                report.has_returned = True
            case protocol.SigtermReceived():
                report.has_received_sigterm = True
                report.is_handling_sigterm = True
            case protocol.SigtermHandled():
                report.is_handling_sigterm = False
            case protocol.MadeProgress():
                report.made_progress = True
            case protocol.Failure(exit_code):
                report.exit_code = exit_code
            case protocol.SecondaryFailure(ranks, reason):
                report.is_secondary = True
                report.ranks = ranks
                with contextlib.suppress(ValueError):
                    report.reason = ErrorReason(reason)

    def on_ranks_exited(self, ranks: Sequence[Rank]) -> None:
        """Removes exited or lost processes. The caller must then call ``generations.advance``."""
        for rank in ranks:
            may_be_awaited = rank.exit_code != 0 or not rank.has_joined
            if rank.slot in self.generations.members and may_be_awaited:
                self._notify_peers(rank)
            has_trained = rank.exit_report.is_training or rank.exit_report.has_returned
            if rank.slot in self.generations.members and rank.is_lost and has_trained:
                self.lost.append(rank)
            self.generations.remove(rank)
            if rank.exit_code == 0 and rank.has_work_left:
                self.preempted[rank] = self.generations.number
        if self.preempted and not self.generations.members:
            is_killed = any(rank.was_killed and rank.is_member for rank in ranks)
            if not self._resumes_from_checkpoint(is_killed):
                self.preempted.clear()

    def _notify_peers(self, rank: Rank) -> None:
        """Reports an exited member to the peers that may wait for it in a rendezvous."""
        event = f"({rank.full_location}) {describe_exit(rank.exit_code)}"
        notification = peer_exited(self.generations.rank_of(rank.slot), event)
        if not rank.sent_signal:
            # Ranks of other launchers can be reached only through the rendezvous endpoint.
            self._transport.abort_rendezvous(notification)
        if self._is_elastic and rank.exit_code != 0 and not self.generations.has_ended:
            # Also notify the survivors directly: they may already be connecting to each other.
            for slot in sorted(self.generations.members - {rank.slot}):
                self._transport.send(slot, notification)

    # --- recovery --------------------------------------------------------------------------------

    @property
    def is_recovering(self) -> bool:
        """Whether the job is elastic and has survived every failure so far."""
        return self._policy is not None

    @property
    def num_starting(self) -> int:
        """The number of running processes that have not been members of any generation yet."""
        return sum(rank.is_running and not rank.is_member for rank in self._transport.ranks)

    @property
    def can_continue(self) -> bool:
        """Whether the job has a member left, can resume from a checkpoint, or awaits new hosts."""
        if self.generations.members or self._transport.is_waiting_for_hosts:
            return True
        return self._resumes_from_checkpoint()

    def _resumes_from_checkpoint(self, is_killed: bool = False) -> bool:
        """Returns whether new processes continue the job if no member is left.

        ``is_killed`` is whether a signal has killed a member that the policy does not know of yet.
        """
        if self._policy is None or self.generations.finished:
            return False
        return (is_killed or self._policy.was_killed) and self._transport.has_checkpoint

    @property
    def has_enough_ranks(self) -> bool:
        """Whether an elastic job still has, or can expect, its minimum number of ranks."""
        size = len(self.generations.members) + self.num_starting + len(self.preempted)
        return self._policy is not None and self._policy.is_enough(size)

    def restart_failed(self, failed: Iterable[Rank]) -> None:
        """Records failures and restarts the slots for which the policy allows it."""
        assert self._policy
        eligible = [rank for rank in failed if self._policy.record_failure(rank)]
        for rank in eligible if self.can_continue else ():
            if not self.generations.is_unneeded(rank.slot):
                self._transport.restart(rank.slot)

    def is_abandoned(self, rank: Rank) -> bool:
        """Returns whether the job continues, but no longer replaces the process of this slot."""
        return self._policy is not None and self._policy.is_abandoned(rank.slot)

    def take_preempted(self) -> list[Rank]:
        """Removes and returns the ranks that exited with status 0 although the job continues.

        Until a peer asks for a new group or is to resume, the script may be exiting on all ranks.
        """
        generations = self.generations
        is_resuming = not generations.members and self._resumes_from_checkpoint()
        ranks = [
            rank
            for rank, number in self.preempted.items()
            if is_resuming or generations.continues_after(number)
        ]
        for rank in ranks:
            del self.preempted[rank]
        return [rank for rank in ranks if rank in self._transport.ranks]  # a slot may be reused

    def recover(self, failed: Sequence[Rank]) -> list[Rank]:
        """Restarts failed ranks. If the job cannot continue, returns ``stop_recovery()``."""
        self.restart_failed(failed)
        if failed and not (self.can_continue and self.has_enough_ranks):
            return self.stop_recovery()
        return []

    def stop_recovery(self) -> list[Rank]:
        """Stops restarting ranks. Returns the failed members that the job did not recover from."""
        policy, self._policy = self._policy, None
        self.preempted.clear()
        return policy.unrecovered if policy else []

    def record_reset(self) -> bool:
        """Records the start of a generation. Returns False if it exceeds the reset limit."""
        self.lost = []
        return self._policy is None or self._policy.record_reset()

    def find_root_cause(self, failed: Sequence[Rank]) -> Rank:
        """Returns the rank that caused the exits of ``failed``. That rank may still be running."""
        running = [rank for rank in self._transport.ranks if rank.is_running]
        named = {
            self.generations.process_of(peer) for rank in failed for peer in rank.exit_report.ranks
        }
        self_reported = [rank for rank in running if rank.exit_report.exit_code]
        candidates = [*failed, *self_reported, *(rank for rank in running if rank in named)]
        return root_cause(
            {
                rank: FailureInfo(rank.exit_report.is_secondary, was_killed=rank.was_killed)
                for rank in candidates
            }
        )
