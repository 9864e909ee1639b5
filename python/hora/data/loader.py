"""A data loader that shards its dataset over the ranks."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence, Sized
from typing import Any, TypeVar, cast

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from hora import runtime
from hora._internal.script_warnings import warn
from hora.data.async_loader import read_ahead as prefetch
from hora.data.balanced_batches import BalancedBatches
from hora.data.epoch_check import EpochCheck, count_global_collectives
from hora.data.repeat_check import RepeatCheck, progress
from hora.data.sampler import DistributedSampler
from hora.diagnosis.advice import STREAM_REMEDY
from hora.errors import UsageError

T_co = TypeVar("T_co", covariant=True)


class DistributedDataLoader(DataLoader[T_co]):
    """A ``DataLoader`` over this rank's shard of a dataset. Each iteration over it is an epoch.

    The epoch advances when an iteration reaches its second batch or its end, so
    ``next(iter(loader))`` on one rank leaves all ranks in the same epoch. If one rank alone reads
    further, call ``set_epoch`` on all ranks before the next iteration. ``loader.sampler.set_epoch``
    has the same effect. hora warns if ranks that train together are in different epochs, which it
    checks in iterations 1, 2, 4, 8 and so on. A loop that takes each batch with
    ``next(iter(loader))`` gets the same one, and a warning.

    The order depends only on ``seed`` and the epoch, not on ``generator=`` or the global seed.
    Two loaders with one seed have the same order, and a new loader starts again at epoch 0. For the
    order and the samplers of a ``DataLoader``, use ``wrap_loader``.

    All ranks get the same number of batches. With ``drop_last=False``, a few samples repeat if the
    dataset does not divide evenly, and the last batch may be short. With ``drop_last=True``, every
    batch is full and no sample repeats. See ``DistributedSampler``.

    ``state_dict`` records the batches yielded so far in the epoch, also after a ``break``. A loader
    that loads this state resumes there, even with a different number of ranks or batch size.
    Without ``load_state_dict``, the iteration after a ``break`` starts the next epoch.

    An iteration that has yielded its last batch ends when the script releases the iterator, as at
    the end of a loop over ``zip()``. A state from after that resumes in the next epoch. A state
    from before that, or from the handler of an exception, belongs to the last step, and resumes
    with an empty iteration. Both warn, because the loader cannot tell whether the script has
    counted the epoch. ``set_epoch`` after ``load_state_dict`` has precedence, and prevents these
    warnings.

    Args:
        dataset: A map-style dataset, the same on all ranks. The first iteration warns if it finds a
            difference; see ``DistributedSampler``.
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
    _repeat_check: RepeatCheck | None = None
    # The epoch whose pass was closed after its last batch, and the same in a loaded state. A break
    # in the last step also closes a pass, so set_epoch can still resume at the end of that epoch.
    _closed_epoch: int | None = None
    _loaded_closed_epoch: int | None = None
    _warns_of_closed_epoch = False  # the script has loaded such a state, and selected no epoch
    _has_empty_iterator = False  # __iter__ has returned an empty pass, which has not started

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
        _reject_unshardable(dataset, options)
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

    def __len__(self) -> int:
        if self._order._first:  # the remainder of a resumed epoch is not the next pass's length
            self._end_closed_epoch()
        if self._loaded_closed_epoch is not None:
            self._take_next_epoch()
        return super().__len__()

    def __iter__(self) -> Any:
        if self._has_empty_iterator and self._resumes_at_end():  # as after range(len(loader))
            self._advance_epoch(self._next_epoch)
            self._order._rewind_to(self._next_epoch)
        self._has_empty_iterator = self._resumes_at_end()
        if self._has_empty_iterator and not self._order._has_set_epoch:
            warn(
                "DistributedDataLoader: this pass is empty, because the loaded state has no batch "
                f"left in epoch {self._next_epoch}. That is right if the state was saved in the "
                "last step of the epoch. If it was saved after the epoch, call "
                "loader.set_epoch(epoch) before each pass",
                RuntimeWarning,
            )
        elif self._warns_of_closed_epoch:
            warn(
                f"DistributedDataLoader: this pass starts epoch {self._next_epoch}, because the "
                "loaded state is from after the last batch of the previous one. That is right "
                "after a complete loop over zip() or next(). After a break in the last step, a "
                "script that resumes the same epoch trains one too many. To select the epoch, "
                "call loader.set_epoch(epoch) before each pass",
                RuntimeWarning,
            )
        self._warns_of_closed_epoch = False
        return self._pass()

    def _resumes_at_end(self) -> bool:
        order = self._order
        return self._take_next_epoch() == order.epoch and order._first > 0 and not len(self)

    def _pass(self) -> Iterator[Any]:
        order = self._order
        epoch = self._take_next_epoch()
        states = self._states
        undo = order.bookmark()
        order._rewind_to(epoch)
        rewind = order.bookmark()
        self._has_empty_iterator = has_advanced = False
        first, length, count = order._first, super().__len__(), 0
        # A peek and a training step read equally far if a resumed epoch has only one batch left.
        collectives = count_global_collectives() if first and length == 1 else None
        self._check_start(length)
        is_finalizing = sys.is_finalizing  # Python may clear the module before it closes the pass
        try:
            for count, batch in enumerate(self._batches(), 1):
                if count == 2:
                    has_advanced = self._advance_epoch(epoch)
                    if order._subset_check:
                        order._subset_check.read_report()
                progress.later_batches += has_advanced
                rewind()  # another pass may have started in the meantime
                order.record(count * self._recorded_size)
                position = epoch, first, order.processed_num
                yield batch
        except GeneratorExit:
            if is_finalizing():
                raise
            is_peek = not has_advanced and states == self._states
            if collectives is not None:
                is_peek = is_peek and count_global_collectives() == collectives
            is_current = position == (order.epoch, order._first, order.processed_num)
            if is_peek:
                undo()
            elif count == length and is_current and (has_advanced or first):
                if not has_advanced:
                    self._advance_epoch(epoch)
                self._closed_epoch = epoch
                progress.ended_passes += 1
            raise
        if not has_advanced:
            self._advance_epoch(epoch)
        order._rewind_to(self._take_next_epoch())
        progress.ended_passes += 1

    def _check_start(self, length: int) -> None:
        """Warns if the ranks' datasets differ, or if each pass yields only the same batch."""
        order = self._order
        if order._subset_check:
            order._subset_check.publish(order.dataset)
        if order._first or order._draw or (order.shuffle and length > 1):
            self._repeat_check = self._repeat_check or RepeatCheck()
            self._repeat_check.start_pass((order.seed, order.epoch, order._first))

    def _end_closed_epoch(self) -> None:
        """Moves the position from the end of a closed pass to the start of the next epoch."""
        epoch = self._order.epoch
        is_selected = self._order._requested_epoch is not None or self._next_epoch != epoch + 1
        if epoch == self._closed_epoch and not is_selected:
            self._order._rewind_to(self._next_epoch)

    def _take_next_epoch(self) -> int:
        """Returns the epoch of the next pass, which the script may have set through the sampler."""
        if self._order._requested_epoch is not None:
            self._set_next_epoch(self._order._requested_epoch)
        return self._next_epoch

    def _set_next_epoch(self, epoch: int) -> None:
        self._next_epoch, self._order._requested_epoch = epoch, None
        self._warns_of_closed_epoch = False
        if epoch == self._loaded_closed_epoch:
            end = self._order._epoch_length()
            self._order.load_state_dict({"epoch": epoch, "processed_num": end})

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
        self._closed_epoch = self._loaded_closed_epoch = None
        if self._repeat_check:
            self._repeat_check.reset()
        return True

    def set_epoch(self, epoch: int) -> None:
        """Sets the epoch of the next iteration, for example on resuming. Each later one adds 1."""
        self._has_empty_iterator = False
        self._order._has_set_epoch = True
        self._set_next_epoch(epoch)
        if epoch != self._order.epoch:
            self._order._rewind_to(epoch)

    def state_dict(self) -> dict[str, Any]:
        """Returns the epoch, the seed and the number of processed samples; equal on all ranks."""
        self._states += 1
        if sys.exc_info()[0] is None:  # otherwise the exception may have closed the pass
            self._end_closed_epoch()
        state = self._order.state_dict()
        if self._closed_epoch == state["epoch"] - 1 and not state["processed_num"]:
            state["closed_epoch"] = self._closed_epoch
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Makes the next iteration resume the epoch in which ``state`` was saved.

        The remaining samples are distributed over the current ranks, even if their number changed.
        """
        if not self._balanced and runtime.is_initialized():
            self._order.num_replicas = runtime.size()
            self._order.rank = runtime.rank()
        self._states += 1
        self._order.load_state_dict(state)
        self._closed_epoch = self._loaded_closed_epoch = state.get("closed_epoch")
        self._has_empty_iterator = False
        self._set_next_epoch(self._order.epoch)
        self._warns_of_closed_epoch = self._closed_epoch is not None


def _reject_unshardable(dataset: Any, options: dict[str, Any]) -> None:
    """Raises ``UsageError`` if the arguments already determine the batches."""
    for name in ("sampler", "batch_sampler"):
        if options.get(name) is not None:
            raise UsageError(
                f"DistributedDataLoader: {name} is set by this loader. To keep your own, create a "
                "DataLoader with it, and call loader = hvd.wrap_loader(loader, optimizer)"
            )
    if isinstance(dataset, DataLoader) and not hasattr(dataset, "__getitem__"):
        raise UsageError(
            "DistributedDataLoader: the first argument is a DataLoader, not a dataset. To divide "
            "its batches between the ranks, call loader = hvd.wrap_loader(loader, optimizer)"
        )
    if isinstance(dataset, IterableDataset):
        raise UsageError(
            f"DistributedDataLoader: {type(dataset).__name__} is an iterable dataset, which "
            f"neither this loader nor hvd.wrap_loader() can shard by index. {STREAM_REMEDY}"
        )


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
