"""This rank's part of a batch, in the form in which the ranks exchange it."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy
import torch
from torch.utils.data import default_collate

from hora.errors import UsageError
from hora.torch.parallel_loading.fields import Names, columns_of, is_text_column, name_of
from hora.torch.parallel_loading.packing import GRADIENT_ERROR, Packed, pack
from hora.torch.parts.containers import Path, replace

_NUMBERS: tuple[type, ...] = int, float, numpy.number, numpy.bool_


class Task(NamedTuple):
    """What a rank loads of one batch."""

    keys: Any  # of this rank, which may have none
    first: int  # the position of its first key in the batch
    total: int  # the number of samples of all ranks
    digest: int  # of the keys of all ranks
    seed: int  # of the batch
    pass_seed: int
    rank: int
    ranks: int


@dataclass(slots=True)
class LoadedPart:
    """The result of a task: collated columns, packed samples, a failure, or nothing without keys.

    Attributes:
        task: The task, without its keys.
        collated: The result of ``default_collate``, unless the ranks exchange samples.
        layout: A digest of ``collated``, which is equal for two parts that can be concatenated.
        item_types: For each column, the type of the samples' values.
        divided_columns: The indices of the columns that ``divided`` names.
        packed: The samples, or else the columns of strings, if there are any.
        packed_row: A copy of ``collated`` for the ranks without keys. Only rank 0 has one.
        samples: The samples, if this process has packed them.
        failure: The exception. A worker sends its description and its traceback instead.
        loads_singly: That attribute of the ``PartSource``, which a worker may have changed.
        is_pinned: Whether the loader pins its batches.
    """

    task: Task
    collated: Any = None
    layout: int = 0
    item_types: Sequence[type] = ()
    divided_columns: Sequence[int] = ()
    packed: Packed | None = None
    packed_row: Packed | None = None
    samples: list[Any] | None = None
    failure: Any = None
    loads_singly: bool = False
    is_pinned: bool = False

    def set_samples(self, samples: list[Any]) -> None:
        """Makes this a part whose samples the ranks exchange."""
        self.collated, self.packed_row, self.samples = None, None, samples
        self.packed = pack(samples)

    def collate(self, samples: list[Any], divided: Names) -> None:
        """Applies ``default_collate``, unless its result would depend on the other parts."""
        collated = default_collate(samples)
        columns = columns_of(collated)
        layout, types = [], []
        for path, column in columns:
            is_tensor = isinstance(column, torch.Tensor)
            if not (is_tensor or is_text_column(column)):  # a registered type, or another sequence
                return self.set_samples(samples)
            types.append(kind := type(_item(samples[0], path)))
            if not is_tensor:
                layout.append((path, type(column).__name__))
                continue
            if column.requires_grad:
                raise UsageError(GRADIENT_ERROR)
            if issubclass(kind, _NUMBERS) and any(
                type(_item(x, path)) is not kind for x in samples
            ):
                return self.set_samples(samples)  # the first number of the batch decides the dtype
            layout.append(
                (path, f"{kind.__name__} {column.dtype} {column.shape[1:]} {column.is_cuda}")
            )
        self.collated, self.item_types = collated, types
        self.layout = zlib.crc32(repr((type(collated).__name__, layout)).encode())
        self.divided_columns = divided_columns(collated, columns, divided)
        if texts := [column for _, column in columns if is_text_column(column)]:
            self.packed = pack([list(each) for each in texts])
        if self.task.rank == 0 and self.task.total < self.task.ranks:
            self.packed_row = pack(collated)
        return None

    def uncollate(self) -> None:
        """Replaces the collated columns with samples that have the same collation."""
        columns = [
            (path, _items_of_type(column, kind))
            for (path, column), kind in zip(columns_of(self.collated), self.item_types, strict=True)
        ]
        rows = range(len(columns[0][1]) if columns else 1)
        self.set_samples([replace(self.collated, [(x, y[i]) for x, y in columns]) for i in rows])

    def pin_memory(self) -> LoadedPart:
        """Pins the divided columns. ``DataLoader`` calls this method, in its own thread if any."""
        self.is_pinned = True
        if self.collated is not None:
            columns = columns_of(self.collated)
            kept = (columns[index] for index in self.divided_columns)
            self.collated = replace(self.collated, [(x, y.pin_memory()) for x, y in kept])
        return self


def divided_columns(batch: Any, columns: Sequence[tuple[Path, Any]], divided: Names) -> list[int]:
    """Returns the indices of the tensors in the fields that ``divided`` names."""
    return [
        index
        for index, (path, column) in enumerate(columns if divided else ())
        if isinstance(column, torch.Tensor) and name_of(batch, path, divided) is not None
    ]


def _items_of_type(column: Any, kind: type) -> Any:
    if issubclass(kind, _NUMBERS):
        return list(map(kind, column.tolist()))
    return [each.numpy() for each in column] if issubclass(kind, numpy.ndarray) else column


def _item(sample: Any, path: Path) -> Any:
    for step in path:
        sample = sample[step.key if isinstance(sample, Mapping) else step.position]
    return sample
