"""Derives a rank's vote from its gradients, and exchanges it with the other ranks."""

from __future__ import annotations

from collections.abc import Callable
from zlib import crc32

import torch

from hora import _core
from hora.torch.operations.checksums import gpu_checksum
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.optimizer.reducer.bucket_agreement import BucketAgreement
from hora.torch.optimizer.reducer.gradient_memory import gradient_checksum
from hora.torch.optimizer.reducer.kept_results import KeptResults
from hora.torch.optimizer.reducer.overlap import OverlapPolicy
from hora.torch.optimizer.reducer.reductions import Reductions
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch.optimizer.reducer.votes import (
    WHOLE_STEP,
    ParameterVote,
    Place,
    Vote,
    decode,
    encode,
)


class Voter:
    """Votes for one reducer. It reads the gradients, and changes none.

    Attributes:
        invalid: The gradients for which this rank has last voted ``is_invalid``.
    """

    def __init__(
        self,
        parameters: TrackedParameters,
        reductions: Reductions,
        overlap: OverlapPolicy,
        results: KeptResults,
        buckets: BucketAgreement,
        *,
        op_options: Options,
    ) -> None:
        self._results = results
        self._buckets = buckets
        self._parameters = parameters
        self._reductions = reductions
        self._overlap = overlap
        self._options = Options(
            ALLREDUCE, process_set=op_options.process_set, priority=op_options.priority
        )
        self._stale: list[int] = []
        self.invalid: list[int] = []

    def on_local_gradients(self, place: Place) -> Vote:
        """Returns the vote of a rank whose gradients need a reduction."""
        self._stale = self._reductions.find_stale()
        self.invalid = self._parameters.sender.changed(_core.Overlap.IN_PLACE)
        return Vote(
            place,
            self._overlap.may_send_copies,
            is_irregular=self._is_irregular(),
            is_due=True,
            is_stale=bool(self._stale),
            is_invalid=bool(self.invalid),
            is_kept=self._results.are_accumulated,
            needs_buckets=self._buckets.is_outdated(),
        )

    def on_reduced_gradients(self, place: Place, *, reads_all: bool) -> Vote:
        """Returns the vote of a rank whose reduced gradients the script may have changed."""
        self._stale = self._reductions.find_stale()
        self.invalid = []
        states = self._parameters.states
        is_replaced = dict(self._parameters.records.changes())  # has each changed gradient
        checksum = 0
        is_unread = False
        on_gpu: dict[str, list[torch.Tensor]] = {}  # by name
        for state in states:
            if (gradient := state.parameter.grad) is None:
                continue
            # A write through .data leaves the version unchanged, so every CPU gradient is read.
            # Reading a GPU's gradients would make the host wait, for example after every clipping.
            if not (gradient.is_cpu or reads_all or is_replaced.get(state.index)):
                is_unread = True
            elif gradient.is_cuda and type(gradient) is torch.Tensor:
                on_gpu[state.name] = _dense_parts(gradient.detach())
            else:
                checksum += crc32(state.name.encode(), gradient_checksum(gradient))
        if on_gpu:
            checksum += gpu_checksum(part for name in sorted(on_gpu) for part in on_gpu[name])
        are_replaced = all(is_replaced.get(state.index) for state in states if state.can_train)
        return Vote(
            place,
            self._overlap.may_send_copies,
            is_irregular=self._is_irregular(),
            is_stale=bool(self._stale),
            is_changed=bool(is_replaced),
            is_unchanged=not is_replaced,
            is_kept=not (are_replaced or self._results.are_discarded),
            needs_buckets=self._buckets.is_outdated(),
            is_unread=is_unread,
        ).with_checksum(checksum)

    def exchange(self, own: Vote, meanwhile: Callable[[], object] | None = None) -> Vote:
        """Returns the combined vote. Collective. ``meanwhile`` may submit further operations."""
        operation = self._start(own)
        if meanwhile is not None:
            meanwhile()
        return decode(operation.wait())

    def exchange_parameters(self) -> ParameterVote:
        """Returns the combined vote on each parameter. Collective."""
        states = self._parameters.states
        order = self._order()
        results = self._results.find()
        with_gradient = frozenset(s.index for s in states if s.parameter.grad is not None)
        is_ignored = self._parameters.settings.ends_with_pass and self._reductions.weight == 0
        own = ParameterVote(
            with_gradient=frozenset() if is_ignored else with_gradient,
            sent=self._reductions.sent(),
            gathered=self._reductions.gathered(),
            stale=frozenset(self._stale),
            kept=results.kept,
            discarded=results.discarded,
        )
        return ParameterVote.decode(self._start_on_parameters(own, order).wait(), order)

    def start_before_closure(self, has_local_gradients: bool) -> Callable[[], bool]:
        """Starts a vote, and returns a function that waits for whether any rank has gradients."""
        own = bytes([has_local_gradients])
        operation = _core.Vote(self._parameters.key("step(closure)"), own, self._options)
        return lambda: any(operation.wait())

    def start_withdrawal(self) -> list[_core.Vote]:
        """Starts the two votes that make the other ranks discard this rank's copies, if any."""
        if not (sent := self._reductions.withdrawable()):
            return []
        stale = sent | {WHOLE_STEP}
        own = ParameterVote(sent=sent, gathered=self._reductions.gathered(), stale=stale)
        vote = Vote(may_send_copies=True, is_stale=True)
        return [self._start(vote), self._start_on_parameters(own, self._order())]

    def _start(self, own: Vote) -> _core.Vote:
        return _core.Vote(self._parameters.key("step()"), encode(own), self._options)

    def _start_on_parameters(self, own: ParameterVote, order: list[int]) -> _core.Vote:
        return _core.Vote(self._parameters.key("gradients()"), own.encode(order), self._options)

    def _order(self) -> list[int]:
        """Returns the indices of the parameters in an order that is the same on all ranks."""
        states = sorted(self._parameters.states, key=lambda state: state.name)
        return [WHOLE_STEP, *(state.index for state in states)]

    def _is_irregular(self) -> bool:
        parameters = self._parameters
        for state in parameters.states if parameters.settings.ends_with_pass else ():
            if state.parameter.grad is None and state.parameter.requires_grad:
                return True
        is_sent = parameters.sender.is_sent
        for index in parameters.records.frozen():
            if parameters.states[index].parameter.grad is not None or is_sent(index):
                return True
        return any(
            len({is_sent(state.index) for state in group.states if state.can_train}) > 1
            for group in parameters.groups
        )


def _dense_parts(gradient: torch.Tensor) -> list[torch.Tensor]:
    if not gradient.is_sparse:
        return [gradient]
    gradient = gradient.coalesce()
    return [gradient.indices(), gradient.values()]
