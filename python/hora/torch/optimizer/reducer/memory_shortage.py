"""Ends a reduction for which a rank lacks GPU memory, without allocating any.

The other ranks may have submitted their operations already. The rank submits a placeholder under
each name, so that the negotiation fails with a mismatch and no data is sent.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch.cuda import OutOfMemoryError

from hora import runtime
from hora._internal.message_text import ranks_text
from hora.errors import HoraError
from hora.process_sets import ProcessSet
from hora.torch.optimizer.reducer.parameter_state import ParameterState
from hora.torch.optimizer.replica_check import allreduce_max


class SharedOutOfMemoryError(HoraError, OutOfMemoryError):
    """``ranks`` lacked the GPU memory to reduce the gradients. Raised on all ranks."""

    def for_script(self) -> Exception:
        """Returns a new error. On ``ranks`` it is no ``HoraError``, which elastic jobs retry."""
        if runtime.rank() in self.ranks:
            return OutOfMemoryError(*self.args)
        return SharedOutOfMemoryError(*self.args, ranks=self.ranks)


def placeholder() -> torch.Tensor:
    """Returns an empty CPU tensor whose shape matches no gradient."""
    return torch.empty(0, 1 << 30, dtype=torch.float32, device="cpu")


class MemoryShortage:
    """Records that this rank cannot complete a reduction, and tells the others. Not thread-safe.

    Attributes:
        cause: Why this rank submits placeholders; empty if it does not.
        has_failed_pass: A backward pass has run out of memory since the last reduction.
        is_suspected: The vote shows that a rank may have a ``cause``.
    """

    def __init__(self, process_set: ProcessSet, *, is_enabled: bool) -> None:
        self._process_set = process_set
        self._is_enabled = is_enabled
        self.reset()

    def reset(self) -> None:
        """Forgets the shortage."""
        self.cause = ""
        self.has_failed_pass = False
        self.is_suspected = False

    def record(self, error: OutOfMemoryError) -> None:
        """Records a failed allocation, or raises ``error`` if placeholders are not enabled."""
        if not self._is_enabled:
            raise error
        self.cause = str(error) or "Out of memory"  # the traceback would keep tensors alive

    def check_fusion_buffer(self, states: Sequence[ParameterState], bucket_bytes: float) -> None:
        """Records a shortage unless the GPU has room for the missing gradients and for a bucket.

        New buckets may enlarge the fusion buffer, and a failure to allocate it aborts the group.
        """
        on_gpu = [each for each in states if each.can_train and each.parameter.is_cuda]
        if not on_gpu:
            return
        missing = sum(each.gradient_bytes for each in on_gpu if each.parameter.grad is None)
        buffer = min(sum(each.gradient_bytes for each in on_gpu), 2 * bucket_bytes)
        torch.cuda.empty_cache()
        free, _ = torch.cuda.mem_get_info(on_gpu[0].parameter.device)
        if free < missing + buffer:
            self.cause = f"The reduction needs {missing + buffer:.0f} bytes, and {free} are free"

    def raise_if_on_any_rank(self, prefix: str, *, has_mismatch: bool) -> None:
        """Raises ``SharedOutOfMemoryError`` if any rank has a ``cause``.

        All ranks call it once their operations have ended. It communicates only after a failure.
        """
        if not (self._is_enabled and (has_mismatch or self.cause or self.is_suspected)):
            return
        cause = self.cause
        self.reset()
        members = self._process_set.ranks
        own = [bool(cause) and rank == runtime.rank() for rank in members]
        found = allreduce_max(own, self._process_set, f"{prefix}out_of_memory()")
        if ranks := [rank for rank, is_short in zip(members, found, strict=True) if is_short]:
            message = (
                f"backward(): {ranks_text(ranks)} ran out of memory and could not average the "
                "gradients, so all ranks have discarded the gradients of this step. Skip or repeat "
                "the step on all ranks, or use smaller batches"
            )
            raise SharedOutOfMemoryError(f"{message}. {cause}" if cause else message, ranks=ranks)
