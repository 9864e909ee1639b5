"""A data loader that knows which rank it reads for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence, Sized
from typing import Any, TypeVar, cast

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset

from hora import runtime
from hora.data.async_loader import read_ahead as read_by_thread
from hora.data.balanced_batches import BalancedBatches
from hora.data.sampler import DistributedSampler
from hora.errors import UsageError

__all__ = ["DistributedDataLoader"]

T_co = TypeVar("T_co", covariant=True)


class DistributedDataLoader(DataLoader[T_co]):
    """A ``DataLoader`` over this rank's share of the data set; each pass over it is a new epoch.

    A pass counts from its second batch on, or at its end: a look at the first batch on one rank,
    ``next(iter(loader))``, leaves all ranks in the same epoch. Where a rank reads more than that by
    itself, call ``set_epoch`` on all ranks before the next pass.

    All ranks get the same number of batches. With ``drop_last=False`` a few samples come twice
    where the ranks do not divide the data set, and the last batch may be small; with
    ``drop_last=True`` every batch is full and no sample comes twice (see ``DistributedSampler``).

    ``state_dict`` in the middle of an epoch counts the batches that the loop has had; a loader with
    another number of ranks, or another batch size, goes on from there. That holds after a
    ``break``, too, while the loader that was left begins the next epoch.

    Args:
        dataset: a map-style data set, the same on all ranks.
        batch_size: samples per rank and batch; ``hvd.size()`` times as many make one global batch.
        shuffle: in a new order each epoch, the same on all ranks.
        seed: of the order.
        drop_last: leave out what does not fill a batch on every rank.
        weights: one number for each sample; see ``DistributedSampler``, as for the next four.
        replacement: whether a sample may be drawn again in the same epoch.
        num_samples: how many are drawn for all ranks together.
        exact: whether each comes just as often as its weight says.
        stratify: the class of each sample.
        read_ahead: how many batches a thread may have ready while the loop computes; with workers,
            how many each of them may. What draws random numbers in the data set then does so at the
            same time as the model, unless there are workers.
        balance: give fast ranks more of each global batch, and slow ones less, as measured while
            training runs. Tell the optimizer: ``optimizer.set_weight(len(batch))``. Global batches
            are the same as without it. All ranks take each pass together.
        **options: of ``torch.utils.data.DataLoader`` (``num_workers``, ``collate_fn``, …).
    """

    # Here, since loaders that were pickled by 0.1.0 have none of these.
    _read_ahead = 0
    _states = 0  # how many were saved or loaded
    _balanced: BalancedBatches | None = None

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
                raise UsageError(f"{name} is what this loader brings; use DataLoader for your own")
        if isinstance(dataset, IterableDataset):
            raise UsageError(
                "an iterable data set has no indices to share out; let each rank read its own part "
                "with DataLoader"
            )
        if not isinstance(read_ahead, int) or read_ahead < 0:
            raise UsageError(f"read_ahead={read_ahead!r} is not a whole number, 0 or more")
        if balance and not batch_size:
            raise UsageError(f"batch_size={batch_size!r}: balance=True shares out batches")
        self._next_epoch = 0
        self._read_ahead = read_ahead
        workers = options.get("num_workers", 0)
        if workers and read_ahead:
            options.setdefault("prefetch_factor", read_ahead)
        self._order = DistributedSampler(
            cast(Sized, dataset),
            num_replicas=1 if balance else None,  # of all ranks together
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

    def __iter__(self) -> Any:
        epoch, states, undo = self._next_epoch, self._states, self._order.bookmark()
        self._order.set_epoch(epoch)
        go_to_start = self._order.bookmark()
        is_counted = False
        try:
            for number, batch in enumerate(self._batches()):
                if number == 1:
                    is_counted = self._count(epoch)
                go_to_start()  # somebody may have begun another pass meanwhile
                self._order.record((number + 1) * self._recorded_size)
                yield batch
        except GeneratorExit:
            if not is_counted and states == self._states:  # it was only a look
                undo()
            raise
        if not is_counted:
            self._count(epoch)
        self._order.set_epoch(self._next_epoch)

    def _batches(self) -> Iterator[Any]:
        batches: Iterator[Any] = super().__iter__()
        if self._read_ahead and not self.num_workers:
            batches = read_by_thread(_on_devices_of_caller(batches), self._read_ahead)
        return self._balanced.measured(batches) if self._balanced else batches

    @property
    def _recorded_size(self) -> int:
        """By how many samples the sampler is further after a step."""
        return self._balanced.global_size if self._balanced else self.batch_size or 1

    def _count(self, epoch: int) -> bool:
        """The next pass is another epoch, unless ``set_epoch`` has chosen one meanwhile."""
        if self._next_epoch == epoch:
            self._next_epoch += 1
        return True

    def set_epoch(self, epoch: int) -> None:
        """Makes the next pass epoch ``epoch``, as when training resumes; later ones count on."""
        self._next_epoch = epoch
        if epoch != self._order.epoch:
            self._order.set_epoch(epoch)

    def state_dict(self) -> dict[str, Any]:
        """Where training is, the same on all ranks: epoch, seed, samples that all have had."""
        self._states += 1
        return self._order.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Makes the next pass what is left of the epoch in which ``state`` was saved.

        The ranks of today share it, also if there are more or fewer than when the loader was made.
        """
        if not self._balanced and runtime.is_initialized():
            self._order.num_replicas, self._order.rank = runtime.size(), runtime.rank()
        self._states += 1
        self._order.load_state_dict(state)
        self._next_epoch = self._order.epoch


def _on_devices_of_caller(batches: Iterator[Any]) -> Iterator[Any]:
    """The same for another thread, which would begin with PyTorch's own choice of devices."""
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
