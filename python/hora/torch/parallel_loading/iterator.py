"""One pass over the result of ``parallel_loader``."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, cast

import torch
from torch.utils.data import DataLoader

from hora import runtime
from hora.data.dataset_digest import dataset_length
from hora.errors import UsageError
from hora.torch.generator_search import find_generators
from hora.torch.parallel_loading import exchange
from hora.torch.parallel_loading.dataset_check import DatasetCheck
from hora.torch.parallel_loading.exchange import Headers, State
from hora.torch.parallel_loading.fields import Names, columns_of, field_names, name_of
from hora.torch.parallel_loading.loaded_part import LoadedPart, Task
from hora.torch.parallel_loading.seeds import BatchSeeds, SeedGroups
from hora.torch.parallel_loading.source import PartSource
from hora.torch.parts.containers import replace
from hora.torch.parts.divided_field import DividedField
from hora.torch.parts.error_transfer import add_note
from hora.torch.parts.part import divide
from hora.torch_patches.dynamo import never_compile

_COLLATION = -1  # the position for which collate_fn is seeded
_GETITEMS_NOTE = (
    "hora: the dataset's __getitems__ draws random numbers, so parallel_loader has called it for "
    "each sample alone. If it draws one size or other value for the whole batch, move that draw "
    "into collate_fn, or use the original loader"
)


class BatchIterator:
    """Yields whole batches. ``next`` is collective, and only ``thread`` may call it."""

    def __init__(
        self,
        parts: DataLoader[Any],
        collate_fn: Callable[..., Any],
        divided: Names,
        thread: int,
        dataset_check: DatasetCheck,
    ) -> None:
        """``parts`` is the loader of a ``PartSource``, and ``collate_fn`` is the script's."""
        self._source = cast(PartSource, parts.dataset)
        self._dataset_length = dataset_length(self._source.dataset) or 0
        self._dataset_check = dataset_check
        self._dataset_digest = dataset_check.digest()  # 0 once the ranks have compared it
        self._collate_fn = collate_fn
        generators = [] if self._source.collates else find_generators(collate_fn)
        self._collate_groups = SeedGroups(generators)
        self._divided = divided
        self._thread = thread
        self._kept: LoadedPart | None = None  # while the loader of another rank has timed out
        self._parts = iter(parts)

    def __iter__(self) -> BatchIterator:
        return self

    def __len__(self) -> int:
        return len(self._parts)

    @never_compile
    def __next__(self) -> Any:
        check_thread(self._thread)
        part, headers = self._agree(self._next_part())
        if self._dataset_digest or not headers.are_equal:
            self._dataset_check.compare(headers.dataset_digest.tolist())
            self._dataset_digest = 0
        if _can_concatenate(part, headers):
            batch = exchange.join_columns(part, headers, self._divided)
            return self._with_divided_fields(batch, part.task, is_whole=False)
        if State.COLLATED in headers.state:  # only the whole batch shows how to collate
            part, headers = self._agree(_uncollated(part))
        batch = self._collate(exchange.join_samples(part, headers), int(headers.seed[0]))
        return self._with_divided_fields(batch, part.task, is_whole=True)

    def _next_part(self) -> LoadedPart | Exception | None:
        """Returns this rank's part, the error of its loader, or None at the end."""
        try:
            part, self._kept = self._kept or next(self._parts, None), None
        except Exception as error:  # the other ranks must not wait
            return error
        if part is None:
            return None
        if (part.task.rank, part.task.ranks) != (runtime.rank(), runtime.size()):
            return UsageError(
                "parallel_loader: the ranks have changed since this iteration started. Pass a "
                "StatefulDataLoader to parallel_loader, put the result in the TorchState, and "
                "call iter(loader) inside the training function"
            )
        self._source.loads_singly |= part.loads_singly  # the workers of the next pass need no trial
        return part

    def _agree(self, part: LoadedPart | Exception | None) -> tuple[LoadedPart, Headers]:
        """Raises on all ranks unless all have their part of the same batch. Collective."""
        headers = exchange.gather_headers(part, self._dataset_length, self._dataset_digest)
        if headers.are_equal and isinstance(part, LoadedPart) and part.failure is None:
            return part, headers
        worst = headers.state.max()
        if worst >= State.FAILED_BATCH:
            if worst == State.FAILED_LOADER and isinstance(part, LoadedPart):
                self._kept = part
                exchange.raise_failure(None)
            exchange.raise_failure(_taken_failure(part))
        exchange.check_same_batch(headers)
        if not isinstance(part, LoadedPart):
            raise StopIteration
        return part, headers

    def _collate(self, samples: list[Any], batch_seed: int) -> Any:
        seeds = BatchSeeds(batch_seed, self._collate_groups)
        with seeds.preserving_states():
            seeds.seed(_COLLATION)
            try:
                batch = self._collate_fn(samples)
            except Exception as error:
                if self._source.splits_getitems:
                    add_note(error, _GETITEMS_NOTE)
                raise
            self._collate_groups.split()  # every rank collates every batch, so it needs no trial
        return batch

    def _with_divided_fields(self, batch: Any, task: Task, *, is_whole: bool) -> Any:
        """Wraps the tensors that ``divided`` names. With ``is_whole``, they have all rows."""
        if not self._divided:
            return batch
        fields = []
        for index, (path, column) in enumerate(columns_of(batch)):
            name = name_of(batch, path, self._divided)
            if name is not None and isinstance(column, torch.Tensor):
                rows = divide(column, task.rank, task.ranks).keys.clone() if is_whole else column
                history = task.digest, index
                field = DividedField(rows, task.total, name=name, history=history, ranks=task.ranks)
                fields.append((path, field))
        for name in self._divided:
            if all(name_of(batch, path, [name]) is None for path, _ in fields):
                raise UsageError(
                    f"parallel_loader: divided names {name!r}, but the batch has no tensor in such "
                    f"a field. Its fields are {field_names(batch)}. Name one with tensors or arrays"
                )
        return replace(batch, fields)


def check_thread(thread: int) -> None:
    """Raises ``UsageError`` in any thread but the given one."""
    if threading.get_ident() != thread:
        raise UsageError(
            f"parallel_loader: the thread {threading.current_thread().name!r} reads a loader that "
            "another thread has created, and would change the random numbers of that thread. "
            "Remove the background thread, and let the loader prefetch with num_workers"
        )


def _can_concatenate(part: LoadedPart, headers: Headers) -> bool:
    """Returns whether all ranks that have keys have collated them, with the same layout."""
    if headers.are_equal or not part.task.total:
        return part.collated is not None
    states, layouts = headers.state[: part.task.total], headers.layout[: part.task.total]
    return bool((states == State.COLLATED).all() and (layouts == layouts[0]).all())


def _uncollated(part: LoadedPart) -> LoadedPart:
    try:
        if part.collated is not None:
            part.uncollate()
    except Exception as error:  # the other ranks must not wait
        part.failure = error
    return part


def _taken_failure(part: LoadedPart | Exception | None) -> Any:
    """Removes the failure from the part, which the traceback of that failure refers to."""
    if not isinstance(part, LoadedPart):
        return part
    failure, part.failure = part.failure, None
    return failure
