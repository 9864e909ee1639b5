"""``parallel_loader`` and the loader that it returns."""

from __future__ import annotations

import copy
import sys
import threading
from typing import Any, TypeVar

from torch.utils.data import DataLoader, IterableDataset, default_collate

from hora import runtime
from hora.data import DistributedDataLoader
from hora.errors import UsageError
from hora.torch.loader.arguments import is_sharding
from hora.torch.loader.generators import samplers_of
from hora.torch.loader.wrapped_loader import WrappedLoader
from hora.torch.parallel_loading.dataset_check import DatasetCheck
from hora.torch.parallel_loading.fields import Names, checked_names
from hora.torch.parallel_loading.iterator import BatchIterator, check_thread
from hora.torch.parallel_loading.source import PartSource, StatefulPartSource, keep_part
from hora.torch.parallel_loading.tasks import (
    StatefulTaskSampler,
    TaskSampler,
    has_state,
    with_task_counts,
)

__all__ = ["parallel_loader"]

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

# The attributes that a script may assign between two passes.
_SETTINGS = "num_workers", "prefetch_factor", "timeout", "pin_memory", "generator"


def parallel_loader(
    loader: DataLoader[T], divided: int | str | list[Any] | tuple[Any, ...] | None = None
) -> DataLoader[T]:
    """Returns a loader with the whole batches of ``loader``, of which each rank loads a part.

    Use it with ``data_parallel``. Each sample is loaded by one rank, in the loader's own workers,
    and the ranks exchange their parts. A ``collate_fn`` gets the samples of the whole batch, on
    each rank and outside the workers. The result has the attributes and the length of ``loader``,
    and the ``state_dict`` of a ``StatefulDataLoader``. It always yields its batches in order.

    Taking a batch is collective, and only the thread that has called this function may take one.
    If a sample raises, all ranks raise at that batch, and may continue with the next one.
    ``loader`` itself still yields whole batches on one rank.

    Each sample has its own seed, for the global generators of PyTorch, NumPy and ``random``, and
    for the generators in the dataset's attributes, classes and global variables. The batches thus
    differ between epochs, and do not depend on the numbers of ranks and workers. Random
    augmentation gets other numbers than in ``loader``. A sample must not depend on other samples.

    Args:
        loader: A ``DataLoader`` or ``StatefulDataLoader`` with batches of indices, which must be
            equal on all ranks.
        divided: The index or key of a field that the ranks do not exchange, or a list of them. A
            batch that is one tensor is field 0. Such a field has the shape of the whole batch, but
            only this rank's rows. A script may read its metadata, convert it, compute with a
            number, reshape it if the rows stay, and pass it to a divided call. Any other use
            raises ``UsageError``. The loader must have the default ``collate_fn``.

    Raises:
        UsageError: The loader has an ``IterableDataset``, ``batch_size=None``, a sampler that
            already shards, or its own ``__iter__``, or ``divided`` is invalid.
        MismatchError: In an iteration, the ranks have different indices or datasets.
    """
    if isinstance(loader, ParallelLoader):
        loader = loader._original
    _check_loader(loader)
    kind = StatefulParallelLoader if _has_stateful_iter(loader) else ParallelLoader
    return kind(loader, checked_names(divided))


class ParallelLoader(DataLoader[T_co]):
    """The result of ``parallel_loader``. Only the thread that has created it may iterate over it.

    A copy of the original loads this rank's parts: its batch sampler yields a ``Task`` for each
    batch, and its dataset is a ``PartSource``. PyTorch thus runs the workers as usual.
    """

    def __init__(self, loader: DataLoader[T_co], divided: Names) -> None:
        vars(self).update(vars(loader), _iterator=None, in_order=True)
        self._original = loader
        self._divided = divided
        self._check_collate_fn()
        self._create_part_loader()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._original, name)  # a method of a subclass

    def __getstate__(self) -> dict[str, Any]:
        own = "_part_loader", "_tasks", "_source", "_thread", "_dataset_check"
        return {name: each for name, each in vars(self).items() if name not in own}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._create_part_loader()

    def __len__(self) -> int:
        return len(self._original)

    def __iter__(self) -> Any:
        runtime.rank()  # raises before init()
        check_thread(self._thread)
        self._prepare_pass()
        return BatchIterator(
            self._part_loader, self.collate_fn, self._divided, self._thread, self._dataset_check
        )

    def _with_original(self, loader: DataLoader[T_co]) -> ParallelLoader[T_co]:
        """Returns a loader like this one for a variant of the original, as a trainer creates."""
        _check_loader(loader)
        result = type(self)(loader, self._divided)
        for name in *_SETTINGS, "collate_fn", "worker_init_fn":
            setattr(result, name, getattr(self, name))
        return result

    def _create_part_loader(self) -> None:
        source_type = StatefulPartSource if has_state(self.dataset) else PartSource
        sampler_type = StatefulTaskSampler if has_state(self.batch_sampler) else TaskSampler
        self._source = source_type(self.dataset, self._divided)
        self._tasks = sampler_type(self)
        self._thread = threading.get_ident()
        self._part_loader: Any = copy.copy(self._original)
        self._dataset_check = DatasetCheck(self._part_loader)
        settings = vars(self._part_loader)
        settings.update(
            dataset=self._source,
            batch_sampler=self._tasks,
            collate_fn=keep_part,
            worker_init_fn=self._source.start_worker,
            in_order=True,
            _iterator=None,
        )
        if _has_stateful_iter(self._original):
            settings["_initial_iter_for_state_dict"] = False
            settings["next_iter_state"] = with_task_counts(settings["next_iter_state"])

    def _prepare_pass(self) -> None:
        self._check_collate_fn()
        parts = self._part_loader
        vars(parts).update({name: getattr(self, name) for name in _SETTINGS})
        parts.multiprocessing_context = self.multiprocessing_context if self.num_workers else None
        self._source.collates = self.collate_fn is default_collate
        self._source.worker_init_fn = self.worker_init_fn
        self._source.rank = runtime.rank() if self.num_workers else 0
        has_workers = self.persistent_workers and parts._iterator is not None
        self._tasks.prepare_pass(self.generator, has_workers=has_workers)

    def _check_collate_fn(self) -> None:
        if self._divided and self.collate_fn is not default_collate:
            name = getattr(self.collate_fn, "__name__", type(self.collate_fn).__name__)
            raise UsageError(
                f"parallel_loader: divided needs the default collate_fn, but the loader has "
                f"{name}, which reads the whole batch. Remove divided, or move the work of "
                "collate_fn into the dataset"
            )


class StatefulParallelLoader(ParallelLoader[T_co]):
    """The result of ``parallel_loader`` for a ``StatefulDataLoader``."""

    def state_dict(self) -> Any:
        """Returns the position and the seed of the pass, which fit any number of ranks."""
        if self._part_loader._iterator is None:  # the call starts a pass
            self._prepare_pass()
        return self._part_loader.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Makes the next iteration resume at a position of this loader or of the original."""
        self._part_loader.load_state_dict(with_task_counts(state))


def _has_stateful_iter(loader: object) -> bool:
    """Returns whether the loader iterates as torchdata's does. Does not import torchdata."""
    module = sys.modules.get("torchdata.stateful_dataloader.stateful_dataloader")
    kind: Any = type(loader)
    return module is not None and kind.__iter__ is module.StatefulDataLoader.__iter__


def _check_loader(loader: Any) -> None:
    kind = type(loader)
    if not isinstance(loader, DataLoader):
        raise UsageError(
            f"parallel_loader: loader is a {kind.__name__}, not a DataLoader. Pass the "
            "torch.utils.data.DataLoader itself, and put any wrapper around the result"
        )
    if isinstance(loader, (DistributedDataLoader, WrappedLoader)):
        raise UsageError(
            f"parallel_loader: a {kind.__name__} already gives each rank its own samples. Pass a "
            "plain DataLoader with the batch size of all ranks together"
        )
    if isinstance(loader.dataset, IterableDataset):
        raise UsageError(
            f"parallel_loader: {type(loader.dataset).__name__} is an IterableDataset, which has no "
            "indices to divide. Use the loader without parallel_loader, use a dataset with "
            '__getitem__, or let each rank read its own part; see "Sharded streams and unequal '
            'data" in the manual'
        )
    if loader.batch_sampler is None:
        raise UsageError(
            "parallel_loader: the loader has batch_size=None, so it has no batches of indices to "
            "divide. Give it a batch_size or a batch_sampler, or use it without parallel_loader"
        )
    if kind.__iter__ is not DataLoader.__iter__ and not _has_stateful_iter(loader):
        raise UsageError(
            f"parallel_loader: {kind.__name__} has its own __iter__, which hora cannot divide. "
            "Pass a plain DataLoader, and put any wrapper around the result"
        )
    for sampler in filter(is_sharding, samplers_of(loader)):
        raise UsageError(
            f"parallel_loader: the loader's {type(sampler).__name__} gives each rank other "
            "indices, but all ranks need those of the whole batch. Remove that sampler, and pass "
            "the batch size of all ranks together"
        )
