"""Combines the ranks' results for their parts into the result for the whole batch."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy
import torch

from hora._internal.script_warnings import warn
from hora.errors import ErrorReason, MismatchError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.objects import allgather_object
from hora.torch.operations.allreduces import Sum, allreduce_
from hora.torch.operations.gather_scatter import allgather

_ARRAYS = torch.Tensor, numpy.ndarray
# An integer is sent as two digits of this base, whose sums are exact in float64.
_BASE = 2**32


class BatchResults(NamedTuple):
    """The collectives on the results for one batch."""

    name: str
    process_set: ProcessSet
    size: int  # of this rank's part; 0 if the rank only repeats a sample
    total: int  # the number of samples of all ranks

    def gather(self, rows: Any, field: str) -> Any:
        """Returns the rows of all ranks. ``field`` names them in a message."""
        name, process_set = f"{self.name}.gather", self.process_set
        end = None if self.size else 0
        if isinstance(rows, torch.Tensor):
            tensor = rows.detach() if rows.ndim else rows.detach()[None]
            try:
                return allgather(tensor[:end], name, process_set)
            except MismatchError as error:
                message = f"{error} If each rank pads its own part, gather {field}.tolist() instead"
                raise MismatchError(message, reason=error.reason, ranks=error.ranks) from None
        if isinstance(rows, (numpy.ndarray, numpy.generic)):
            arrays = allgather_object(numpy.atleast_1d(rows)[:end], name, process_set)
            return numpy.concatenate(arrays)
        if isinstance(rows, Mapping):
            return self._gather_fields(rows, field)
        if not isinstance(rows, (list, tuple)):
            raise UsageError(
                f"gather: {field} is a {type(rows).__name__}. Pass a tensor, an array or a list "
                "with the results for this rank's samples, or a dict of those. For a single "
                "number, use loader.sum or loader.mean"
            )
        gathered = [row for part in allgather_object(rows[:end], name, process_set) for row in part]
        if isinstance(rows, tuple) and _are_fields(rows, max(self.size, 1)):
            warn(
                f"gather: {field} is a tuple of {len(rows)} fields, but a tuple counts as one item "
                "per row, so the result has each rank's fields one after another. Pass the fields "
                "as separate arguments, as in loader.gather(scores, labels)",
                RuntimeWarning,
            )
        return gathered

    def _gather_fields(self, fields: Mapping[Any, Any], field: str) -> dict[Any, Any]:
        keys = sorted(fields, key=repr)  # the order of a dict may differ between the ranks
        names = allgather_object(list(map(repr, keys)), f"{self.name}.gather", self.process_set)
        ranks = self.process_set.ranks
        for rank, other in zip(ranks, names, strict=True):
            if other != names[0]:
                raise MismatchError(
                    f"gather: {field} has the keys {', '.join(names[0])} on rank {ranks[0]}, but "
                    f"{', '.join(other)} on rank {rank}. Pass the same fields on all ranks",
                    reason=ErrorReason.TENSOR_COUNT_MISMATCH,
                    ranks=(ranks[0], rank),
                )
        gathered = {key: self.gather(fields[key], f"{field}[{key!r}]") for key in keys}
        return {key: gathered[key] for key in fields}

    def reduce(self, value: Any, call: str) -> Any:
        """Returns the sum or the mean over the whole batch. ``call`` is "sum" or "mean"."""
        if isinstance(value, torch.Tensor):
            return self._reduce_tensor(value.detach(), call, torch.get_default_dtype())
        if isinstance(value, (numpy.ndarray, numpy.generic)) and value.dtype.kind in "biufc":
            array = numpy.array(value, numpy.int64 if value.dtype.kind in "biu" else None)
            result = self._reduce_tensor(torch.from_numpy(array), call, torch.float64).numpy()
            return result if isinstance(value, numpy.ndarray) else result[()]
        if isinstance(value, (int, float)):
            return self._reduce_number(value, call)
        raise UsageError(
            f"{call}: value is a {type(value).__name__}. Pass an int, a float, or a tensor or an "
            f"array of numbers, with the {call} over this rank's samples"
        )

    def _reduce_tensor(self, tensor: torch.Tensor, call: str, mean_dtype: torch.dtype) -> Any:
        """``mean_dtype`` is the dtype of a mean of integers."""
        if tensor.is_floating_point() or tensor.is_complex():
            dtype, sent = tensor.dtype, torch.promote_types(tensor.dtype, torch.float32)
        else:
            dtype, sent = mean_dtype if call == "mean" else torch.int64, torch.int64
        terms = tensor.to(sent, copy=True, memory_format=torch.contiguous_format)
        self._allreduce(terms, call)
        if call == "mean":
            terms = terms.to(torch.promote_types(dtype, torch.float32)) / self.total
        return terms.to(dtype)

    def _reduce_number(self, number: float, call: str) -> float:
        """One rank may have an int where another has a float, as ``sum`` of an empty list gives."""
        if isinstance(number, int) and abs(number) >= _BASE**2:
            raise UsageError(f"{call}: the integer {number} exceeds 64 bits. Pass it as a float")
        own = (*divmod(number, _BASE), 0, 0) if isinstance(number, int) else (0, 0, number, 1)
        terms = torch.tensor(own, dtype=torch.float64, device="cpu")
        high, low, rest, floats = self._allreduce(terms, call).tolist()
        total = int(high) * _BASE + int(low)
        if call == "mean":
            return float((total + rest) / self.total) if self.total else math.nan
        return float(total + rest) if floats else total

    def _allreduce(self, terms: torch.Tensor, call: str) -> torch.Tensor:
        """Sums in place. For a mean, it first multiplies by the size of the part."""
        if not self.size:
            terms.zero_()  # a factor of 0 would keep a NaN
        elif call == "mean":
            terms *= self.size
        return allreduce_(terms, name=f"{self.name}.{call}", op=Sum, process_set=self.process_set)


def _are_fields(rows: tuple[Any, ...], size: int) -> bool:
    """Returns whether each item has one row per sample, and the items are evidently not samples."""
    arrays = [item for item in rows if isinstance(item, _ARRAYS) and item.ndim]
    lists = [item for item in rows if isinstance(item, (list, tuple))]
    if len(rows) < 2 or not arrays or [len(item) for item in arrays + lists] != [size] * len(rows):
        return False
    return len(rows) != size or bool(lists) or len({(x.dtype, x.ndim) for x in arrays}) > 1
