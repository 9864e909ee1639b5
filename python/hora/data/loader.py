"""A data loader that shards its dataset over the ranks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Sized
from typing import Any, TypeVar, cast

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from hora import runtime
from hora.data.async_loader import read_ahead as prefetch
from hora.data.balanced_batches import BalancedBatches
from hora.data.epoch_check import EpochCheck
from hora.data.sampler import DistributedSampler
from hora.errors import UsageError

T_co = TypeVar("T_co", covariant=True)


class DistributedDataLoader(DataLoader[T_co]):
    """A ``DataLoader`` over this rank's shard of a dataset. Each pass is a new epoch.

    The epoch advances when a pass reaches its second batch or its end, so ``next(iter(loader))`` on
    one rank leaves all ranks in the same epoch. If one rank alone reads further, call ``set_epoch``
    on all ranks before the next pass. ``loader.sampler.set_epoch`` has the same effect. hora warns
    if ranks that train together are in different epochs, which it checks in passes 1, 2, 4, 8, ...

    All ranks get the same number of batches. With ``drop_last=False``, a few samples repeat if the
    dataset does not divide evenly, and the last batch may be short. With ``drop_last=True``, every
    batch is full and no sample repeats. See ``DistributedSampler``.

    ``state_dict`` records the batches yielded so far in the epoch, also after a ``break``. A loader
    that loads this state resumes there, even with a different number of ranks or batch size.
    Without ``load_state_dict``, the pass after a ``break`` starts the next epoch.

    Args:
        dataset: A map-style dataset, the same on all ranks. If it contains a ``Subset`` whose
            indices differ, as after an unseeded ``random_split``, the first pass issues a warning.
        batch_size: Samples per batch on each rank. A global batch is ``hvd.size()`` times as large.
        shuffle: Use a different order in each epoch. The order is the same on all ranks.
        seed: Seed of the order.
        drop_last: Drop the samples that do not fill a batch on every rank.
        weights: Sampling weights. See ``DistributedSampler`` for this and the next four arguments.
        replacement: Whether a sample may be drawn more than once per epoch.
        num_samples: Number of samples to draw per epoch, over all ranks.
        exact: Draw each sample exactly as often as its weight implies.
        stratify: Class label of each sample, for stratified batches.
        read_ahead: Number of batches that a background thread, or each worker, prefetches. Without
            workers, the dataset and the model then draw any random numbers concurrently.
        balance: Give faster ranks a larger part of each global batch, based on measured speed. Call
            ``optimizer.set_weight(len(labels))``, with the number of samples, in each step. The
            global batches are unchanged. All ranks must iterate together.
        **options: Passed to ``torch.utils.data.DataLoader``, for example ``num_workers``.
    """

    # Defaults for loaders pickled by release 0.1.0, which lack these attributes.
    _read_ahead = 0
    _states = 0  # number of state_dict and load_state_dict calls
    _balanced: BalancedBatches | None = None
    _epoch_check: EpochCheck | None = None

    def __init__(
        self,
        dataset: Dataset[T_co],
        batch_size: int = 1,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        *,
        weights: Sequence[float] | torch.Tensor | None = None,
        replacement: bool = True,
        num_samples: int | None = None,
        exact: bool = False,
        stratify: Sequence[int] | torch.Tensor | None = None,
        read_ahead: int = 0,
        balance: bool = False,
        **options: Any,
    ) -> None:
        for name in ("sampler", "batch_sampler"):
            if options.get(name) is not None:
                raise UsageError(f"{name} is set by this loader; use DataLoader for a custom one")
        if isinstance(dataset, IterableDataset):
            raise UsageError(
                "an iterable dataset cannot be sharded by index; let each rank read its own part "
                "with DataLoader"
            )
        if not isinstance(read_ahead, int) or read_ahead < 0:
            raise UsageError(f"read_ahead={read_ahead!r} must be an integer >= 0")
        if balance and not batch_size:
            raise UsageError(f"batch_size={batch_size!r}: balance=True requires a batch size")
        self._next_epoch = 0
        self._read_ahead = read_ahead
        workers = options.get("num_workers", 0)
        if workers and read_ahead:
            options.setdefault("prefetch_factor", read_ahead)
        self._order = DistributedSampler(
            cast(Sized, dataset),
            num_replicas=1 if balance else None,  # BalancedBatches does the sharding
            rank=0 if balance else None,
            shuffle=shuffle,
            seed=seed,
            drop_last=drop_last,
            weights=weights,
            replacement=replacement,
            num_samples=num_samples,
            exact=exact,
            stratify=stratify,
        )
        if balance:
            ahead = workers * (options.get("prefetch_factor") or 2) if workers else read_ahead + 1
            self._balanced = BalancedBatches(self._order, batch_size, drop_last, ahead)
            options["batch_sampler"] = self._balanced
        else:
            options |= {"batch_size": batch_size, "sampler": self._order, "drop_last": drop_last}
        super().__init__(dataset, **options)
        vars(self)["sampler"] = self._order  # beside a batch sampler, PyTorch sets an unused one

    def __iter__(self) -> Any:
        epoch = self._take_next_epoch()
        states = self._states
        undo = self._order.bookmark()
        self._order._rewind_to(epoch)
        rewind = self._order.bookmark()
        has_advanced = False
        if subset_check := self._order._subset_check:
            subset_check.publish(self._order.dataset)
        try:
            for index, batch in enumerate(self._batches()):
                if index == 1:
                    has_advanced = self._advance_epoch(epoch)
                    if subset_check:
                        subset_check.read_report()
                rewind()  # another pass may have started in the meantime
                self._order.record((index + 1) * self._recorded_size)
                yield batch
        except GeneratorExit:
            if not has_advanced and states == self._states:  # only a peek at the first batch
                undo()
            raise
        if not has_advanced:
            self._advance_epoch(epoch)
        self._order._rewind_to(self._take_next_epoch())

    def _take_next_epoch(self) -> int:
        """Returns the epoch of the next pass, which the script may have set through the sampler."""
        if self._order._requested_epoch is not None:
            self._set_next_epoch(self._order._requested_epoch)
        return self._next_epoch

    def _set_next_epoch(self, epoch: int) -> None:
        self._next_epoch, self._order._requested_epoch = epoch, None

    def _batches(self) -> Iterator[Any]:
        batches: Iterator[Any] = super().__iter__()
        if self._read_ahead and not self.num_workers:
            batches = prefetch(_with_caller_devices(batches), self._read_ahead)
        if self._balanced:
            batches = self._balanced.measured(batches)
        order = self._order
        position = f"sample {order._first}" + (f" of epoch {order.epoch}" if order.shuffle else "")
        self._epoch_check = self._epoch_check or EpochCheck()
        return self._epoch_check.watch(batches, len(order.dataset), position)

    @property
    def _recorded_size(self) -> int:
        """The number of samples to record in the sampler per step."""
        return self._balanced.global_size if self._balanced else self.batch_size or 1

    def _advance_epoch(self, epoch: int) -> bool:
        """Advances to the next epoch, unless ``set_epoch`` has selected another. Returns True."""
        if self._next_epoch == epoch:
            self._next_epoch += 1
        return True

    def set_epoch(self, epoch: int) -> None:
        """Sets the epoch of the next pass, for example on resuming. Each later pass adds one."""
        self._set_next_epoch(epoch)
        if epoch != self._order.epoch:
            self._order._rewind_to(epoch)

    def state_dict(self) -> dict[str, Any]:
        """Returns the epoch, the seed and the number of processed samples; equal on all ranks."""
        self._states += 1
        return self._order.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Makes the next pass resume the epoch in which ``state`` was saved.

        The remaining samples are distributed over the current ranks, even if their number changed.
        """
        if not self._balanced and runtime.is_initialized():
            self._order.num_replicas = runtime.size()
            self._order.rank = runtime.rank()
        self._states += 1
        self._order.load_state_dict(state)
        self._set_next_epoch(self._order.epoch)


def _with_caller_devices(batches: Iterator[Any]) -> Iterator[Any]:
    """Wraps ``batches`` so that another thread reads them with the caller's default devices."""
    default = torch.get_default_device()
    has_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    gpu = torch.cuda.current_device() if has_gpu else None

    def read() -> Iterator[Any]:
        if default.type != "cpu":
            torch.set_default_device(default)
        if gpu is not None:
            torch.cuda.set_device(gpu)
        yield from batches

    return read()
