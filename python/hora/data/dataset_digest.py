"""A digest with which the ranks compare their datasets, and the warning about a difference.

The digest never calls ``__getitem__`` of a script's dataset, which may be slow or draw random
numbers. It reads a bounded number of stored values from the kinds of dataset that it knows, and
omits what it cannot read, because the comparison only serves a check.
"""

from __future__ import annotations

import math
import operator
import os
import sys
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from hashlib import blake2b
from itertools import islice, pairwise
from pathlib import PurePath
from typing import Any

import numpy
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from hora._internal.script_warnings import warn

_MAX_PARTS = 32  # of a dataset that consists of other datasets
_MAX_INDICES = 1024  # of a Subset
_MAX_COLUMNS = 16
_MAX_ROWS = 32
_MAX_VALUES = 16  # of one row of a column
_MAX_BYTES = 256  # of a string
_TOLERANCE = 1e-4  # relative difference below which floating-point rows count as equal


def dataset_digest(dataset: object) -> str:
    """Returns a short string that is equal for equal datasets, in any process and on any host.

    It covers the length, and evenly spaced samples of each ``Subset``, ``TensorDataset``, Hugging
    Face dataset and list of files in ``dataset``. Different datasets may thus have the same digest.
    """
    contents = [_read(_contents, part) for part in islice(_parts(dataset), _MAX_PARTS)]
    summary = [dataset_length(dataset), *filter(None, contents)]
    return blake2b(repr(summary).encode(), digest_size=8).hexdigest()


def dataset_length(dataset: Any) -> int | None:
    """Returns the length of a dataset, or None if it raises."""
    try:
        return len(dataset)
    except Exception:
        return None


def warn_about_datasets(ranks: str) -> None:
    """Warns that the datasets of ``ranks``, such as "0 and 2", have different digests."""
    warn(
        f"ranks {ranks} have different datasets, so some samples are skipped and others repeated, "
        "and one rank may train on the validation samples of another. Before you create, shuffle "
        "or split the dataset, call torch.manual_seed(0), numpy.random.seed(0) and random.seed(0) "
        "on all ranks, or pass a seed to the split. If the labels or samples follow the order of a "
        "set of strings, sort it, or start all ranks with PYTHONHASHSEED=0. Also sort the result "
        "of os.listdir or glob, whose order differs between hosts. If each rank has its own data "
        "on purpose, read it with a plain DataLoader",
        RuntimeWarning,
    )


def _read(function: Callable[[Any], list[Any]], dataset: Any) -> list[Any]:
    """Returns no values if ``function`` raises, as it may for a subclass with other attributes."""
    try:
        return function(dataset)
    except Exception:
        return []


def _parts(dataset: Any) -> Iterator[Any]:
    """Yields a dataset and the datasets that it contains, the outer ones first."""
    pending, visited = deque([dataset]), set()
    while pending:
        part = pending.popleft()
        if id(part) not in visited:
            visited.add(id(part))
            yield part
            pending.extend(_read(_inner_datasets, part))


def _inner_datasets(dataset: Any) -> list[Any]:
    if isinstance(dataset, ConcatDataset):
        return _spaced_items(vars(dataset)["datasets"], _MAX_PARTS)
    inner = []
    for value in getattr(dataset, "__dict__", {}).values():
        if isinstance(value, TensorDataset) or _is_hugging_face(value):
            # A wrapper's attribute with another length may be a cache, such as the current file.
            if isinstance(dataset, Subset) or dataset_length(value) == dataset_length(dataset):
                inner.append(value)
        elif isinstance(value, Dataset):
            inner.append(value)
    return inner


def _is_hugging_face(dataset: Any) -> bool:
    return isinstance(dataset, _hugging_face_class() or ())


def _hugging_face_class() -> Any:
    """Does not import the package, and does not mistake a script's ``datasets.py`` for it."""
    return getattr(sys.modules.get("datasets.arrow_dataset"), "Dataset", None)


def _spaced(length: int, count: int) -> range:
    """Returns at most ``count`` evenly spaced indices."""
    return range(0, length, max(1, math.ceil(length / count)))


def _spaced_items(items: Any, count: int) -> list[Any]:
    """Returns evenly spaced items, or none if the script may have defined how they are read."""
    if type(items).__module__.partition(".")[0] == "pandas":
        items = items.to_numpy()
    if type(items) not in (list, tuple, range, array, numpy.ndarray, numpy.memmap, torch.Tensor):
        return []
    return [items[index] for index in _spaced(len(items), count)]


def _contents(dataset: Any) -> list[Any]:
    """Returns the compared values of one dataset, without those of its inner datasets."""
    if isinstance(dataset, Subset):
        return list(map(operator.index, _spaced_items(vars(dataset)["indices"], _MAX_INDICES)))
    if isinstance(dataset, TensorDataset):
        tensors = _spaced_items(vars(dataset)["tensors"], _MAX_COLUMNS)
        return [_summarize(_tensor_rows(tensor)) for tensor in tensors]
    if _is_hugging_face(dataset):
        return [_summarize(rows) for rows in _arrow_columns(dataset)]
    length = dataset_length(dataset)
    candidates = dataset, *getattr(dataset, "__dict__", {}).values()
    return sorted(filter(None, (_file_names(each, length) for each in candidates)))


def _file_names(items: Any, length: int | None) -> list[str]:
    """Returns some names if ``items`` has a path, or a tuple that starts with one, for each sample.

    The folders are omitted, because they may differ between the hosts.
    """
    if type(items) not in (list, tuple, numpy.ndarray) or dataset_length(items) != length:
        return []
    rows = _spaced_items(items, _MAX_ROWS)
    paths = [row[0] if type(row) in (list, tuple) and row else row for row in rows]
    if not all(isinstance(path, str | PurePath) for path in paths):
        return []
    return [os.path.basename(os.fspath(path)[-_MAX_BYTES:]) for path in paths]


def _tensor_rows(tensor: Any) -> list[list[Any]]:
    """Returns some values of some rows of a dense tensor. Copies nothing else."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout != torch.strided:
        return []
    if tensor.is_meta or tensor.is_nested or tensor.is_quantized or not tensor.numel():
        return []
    per_dimension = round(_MAX_VALUES ** (1 / max(1, tensor.dim() - 1)))
    counts = [_MAX_ROWS] + [per_dimension] * (tensor.dim() - 1)
    steps = [_spaced(size, count).step for size, count in zip(tensor.shape, counts, strict=True)]
    rows = tensor.detach()[tuple(slice(None, None, step) for step in steps)]
    return list(rows.reshape(len(rows), -1).tolist())


def _arrow_columns(dataset: Any) -> Iterator[list[list[Any]]]:
    """Yields some values of some rows, for each column of a Hugging Face dataset.

    The dataset's own fingerprint is unsuitable: it depends on paths and on how the dataset was
    computed, and it is random if a transform cannot be pickled.
    """
    raw = object.__new__(_hugging_face_class())  # a copy without the methods of a subclass
    vars(raw).update(vars(dataset))
    if not len(raw):
        return
    columns = raw.format["columns"]
    raw.set_format("arrow")  # neither decodes images nor runs the script's transform
    table = raw[list(_spaced(len(raw), _MAX_ROWS))]
    for name in sorted({*columns} & {*table.column_names})[:_MAX_COLUMNS]:
        yield [_arrow_values(scalar, _MAX_VALUES) for scalar in table[name]]


def _arrow_values(scalar: Any, count: int) -> list[Any]:
    """Returns at most ``count`` numbers and strings of a cell. Omits images and other records."""
    arrow = sys.modules["pyarrow"]
    if not scalar.is_valid:
        return []
    if isinstance(scalar, arrow.ExtensionScalar):
        return _arrow_values(scalar.value, count)
    if isinstance(scalar, arrow.ListScalar):
        indices = _spaced(len(scalar), count)
        cells = (_arrow_values(scalar[index], count // len(indices)) for index in indices)
        return [value for cell in cells for value in cell]
    if isinstance(scalar, arrow.StringScalar):
        buffer = scalar.as_buffer()
        text = buffer[:_MAX_BYTES].to_pybytes()
        if text.startswith(b"/"):  # the folder of a file may differ between the hosts
            return [buffer[-_MAX_BYTES:].to_pybytes().rpartition(b"/")[2]]
        return [text]
    is_number = arrow.types.is_integer(scalar.type) or arrow.types.is_floating(scalar.type)
    return [scalar.as_py()] if is_number else []


def _summarize(rows: list[list[Any]]) -> object:
    """Returns the integers and strings of a column, or a summary of its floating-point numbers.

    Rounding may differ between hosts, as in a normalization. The summary therefore holds only the
    magnitude, and for each row whether a weighted sum of it exceeds that of the previous row.
    """
    if not any(isinstance(value, float | complex) for row in rows for value in row):
        return rows
    finite = ([value.real for value in row if math.isfinite(value.real)] for row in rows)
    sums = [sum(value / (index + math.pi) for index, value in enumerate(row)) for row in finite]
    largest = max(map(abs, sums), default=0.0)
    magnitude = round(4 * math.log2(largest)) if 0 < largest < math.inf else None
    return magnitude, [second - first > _TOLERANCE * largest for first, second in pairwise(sums)]
