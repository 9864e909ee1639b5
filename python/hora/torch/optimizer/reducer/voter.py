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
from hora.torch.optimizer.reducer.sparse_layouts import sparse_gradients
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
        keeps_invalid: The next vote repeats ``invalid``, because only hora has made changes since.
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
        self.keeps_invalid = False

    def on_local_gradients(self, place: Place) -> Vote:
        """Returns the vote of a rank whose gradients need a reduction."""
        self._stale = self._reductions.find_stale()
        if not self.keeps_invalid:
            self.invalid = self._parameters.sender.changed(_core.Overlap.IN_PLACE)
        return Vote(
            place,
            self._overlap.may_send_copies,
            is_irregular=self._is_irregular(),
            is_due=True,
            is_stale=bool(self._stale),
            is_invalid=bool(self.invalid),
            is_kept=self._results.are_accumulated,
            may_be_discarded=self._results.may_be_discarded(),
            needs_buckets=self._buckets.is_outdated(),
        )

    def on_reduced_gradients(self, place: Place, *, reads_all: bool) -> Vote:
        """Returns the vote of a rank whose reduced gradients the script may have changed."""
        self._stale = self._reductions.find_stale()
        self.invalid = []
        parameters = self._parameters
        is_replaced = dict(parameters.records.changes())  # has each changed gradient
        # A write through .data leaves the version unchanged, so every CPU gradient is read.
        checksum, elsewhere = parameters.sender.checksum(parameters.names, gradient_checksum)
        # Reading a GPU's gradients would make the host wait, for example after every clipping.
        read = elsewhere if reads_all else list(filter(is_replaced.get, elsewhere))
        checksum += self._device_checksum(read)
        trainable = (state.index for state in parameters.states if state.can_train)
        are_replaced = any(is_replaced.values()) and all(map(is_replaced.get, trainable))
        return Vote(
            place,
            self._overlap.may_send_copies,
            is_irregular=self._is_irregular(),
            is_stale=bool(self._stale),
            is_changed=bool(is_replaced),
            is_unchanged=not is_replaced,
            is_kept=not (are_replaced or self._results.are_discarded),
            may_be_discarded=True,
            needs_buckets=self._buckets.is_outdated(),
            is_unread=len(read) < len(elsewhere),
        ).with_checksum(checksum)

    def exchange(self, own: Vote, meanwhile: Callable[[], object] | None = None) -> Vote:
        """Returns the combined vote. Collective. ``meanwhile`` may submit further operations."""
        operation = self._start(own)
        if meanwhile is not None:
            meanwhile()
        return decode(operation.wait())

    def exchange_parameters(self) -> ParameterVote:
        """Returns the combined vote on each parameter. Collective."""
        order = self._order()
        results = self._results.find()
        is_ignored = (
            self._parameters.contract.leaves_unused_none and self._reductions.multiplier == 0
        )
        present = frozenset(self._parameters.records.present())
        sparse_dims = sparse_gradients(self._parameters)
        own = ParameterVote(
            with_gradient=frozenset() if is_ignored else present,
            sent=self._reductions.sent(),
            gathered=self._reductions.gathered(),
            stale=frozenset(self._stale),
            kept=results.kept,
            discarded=results.discarded,
            sparse=frozenset(sparse_dims),
            not_in_rows=present.difference(i for i, dims in sparse_dims.items() if dims == 1),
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
        names = self._parameters.names
        return [WHOLE_STEP, *sorted(range(len(names)), key=names.__getitem__)]

    def _device_checksum(self, indices: list[int]) -> int:
        """Returns the checksum of gradients that are not on the CPU. Waits for their device."""
        checksum = 0
        on_gpu: dict[str, list[torch.Tensor]] = {}  # by name
        for state in map(self._parameters.states.__getitem__, indices):
            gradient = state.parameter.grad
            assert gradient is not None
            if gradient.is_cuda and type(gradient) is torch.Tensor:
                on_gpu[state.name] = _dense_parts(gradient.detach())
            else:
                checksum += crc32(state.name.encode(), gradient_checksum(gradient))
        if on_gpu:
            checksum += gpu_checksum(part for name in sorted(on_gpu) for part in on_gpu[name])
        return checksum

    def _is_irregular(self) -> bool:
        parameters = self._parameters
        counts = parameters.records.count()
        if counts.sparse or counts.of_frozen:
            return True
        if counts.missing and parameters.contract.leaves_unused_none:
            return True
        if (frozen := counts.frozen) and not set(frozen).isdisjoint(parameters.sender.sent()):
            return True
        is_sent = parameters.sender.is_sent
        return any(
            len({is_sent(state.index) for state in group.states if state.can_train}) > 1
            for group in parameters.groups
        )


def _dense_parts(gradient: torch.Tensor) -> list[torch.Tensor]:
    if not gradient.is_sparse:
        return [gradient]
    gradient = gradient.coalesce()
    return [gradient.indices(), gradient.values()]
