"""Keeps the gradients of a rank local if it calls ``join()`` between ``backward()`` and a step."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from contextlib import suppress
from typing import ClassVar

from hora import _core
from hora.errors import HoraError
from hora.torch.operations.barriers import after_join_hooks, before_join_hooks
from hora.torch.optimizer.reducer.bucket_agreement import BucketAgreement
from hora.torch.optimizer.reducer.reductions import Reductions
from hora.torch.optimizer.reducer.voter import Voter


class JoinHandler:
    """Withdraws the copies of one reducer at each join of its process set, while it exists."""

    _instances: ClassVar[weakref.WeakSet[JoinHandler]] = weakref.WeakSet()

    def __init__(
        self, process_set: int, buckets: BucketAgreement, voter: Voter, reductions: Reductions
    ) -> None:
        self._process_set = process_set
        self._buckets = buckets
        self._voter = voter
        self._reductions = reductions
        self._votes: list[_core.Vote] = []
        self._instances.add(self)

    @classmethod
    def before_join(cls, process_set: int) -> None:
        """Tells the ranks that still train to repeat the reductions that include this rank."""
        for handler in cls._of(process_set):
            handler._votes = handler._voter.start_withdrawal()

    @classmethod
    def after_join(cls, process_set: int) -> None:
        """Discards the results of the operations that the join has completed."""
        for handler in cls._of(process_set):
            while handler._votes:
                with suppress(HoraError):  # without overlap, there would be no such error
                    handler._votes.pop().wait()
            handler._reductions.discard_copies()
            handler._buckets.after_join()

    @classmethod
    def _of(cls, process_set: int) -> Iterator[JoinHandler]:
        return (handler for handler in cls._instances if handler._process_set == process_set)


before_join_hooks.append(JoinHandler.before_join)
after_join_hooks.append(JoinHandler.after_join)
