"""Horovod's sampler for elastic training."""

from __future__ import annotations

from collections.abc import Collection, Sized
from typing import Any

from hora import runtime
from hora.data.sampler import DistributedSampler


class ElasticSampler(DistributedSampler):
    """A ``DistributedSampler`` that redistributes the remaining samples over the current ranks.

    Call ``record_batch`` after each step and ``reset`` after the group has changed. Call
    ``set_epoch`` at the start or at the end of each epoch.

    Args:
        dataset: Any object with a length.
        shuffle: Use a different order in each epoch.
        seed: Seed of the order. Must be the same on all ranks.
        **options: Passed to ``DistributedSampler``, for example ``even`` or ``weights``.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0, **options: Any) -> None:
        super().__init__(dataset, *size_and_rank(), shuffle=shuffle, seed=seed, **options)

    def set_epoch(self, epoch: int) -> None:
        """Starts ``epoch`` from its first sample, unless the next iteration resumes that epoch."""
        self._pending_epoch = epoch
        if epoch == self.epoch and self._is_resuming:
            self.reset()
        else:
            self.load_state_dict({"epoch": epoch})
            self._set_resumable(False)

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Records that each rank has processed ``batch_size`` more samples."""
        self.record(batch_size)

    def record_indices(self, indices: Collection[int]) -> None:
        """Records that each rank has processed its next ``len(indices)`` samples."""
        self.record(len(indices))

    def reset(self) -> None:
        """Redistributes the rest of the epoch over the current ranks."""
        self.load_state_dict(self.state_dict())

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from a saved state, including one from Horovod, with the current ranks."""
        self.num_replicas, self.rank = size_and_rank()
        super().load_state_dict(state)


def size_and_rank() -> tuple[int, int]:
    """Returns (size, rank), or (1, 0) before ``init()``."""
    return (runtime.size(), runtime.rank()) if runtime.is_initialized() else (1, 0)
