"""Compares the ranks' datasets, whose differences the exchange of their parts would hide.

Digests alone prove nothing, because they cover names that may depend on the host. If they differ,
all ranks therefore load the same samples with the same seeds, and compare their numbers.
"""

from __future__ import annotations

import numbers
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader

from hora import runtime
from hora.data.dataset_digest import dataset_digest, dataset_length
from hora.errors import MismatchError, UsageError
from hora.torch.objects import allgather_object
from hora.torch.parallel_loading.loaded_part import Task
from hora.torch.parallel_loading.source import PartSource, keep_part
from hora.torch.parts.containers import flatten, path_text
from hora.torch.parts.held_tensors import Serialized

_NAME = "parallel_loader.datasets"
_SAMPLES = 4
_LOADS = 4  # of each sample. With fewer, an unseeded random choice may repeat by chance
_MAX_FIELDS = 256  # of a sample
_MAX_VALUES = 1024  # of a field
# Hosts may round differently, and their decoders of images may differ by a few levels.
_RELATIVE_TOLERANCE = 0.02
_ABSOLUTE_TOLERANCE = 1e-6

_Summary = list[Any]  # of a field: its shape, whether it is rounded, and some of its values
_Fields = dict[str, _Summary | None]  # by expression. None if the loads of the sample differ


class DatasetCheck:
    """Checks the dataset of one loader of parts at the start of its passes. Not thread-safe."""

    def __init__(self, parts: DataLoader[Any]) -> None:
        self._parts: Any = parts
        self._accepted: list[int] = []  # the latest digests that differed without a consequence

    def digest(self) -> int:
        """Returns this rank's digest, which is positive, or 0 in a job with one rank."""
        if runtime.size() == 1:
            return 0
        return int(dataset_digest(self._parts.dataset.dataset), 16) >> 1 | 1

    def compare(self, digests: list[int]) -> None:
        """Takes the digests of all ranks. Collective if they differ.

        Raises:
            MismatchError: A sample differs between the ranks, although each rank repeats it.
        """
        if len(set(digests)) == 1:
            return
        # A rank that has just joined an elastic job has accepted nothing.
        if all(allgather_object(digests == self._accepted, _NAME, allow_pickle=False)):
            return
        length = dataset_length(self._parts.dataset.dataset) or 0
        indices = sorted({length * each // _SAMPLES for each in range(_SAMPLES)})
        by_rank = allgather_object(self._load(indices), _NAME, allow_pickle=False)
        if difference := next(_differences(by_rank), None):
            rank, position, field = difference
            raise MismatchError(
                f"parallel_loader: the dataset differs between the ranks: dataset"
                f"[{indices[position]}]{field} has other values on rank {rank} than on rank 0. One "
                "rank may thus train on the validation samples of another. Call hvd.set_seed() "
                "before the script creates, shuffles or splits the dataset. Sort the results of "
                "os.listdir and glob, and any set of strings that determines labels or an order",
                ranks=(0, rank),
            )
        self._accepted = digests

    def _load(self, indices: list[int]) -> list[_Fields]:
        """Loads in a worker if the loader has any, because a dataset may open files once."""
        parts = self._parts
        source = PartSource(parts.dataset.dataset, ())
        source.worker_init_fn = parts.dataset.worker_init_fn
        summaries = _Summaries(source, indices)
        if not parts.num_workers:
            return summaries[0]
        loader: DataLoader[Any] = DataLoader(
            summaries,  # type: ignore[arg-type]
            batch_size=None,
            sampler=[0],
            num_workers=1,
            collate_fn=keep_part,
            timeout=parts.timeout * _SAMPLES * _LOADS,
            worker_init_fn=source.start_worker,
            multiprocessing_context=parts.multiprocessing_context,
            generator=torch.Generator(torch.get_default_device()).manual_seed(0),
        )
        try:
            (fields,) = loader
        except Exception:  # the other ranks must not wait
            return [{} for _ in indices]
        return list(fields)


class _Summaries:
    """A dataset whose only item has the fields of some samples."""

    def __init__(self, source: PartSource, indices: list[int]) -> None:
        self._source, self._indices = source, indices

    def __getitem__(self, _key: int) -> list[_Fields]:
        return list(map(self._repeated_fields, self._indices))

    def _repeated_fields(self, index: int) -> _Fields:
        task = Task([index], 0, 1, 0, index, 0, 0, 1)
        try:
            first, *others = (_fields_of(self._source.load(task)[0]) for _ in range(_LOADS))
        except Exception:  # a damaged sample raises in its own batch
            return {}
        names = {name for each in (first, *others) for name in each}
        repeated = {x for x in names if all(each.get(x) == first.get(x) for each in others)}
        return {name: first[name] if name in repeated else None for name in sorted(names)}


def _fields_of(sample: Any) -> _Fields:
    fields = (x for path, leaf in flatten(sample) for x in _summaries(path_text("", path), leaf))
    return dict(islice(fields, _MAX_FIELDS))


def _summaries(name: str, value: Any) -> Iterator[tuple[str, _Summary]]:
    """Yields nothing for a value without tensors or numbers, such as a string or a path."""
    if isinstance(value, (torch.Tensor, numbers.Real)) or hasattr(value, "__array_interface__"):
        with suppress(RuntimeError, TypeError, ValueError):  # an array of strings, for example
            yield name, _summary(value)
    elif not isinstance(value, (str, bytes)):
        with suppress(UsageError):
            for index, each in enumerate(Serialized(value).tensors):
                yield from _summaries(f"{name} (tensor {index})", each)


def _summary(value: Any) -> _Summary:
    if not isinstance(value, torch.Tensor):
        value = torch.from_numpy(numpy.array(value))
    tensor = value.detach().to_dense()
    tensor = torch.view_as_real(tensor) if tensor.is_complex() else tensor
    # An odd step does not select only one column of an image.
    values = tensor.flatten()[:: tensor.numel() // _MAX_VALUES | 1].cpu().double()
    is_rounded = tensor.is_floating_point() or (tensor.dtype is torch.uint8 and tensor.ndim > 1)
    return [list(tensor.shape), is_rounded, values.nan_to_num(0, 0, 0).tolist()]


def _differences(by_rank: list[list[_Fields]]) -> Iterator[tuple[int, int, str]]:
    """Yields the rank, the position and the field of each sample that differs from rank 0's."""
    samples = [each for rank in by_rank for each in rank]
    # A field that is random in one sample may have repeated by chance in another.
    unrepeated = {name for each in samples for name in each if each[name] is None}
    for rank, own in enumerate(by_rank[1:], 1):
        for position, (first, second) in enumerate(zip(by_rank[0], own, strict=True)):
            for name in sorted((first.keys() & second.keys()) - unrepeated):
                if not _are_close(first[name], second[name]):
                    yield rank, position, name


def _are_close(first: Any, second: Any) -> bool:
    (shape, is_rounded, values), (other_shape, _, others) = first, second
    if shape != other_shape or not is_rounded:
        return bool(shape == other_shape and values == others)
    distance = numpy.linalg.norm(numpy.subtract(values, others))
    limit = _RELATIVE_TOLERANCE * numpy.linalg.norm(values)
    return bool(distance <= limit + _ABSOLUTE_TOLERANCE * len(values) ** 0.5)
