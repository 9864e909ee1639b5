"""This rank's part of a batch, in the form in which the ranks exchange it."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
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
        pinned: If the loader pins, the memory for all rows of each exchanged column on the CPU.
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
    pinned: Sequence[torch.Tensor] = ()

    def set_samples(self, samples: list[Any]) -> None:
        """Makes this a part whose samples the ranks exchange."""
        self.collated, self.packed_row, self.samples = None, None, samples
        self.packed = pack(samples)

    def collate(self, samples: list[Any], divided: Names) -> None:
        """Applies ``default_collate``, unless its result would depend on the other parts."""
        collated = default_collate(samples)
        columns = columns_of(collated)
        layout: list[tuple[Any, ...]] = []
        types = []
        for path, column in columns:
            kind = _item_type(samples, path, column)
            if kind is None:
                self.set_samples(samples)
                return
            types.append(kind)
            if is_text_column(column):
                layout.append((path, type(column).__name__))
            elif column.requires_grad:
                raise UsageError(GRADIENT_ERROR)
            else:
                layout.append((path, kind.__name__, column.dtype, column.shape[1:], column.is_cuda))
        self.collated, self.item_types = collated, types
        self.layout = zlib.crc32(repr((type(collated).__name__, layout)).encode())
        self.divided_columns = divided_columns(collated, columns, divided)
        if texts := [column for _, column in columns if is_text_column(column)]:
            self.packed = pack([list(each) for each in texts])
        if self.task.rank == 0 and self.task.total < self.task.ranks:
            self.packed_row = pack(collated)

    def uncollate(self) -> None:
        """Replaces the collated columns with samples that have the same collation."""
        columns = [
            (path, _items_of_type(column, kind))
            for (path, column), kind in zip(columns_of(self.collated), self.item_types, strict=True)
        ]
        rows = range(len(columns[0][1]) if columns else 1)
        self.set_samples([replace(self.collated, [(x, y[i]) for x, y in columns]) for i in rows])

    def pin_memory(self) -> LoadedPart:
        """Pins this rank's rows. ``DataLoader`` calls this method, in its own thread if any.

        The rows of an exchanged column go into memory for the whole column, in which the other
        rows then arrive. The thread that takes the batch thus has nothing to pin.
        """
        if self.collated is None:
            return self
        task, columns, wholes = self.task, [], []
        for index, (path, column) in enumerate(columns_of(self.collated)):
            if not (isinstance(column, torch.Tensor) and column.is_cpu):
                continue
            if index in self.divided_columns or task.ranks == 1:
                columns.append((path, column.pin_memory()))
            else:
                shape = task.total, *column.shape[1:]
                whole = torch.empty(shape, dtype=column.dtype, device="cpu", pin_memory=True)
                columns.append((path, whole.narrow(0, task.first, len(column)).copy_(column)))
                wholes.append(whole)
        self.collated, self.pinned = replace(self.collated, columns), wholes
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


def _item_type(samples: list[Any], path: Path, column: Any) -> type | None:
    """Returns the type of the values that make a column, or None unless it only stacks them."""
    items = samples
    for step in path:
        if not isinstance(items[0], (Sequence, Mapping)):  # a registered type has made a container
            return None
        items = list(map(itemgetter(step.position if step.is_field else step.key), items))
    kind = type(items[0])
    if issubclass(kind, _NUMBERS):  # the first number of the whole batch decides the dtype
        return kind if len(set(map(type, items))) == 1 else None
    is_stacked = isinstance(column, torch.Tensor) and issubclass(
        kind, (torch.Tensor, numpy.ndarray)
    )
    return kind if is_stacked or issubclass(kind, (str, bytes)) else None
