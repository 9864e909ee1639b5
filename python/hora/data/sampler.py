"""A sampler that shards one shuffled order of a dataset over the ranks."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator, Iterator, Sequence, Sized
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import Sampler

from hora import runtime
from hora._internal.script_warnings import warn
from hora.data.dataset_check import DatasetCheck
from hora.data.weighted_sampling import WeightedDraw, per_sample_tensor, stratified_order
from hora.diagnosis.advice import STREAM_REMEDY
from hora.errors import UsageError

# The distributed samplers whose iteration has started, by id. SyncBatchNorm looks for those that
# the script iterates itself, so its observer of loaders removes the others.
iterated_samplers: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()


class DistributedSampler(Sampler[int]):
    """A sampler that yields this rank's shard of the dataset in each epoch.

    Every rank computes the same permutation from ``seed`` and the epoch, and takes every
    ``num_replicas``-th index. The k-th batches of all ranks thus form the k-th slice of the
    permutation, whatever the number of ranks.

    If the dataset does not divide evenly, the first samples of the epoch (fewer than
    ``num_replicas``) are repeated by default, because a rank with an extra batch would hang waiting
    for the others. See ``drop_last`` and ``even`` for the alternatives.

    An epoch can be interrupted and resumed with a different number of ranks: call ``record`` after
    each step and save ``state_dict``. The iteration after ``load_state_dict`` yields the remainder.
    torchdata's ``StatefulDataLoader`` saves the position without ``record``.

    ``weights`` and ``stratify`` help with imbalanced classes. They change the samples of an epoch
    and their order, but not the sharding.

    Args:
        dataset: Any object with a length, the same on all ranks. The first iteration warns if it
            finds a difference, as after an unseeded split. It compares the length, and samples of
            each ``Subset``, ``TensorDataset``, Hugging Face dataset and list of files, unless
            ``num_replicas`` differs from ``hvd.size()``.
        num_replicas: Number of ranks. Defaults to ``hvd.size()``.
        rank: This sampler's rank. Defaults to ``hvd.rank()``. If ``rank`` and ``num_replicas`` are
            both None, the sampler follows changes of an elastic group.
        shuffle: Use a different order in each epoch; see ``set_epoch``.
        seed: Seed of the order. Must be the same on all ranks.
        drop_last: Drop the last samples of the epoch instead of repeating the first.
        even: If False, yield every sample exactly once, so that lengths may differ by one between
            ranks. Use this for evaluation without a collective per batch.
        weights: One number per sample. Samples are drawn with proportional probability.
        replacement: Whether a sample may be drawn more than once per epoch.
        num_samples: Number of samples to draw per epoch, over all ranks. Defaults to the number of
            available samples.
        exact: Draw each sample as often as its weight implies, randomly rounded up or down, instead
            of only on average.
        stratify: Numeric class label of each sample. Every global batch and every rank's shard then
            contains the classes in their overall proportions.
    """

    # Defaults for samplers pickled by release 0.1.0, which lack these attributes.
    processed_num = 0  # samples of this epoch that all ranks together have processed
    _first = 0  # offset in the epoch at which a pass starts
    _place: tuple[int, int] | None = None  # last (size, rank) of the group; None if set explicitly
    _draw: WeightedDraw | None = None
    _classes: torch.Tensor | None = None
    _subset_check: DatasetCheck | None = None  # pickles contain this name
    _requested_epoch: int | None = None  # from set_epoch, until a DistributedDataLoader takes it
    _pending_epoch: int | None = None  # from set_epoch, until a pass starts
    _has_set_epoch = False  # the script has called set_epoch, here or on the loader
    _has_records = False  # the script calls record
    _empty_passes = 0  # since a position at the end of the epoch was loaded
    # For elastic states: whether a pass is in progress, and what to call when the next one starts.
    _is_in_pass = False
    _on_next_pass: Callable[[], None] | None = None
    _is_open = False  # the current training has started this epoch, or has loaded a position in it
    _is_resuming = False  # such a position was loaded, and no pass has started since

    def __init__(  # noqa: PLR0917 - the order of torch's DistributedSampler
        self,
        dataset: Sized,
        num_replicas: int | None = None,
        rank: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        even: bool = True,
        *,
        weights: Sequence[float] | torch.Tensor | None = None,
        replacement: bool = True,
        num_samples: int | None = None,
        exact: bool = False,
        stratify: Sequence[int] | torch.Tensor | None = None,
    ) -> None:
        self.num_replicas = runtime.size() if num_replicas is None else num_replicas
        self.rank = runtime.rank() if rank is None else rank
        if num_replicas is None and rank is None:
            self._place = self.num_replicas, self.rank
        if not 0 <= self.rank < self.num_replicas:
            raise UsageError(f"rank={self.rank} is not below num_replicas={self.num_replicas}")
        if not hasattr(dataset, "__len__"):
            raise UsageError(
                f"{type(dataset).__name__} has no length, so ranks cannot share its samples by "
                f"index. {STREAM_REMEDY}"
            )
        if drop_last and not even:
            raise UsageError("drop_last=True makes ranks even; it contradicts even=False")
        if not shuffle and (weights is not None or stratify is not None):
            raise UsageError("weights and stratify use a random order and require shuffle=True")
        if weights is not None:
            self._draw = WeightedDraw.checked(
                weights, len(dataset), num_samples, replacement, exact
            )
        elif num_samples is not None:
            raise UsageError("num_samples applies to weighted sampling and requires weights")
        elif exact:
            raise UsageError("exact=True applies to weighted sampling and requires weights")
        if stratify is not None:
            self._classes = per_sample_tensor("stratify", stratify, len(dataset))
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.drop_last = drop_last
        self.even = even
        self.epoch = 0
        self._subset_check = DatasetCheck.create(dataset)

    def __len__(self) -> int:
        self._follow_group()
        return self._count_from(self._first)

    def _count_from(self, offset: int) -> int:
        """Returns the number of samples for this rank in a pass that starts at ``offset``."""
        count = max(0, self._epoch_length() - offset)
        if not self.even:
            return (count - self.rank + self.num_replicas - 1) // self.num_replicas
        if self.drop_last:
            return count // self.num_replicas
        return (count + self.num_replicas - 1) // self.num_replicas

    def __iter__(self) -> Iterator[int]:
        iterated_samplers[id(self)] = self
        return _SamplerIterator(self)

    def _indices(self, cursor: _Cursor) -> Generator[int, None, None]:
        """Yields the indices of one pass, and keeps its position in ``cursor``."""
        self._follow_group()
        if self._subset_check and self._shards_over_all_ranks():
            self._subset_check.publish(self.dataset)
        callback, self._on_next_pass = self._on_next_pass, None
        if callback is not None:
            callback()
        order = self._shuffled() if self.shuffle else range(len(self.dataset))
        if cursor.offset is None:
            cursor.epoch, cursor.offset = self.epoch, self._first
            count = len(self)  # a subclass may shorten the pass
            self._check_empty_pass()
        else:
            count = self._count_from(cursor.offset)
        rank = self.rank
        self._pending_epoch = None
        self._is_in_pass = True
        self._is_open = True
        self._is_resuming = False
        try:
            for _ in range(count):
                index = order[(cursor.offset + rank) % len(order)]  # wraps around to pad the epoch
                cursor.offset += self.num_replicas
                yield index
        finally:
            self._is_in_pass = False

    def _check_empty_pass(self) -> None:
        """Warns of a second empty pass. The first ends a loop that was saved in its last step."""
        self._empty_passes = self._empty_passes + 1 if self._first >= self._epoch_length() else 0
        if self._first and self._empty_passes == 2:
            warn(
                f"{type(self).__name__}: this pass is empty, like the previous one, because the "
                f"loaded state is from the end of epoch {self.epoch}. Call "
                "sampler.set_epoch(epoch) before each pass",
                RuntimeWarning,
            )

    def _shards_over_all_ranks(self) -> bool:
        """Returns whether all ranks share the dataset. Smaller groups may each have their own."""
        return runtime.is_initialized() and self.num_replicas == runtime.size()

    def _has_started_pass(self) -> bool:
        """Returns whether a pass has started. A loader may exhaust the iterator in advance."""
        return self._is_in_pass or self.processed_num > self._first

    def _set_resumable(self, is_resumable: bool) -> None:
        """Sets whether ``ElasticSampler.set_epoch`` keeps the position until the next pass."""
        self._is_open = self._is_resuming = is_resumable

    def _select_epoch(self, epoch: int) -> None:
        if epoch != self.epoch:
            self.epoch = epoch
            self._first = 0
            self._is_in_pass = False
            self._on_next_pass = None

    def _follow_group(self) -> None:
        if self._place and runtime.is_initialized():
            previous, self._place = self._place, (runtime.size(), runtime.rank())
            if previous != self._place:
                self.num_replicas, self.rank = self._place

    def _epoch_length(self) -> int:
        """Returns the number of samples per epoch over all ranks, without padding."""
        return len(self.dataset) if self._draw is None else self._draw.count

    def _shuffled(self) -> list[int]:
        generator = torch.Generator()
        generator.manual_seed(self.seed + self.epoch)
        with torch.device("cpu"):  # the generator's device, whatever the default device is
            if self._draw is None:
                indices = torch.randperm(len(self.dataset), generator=generator)
            else:
                indices = self._draw.indices(generator)
            if self._classes is not None:
                indices = stratified_order(indices, self._classes, generator)
        return indices.tolist()

    def set_epoch(self, epoch: int) -> None:
        """Selects the order of the next iteration. Pass the same ``epoch`` on all ranks.

        The epoch of a loaded state resumes where it stopped; other epochs start from the beginning.
        """
        self._requested_epoch = self._pending_epoch = epoch
        self._has_set_epoch = True
        self._rewind_to(epoch)

    def _rewind_to(self, epoch: int) -> None:
        self._select_epoch(epoch)
        self.processed_num = self._first

    def record(self, samples: int) -> None:
        """Records, for ``state_dict``, that each rank has processed ``samples`` more samples.

        Call this after each step with the batch size, which must be equal on all ranks. The sampler
        cannot track progress itself, because a data loader prefetches.
        """
        done = self.processed_num + samples * self.num_replicas
        self.processed_num = min(done, self._epoch_length())
        self._has_records = True

    def bookmark(self) -> Callable[[], None]:
        """Returns a function that restores the current epoch and position."""
        position = self.epoch, self._first, self.processed_num

        def restore() -> None:
            self.epoch, self._first, self.processed_num = position

        return restore

    def state_dict(self) -> dict[str, Any]:
        """Returns the epoch, the seed and the number of processed samples; equal on all ranks."""
        return {"epoch": self.epoch, "seed": self.seed, "processed_num": self.processed_num}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes from a saved state, which may come from a different number of ranks."""
        previous = self.epoch, self.processed_num
        self._select_epoch(state["epoch"])
        self.seed = state.get("seed", self.seed)
        self._first = min(state.get("processed_num", 0), self._epoch_length())
        self.processed_num = self._first
        self._empty_passes = 0
        self._set_resumable(self._is_open or previous != (self.epoch, self.processed_num))


@dataclass
class _Cursor:
    """The position of one pass."""

    epoch: int = 0
    offset: int | None = None  # samples of all ranks together; None until started or loaded


class _SamplerIterator(Iterator[int]):
    """One pass of a ``DistributedSampler``, which starts with the first ``next``.

    torchdata's ``StatefulDataLoader`` saves the iterator whenever it has read the indices of a
    batch, and later selects the state of the batch that the script has received. That needs no
    ``record``. The position is valid for any number of ranks, and applies to only one pass.
    """

    def __init__(self, sampler: DistributedSampler) -> None:
        self._sampler = sampler
        self._cursor = _Cursor()
        self._indices: Generator[int, None, None] = sampler._indices(self._cursor)

    def __next__(self) -> int:
        return next(self._indices)

    def close(self) -> None:
        """Ends the pass."""
        self._indices.close()

    def state_dict(self) -> dict[str, int]:
        """Returns the epoch, and the number of its samples that all ranks together have read."""
        if self._cursor.offset is None:
            return {"epoch": self._sampler.epoch, "offset": self._sampler._first}
        return {"epoch": self._cursor.epoch, "offset": self._cursor.offset}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Makes the pass resume at a saved position, unless the script has selected a later epoch.

        The loader applies a state only when its pass starts, and loads the sampler first. That has
        undone the script's ``set_epoch``.
        """
        sampler = self._sampler
        if sampler._pending_epoch is not None and sampler._pending_epoch > sampler.epoch:
            sampler._rewind_to(sampler._pending_epoch)
        if state["epoch"] == sampler.epoch:
            self._cursor.epoch, self._cursor.offset = state["epoch"], state["offset"]
