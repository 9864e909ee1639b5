"""Digests by which a restarted script recognizes the training that a commit belongs to."""

from __future__ import annotations

import contextlib
import enum
import hashlib
import random
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy
import torch
from torch.utils.data import DataLoader, IterableDataset

from hora.recovery.attributes import attributes_digest
from hora.torch.elastic.storage.replication import digest_of

_SAMPLES = 16
_READ_TIMEOUT_S = 60


def plain_settings(values: Mapping[str, Any]) -> dict[str, str]:
    """Returns the numbers, switches and enums. Strings are often paths that contain a timestamp."""
    kinds = (int, float, enum.Enum)
    return {str(name): repr(value) for name, value in values.items() if isinstance(value, kinds)}


def model_settings(model: torch.nn.Module) -> dict[str, str]:
    """Returns the model's class and a digest of its parameters' names."""
    names = [name for name, _ in model.named_parameters()]
    return {"the model": type(model).__qualname__, "the parameter names": digest_of(names)}


def weights_digest(model: torch.nn.Module, names: Collection[str] = ()) -> str:
    """Returns a digest of the parameters with these names, or else of the trainable ones."""
    names = set(names or trainable_names(model))
    return digest_of([item.detach() for name, item in model.named_parameters() if name in names])


def trainable_names(model: torch.nn.Module) -> list[str]:
    """Returns the names of the parameters that require a gradient."""
    return [name for name, item in model.named_parameters() if item.requires_grad]


def tensor_digests(state: Mapping[str, Any]) -> dict[str, str]:
    """Returns a digest of each tensor of a ``state_dict`` whose memory can be read."""
    digests = {}
    for name, value in state.items():
        with contextlib.suppress(Exception):  # lazy, meta, sparse and quantized tensors
            if type(value) is torch.Tensor:
                digests[name] = digest_of(value)
    return digests


class DataDigest(NamedTuple):
    """Identifies the training data."""

    digest: str = ""
    is_complete: bool = False  # False if the same digest may stand for other samples


def data_digest(datasets: Sequence[Any]) -> DataDigest:
    """Returns the digest of datasets that the training has not started to read."""
    parts = list(map(_dataset_digest, datasets))
    is_complete = all(part.is_complete for part in parts)
    return DataDigest(digest_of([part.digest for part in parts]), is_complete)


def _dataset_digest(dataset: Any) -> DataDigest:
    try:
        if hasattr(dataset, "hora_fingerprint"):
            return DataDigest(attributes_digest(dataset.hora_fingerprint), True)
        if samples := _samples_digest(dataset):
            return DataDigest(samples, True)
        return DataDigest(attributes_digest(dataset), False)
    except Exception:  # the script's __getattr__ or __repr__ may raise
        return DataDigest(type(dataset).__name__, False)


def _samples_digest(dataset: Any) -> str | None:
    """Returns a digest of the length and some samples, or None if they are not reproducible.

    A forked worker reads the samples, because a dataset may open files or draw random numbers.
    """
    if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__getitem__"):
        return None
    items: Any = [dataset]  # the worker passes the only item to collate_fn
    try:
        (digest,) = DataLoader(
            items,
            batch_size=None,
            collate_fn=_reproducible_digest,
            num_workers=1,
            timeout=_READ_TIMEOUT_S,
            multiprocessing_context="fork",
            generator=torch.Generator(),
        )
    except Exception:  # for example, a forked process cannot read CUDA tensors
        return None
    return str(digest) or None


def _reproducible_digest(dataset: Any) -> str:
    """Returns the digest of a dataset, or "" if two readings differ."""
    first, second = _read_digest(dataset), _read_digest(dataset)
    return first if first == second else ""


def _read_digest(dataset: Any) -> str:
    random.seed(0)
    numpy.random.seed(0)
    torch.default_generator.manual_seed(0)
    size = len(dataset)
    indices = sorted({size * index // _SAMPLES for index in range(_SAMPLES)})
    return digest_of([size, *(_plain(dataset[index]) for index in indices)])


def _plain(value: Any) -> Any:
    """Returns plain data for a sample. Objects of unknown types give only the name of the type."""
    if isinstance(value, Mapping):
        return {str(key): _plain(value[key]) for key in sorted(value, key=str)}
    if isinstance(value, (list, tuple)):
        return [_plain(item) for item in value]
    if isinstance(value, torch.Tensor):
        return value.detach().to_dense()
    if isinstance(value, (str, bytes, int, float)):
        return value
    if hasattr(value, "tobytes") and getattr(value, "dtype", None) != numpy.dtype(object):
        return hashlib.blake2b(value.tobytes()).hexdigest()  # arrays and images
    return type(value).__name__
