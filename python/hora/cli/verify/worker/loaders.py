"""Makes every ``DataLoader`` yield the same samples in each run, whichever rank loads them."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy
import torch
from torch.utils.data import DataLoader, IterableDataset
from torch.utils.data._utils.fetch import _IterableDatasetFetcher, _MapDatasetFetcher
from torch.utils.data.dataloader import _SingleProcessDataLoaderIter

from hora.cli.verify import records
from hora.cli.verify.records import Batch, DatasetFault, Draw, Stage, Surplus
from hora.cli.verify.worker.sample_checks import find_dependence
from hora.cli.verify.worker.session import Session, patch
from hora.cli.verify.worker.sketches import byte_count, checksum
from hora.data.dataset_digest import dataset_length
from hora.torch.loader.passes import Pass
from hora.torch.parallel_loading.iterator import BatchIterator
from hora.torch.parallel_loading.loaded_part import Task
from hora.torch.parallel_loading.source import PartSource
from hora.torch.parts.part import divide

_MAX_REORDERED_SAMPLES = 5_000_000  # reading the order of more takes too long
_BATCHES_PER_READ = 64
_MAX_RECORDED_SAMPLES = 10_000  # of one step
_CHECKED_BATCHES = 10  # of each result of parallel_loader
_CHECKED_SAMPLES = 8  # of a rank's part


def install(session: Session) -> None:
    """Patches ``DataLoader``, ``parallel_loader`` and the classes with which they load a batch."""
    loading = _Loading(session)
    index_sampler = vars(DataLoader)["_index_sampler"].fget

    def fixed_sampler(loader: DataLoader[Any]) -> Any:
        sampler = index_sampler(loader)
        is_stream = isinstance(loader.dataset, IterableDataset)
        return sampler if is_stream else _FixedOrder(sampler, loading)

    DataLoader._index_sampler = property(fixed_sampler)  # type: ignore[assignment,method-assign]
    patch(DataLoader, "_get_iterator")(loading.create_iterator)
    patch(_MapDatasetFetcher, "fetch")(loading.fetch)
    patch(_IterableDatasetFetcher, "fetch")(loading.fetch_from_stream)
    patch(PartSource, "load")(loading.load_part)
    patch(BatchIterator, "__next__")(loading.take_whole_batch)
    # As in the original, the function draws from the generators of the step.
    patch(BatchIterator, "_collate")(lambda _, batches, samples, __: batches._collate_fn(samples))


class _Loading:
    """The replacements of the patched functions. Each gets the replaced function first."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.generators = session.generators
        self._searched: WeakValueDictionary[int, Any] = WeakValueDictionary()  # datasets, by ID
        self._streamed_batches = 0
        self._checked_batches: WeakKeyDictionary[PartSource, int] = WeakKeyDictionary()

    def create_iterator(self, _original: object, loader: DataLoader[Any]) -> Any:
        """Returns an iterator without workers, whose processes would lack the seeds."""
        if id(loader.dataset) not in self._searched:
            with suppress(TypeError):  # a list has no weak references
                self._searched[id(loader.dataset)] = loader.dataset
            self.generators.search()
        workers = loader.num_workers
        vars(loader).update(num_workers=0, timeout=0, persistent_workers=False)
        try:
            with self.session.suspended(), self.generators.seeded("iterator"):
                if workers and loader.worker_init_fn is not None:
                    _initialize_as_worker(loader)
                iterator = _SingleProcessDataLoaderIter(loader)
                iterator._dataset_fetcher.hora_source = iterator._sampler_iter
                return iterator
        finally:
            loader.num_workers = workers  # the script may create other loaders like this one

    def fetch(self, original: Callable[..., Any], fetcher: Any, keys: Any) -> Any:
        """Loads each sample with its own seed."""
        dataset, session = fetcher.dataset, self.session
        if isinstance(keys, Task):
            part = original(fetcher, keys)
            positions = range(keys.first, keys.first + len(keys.keys))
            self._start_batch(Batch(keys.total, False, positions, is_parallel=True))
            return part
        keys = keys if isinstance(keys, list) or not fetcher.auto_collation else list(keys)
        batch = self._describe(fetcher, keys)
        if not fetcher.auto_collation:  # the dataset loads a whole batch, which is part of the step
            self._start_batch(batch)
            return self._measured(fetcher.collate_fn(dataset[keys]), Surplus.UNINDEXED)
        with session.suspended(), self.generators.seeded():
            separate = self._load_separately(dataset, keys)
            together, is_random = self._load_together(dataset, keys)
        self._start_batch(batch)
        if together is None or (is_random and separate is not None):
            try:
                return self._measured(fetcher.collate_fn(separate))
            except Exception:  # the samples may lack the padding of __getitems__
                if together is None:
                    raise
        if is_random:
            session.step.draws.add(Draw("the dataset's __getitems__", checksum(ascii(keys))))
        return self._measured(fetcher.collate_fn(together))

    def load_part(self, original: Callable[..., Any], source: PartSource, task: Task) -> Any:
        """Loads this rank's samples for ``parallel_loader`` as ``fetch`` does, and checks some."""
        dataset, session, keys = source.dataset, self.session, list(task.keys)
        with session.suspended(), self.generators.seeded():
            if (separate := self._load_separately(dataset, keys)) is None:
                return original(source, task)  # raises
            together, is_random = self._load_together(dataset, keys)
            self._checked_batches[source] = count = self._checked_batches.get(source, 0) + 1
            if task.ranks > 1 and count <= _CHECKED_BATCHES:
                self._check_samples(dataset, keys[:_CHECKED_SAMPLES])
        return separate if together is None or is_random else together

    def take_whole_batch(self, original: Callable[..., Any], batches: BatchIterator) -> Any:
        """Returns the next batch of ``parallel_loader``."""
        batch = original(batches)
        self._count_bytes(Surplus.EXCHANGED, batch)
        return batch

    def _check_samples(self, dataset: Any, keys: list[Any]) -> None:
        session = self.session
        if not session.task.keeps_noise and (found := find_dependence(session, dataset, keys)):
            fault = DatasetFault(found[0], type(dataset).__name__, _text_of(found[1]))
            records.append(session.folder, session.rank, fault)

    def fetch_from_stream(self, original: Callable[..., Any], fetcher: Any, keys: Any) -> Any:
        """Loads a batch of an ``IterableDataset``, which every rank must read as a whole."""
        self._streamed_batches += 1
        with self.session.suspended(), self.generators.seeded("stream", self._streamed_batches):
            batch = original(fetcher, keys)
        self._start_batch(self._describe(fetcher, keys))
        self._count_bytes(Surplus.UNINDEXED, batch)
        return batch

    def _describe(self, fetcher: Any, keys: Any) -> Batch:
        """Returns the batch that the fetcher is about to load, or of which it loads a part."""
        source = getattr(fetcher, "hora_source", None)
        if isinstance(source, Pass):
            part = source.next_part
            return Batch(part.total, True, part.positions, is_repeated=not part.size)
        # The script may divide the batch itself with tensor_split, which gives the same parts.
        part = divide([None] * _size_of(keys), self.session.rank, self.session.task.size)
        return Batch(part.total, False, part.positions)

    def _load_separately(self, dataset: Any, keys: list[Any]) -> list[Any] | None:
        """Returns the samples, or None if ``__getitems__`` returns a collated batch."""
        load_several = getattr(dataset, "__getitems__", None)
        recorded, length = self.session.step.samples, dataset_length(dataset)
        samples: list[Any] = []
        for key in keys:
            text = _text_of(key)
            self.generators.seed("sample", text)
            loaded = load_several([key]) if load_several else [dataset[key]]
            if not (isinstance(loaded, list) and len(loaded) == 1):
                return None
            samples += loaded
            if self._is_for_training and len(recorded) < _MAX_RECORDED_SAMPLES:
                recorded[length, text] = checksum(loaded[0])
        return samples

    def _load_together(self, dataset: Any, keys: list[Any]) -> tuple[Any, bool]:
        """Returns the result of ``__getitems__`` or None, and whether it has drawn random numbers.

        Each of its samples may depend on all keys, as by its padding.
        """
        if not getattr(dataset, "__getitems__", None):
            return None, False
        self.generators.seed("samples", self.session.steps, self.session.task.has_other_seeds)
        before = self.generators.fingerprint()
        return dataset.__getitems__(keys), self.generators.fingerprint() != before

    def _start_batch(self, batch: Batch) -> None:
        self.session.start_batch(batch, is_recorded=self._is_for_training)

    def _count_bytes(self, kind: Surplus, batch: Any) -> None:
        if self._is_for_training and not self.session.is_suspended:
            self.session.step.whole_bytes[kind] += byte_count(batch)

    def _measured(self, collated: Any, kind: Surplus = Surplus.LOADED) -> Any:
        self._count_bytes(kind, collated)
        if self._is_for_training and not self.session.is_suspended:
            self.session.measure(Stage.BATCH, collated)
        return collated

    @property
    def _is_for_training(self) -> bool:
        return self.session.is_training and torch.is_grad_enabled()


class _FixedOrder:
    """A sampler whose order depends only on the step in which an iteration starts.

    In training, it yields its last batch second, because many mistakes show only in a short batch.
    """

    def __init__(self, sampler: Any, loading: _Loading) -> None:
        self.sampler = sampler  # wrap_loader searches this attribute for a sharding sampler
        self._loading = loading

    def __len__(self) -> int:
        return len(self.sampler)

    def __iter__(self) -> Iterator[Any]:
        session, generators = self._loading.session, self._loading.generators
        start, source = session.steps, None
        for number in itertools.count():
            with session.suspended(), generators.seeded("sampler", start, number):
                source = iter(self.sampler) if source is None else source
                batches = _read(source, _BATCHES_PER_READ)
                if number == 0 and self._may_reorder(batches):
                    batches += _read(source, len(self))
                    batches.insert(1, batches.pop())
            if not batches:
                return
            yield from batches

    def _may_reorder(self, first: list[Any]) -> bool:
        is_training = self._loading.session.is_training and torch.is_grad_enabled()
        length = dataset_length(self.sampler)
        if not (is_training and first and length):
            return False
        return length * _size_of(first[0]) <= _MAX_REORDERED_SAMPLES


def _read(source: Iterator[Any], count: int) -> list[Any]:
    """Returns copies of the next batches, because a sampler may refill the same list."""
    return [
        copy.copy(each) if isinstance(each, list | numpy.ndarray) else each
        for each in itertools.islice(source, count)
    ]


def _text_of(key: Any) -> str:
    return ascii(key.tolist() if isinstance(key, torch.Tensor | numpy.generic) else key)


def _size_of(keys: Any) -> int:
    if isinstance(keys, Task):
        return keys.total
    is_array = isinstance(keys, torch.Tensor | numpy.ndarray) and keys.ndim > 0
    return len(keys) if is_array or isinstance(keys, list | range) else 1


def _initialize_as_worker(loader: DataLoader[Any]) -> None:
    """Calls the script's ``worker_init_fn``, which may open the files of the dataset."""
    worker = torch.utils.data._utils.worker
    worker._worker_info = worker.WorkerInfo(id=0, num_workers=1, seed=0, dataset=loader.dataset)
    try:
        loader.worker_init_fn(0)  # type: ignore[misc]
    finally:
        worker._worker_info = None
