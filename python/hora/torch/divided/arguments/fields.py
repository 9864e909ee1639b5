"""Gives a divided call its rows of the fields that ``parallel_loader`` has not exchanged."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any

import numpy
import torch

from hora import runtime
from hora.errors import MismatchError, UsageError
from hora.torch.divided.leaves import has_leaves
from hora.torch.divided.scope import running_call
from hora.torch.operations.gather_scatter import allgather, alltoall
from hora.torch.parts.containers import flatten, replace
from hora.torch.parts.divided_field import DividedField
from hora.torch.parts.part import equal_sizes, part_of
from hora.torch.parts.rows import gather_rows
from hora.torch_patches.dynamo import never_compile


@never_compile
def without_fields(arguments: Any) -> Any:
    """Returns the arguments of an undivided call, with tensors for the fields of a single rank."""
    fields = (each for each in flatten(arguments, has_leaves) if isinstance(each[1], DividedField))
    return replace(arguments, [(path, each.own_rows) for path, each in fields if each.ranks == 1])


def whole_tensor(value: Any) -> torch.Tensor:
    """Returns a value as a tensor with all rows. Collective for a field, inside a call."""
    if not isinstance(value, DividedField):
        return torch.as_tensor(value)
    size = _loaded_sizes(value)[runtime.rank()]
    return allgather(value.own_rows[:size], _start_exchange(value, b"all rows"))


def any_of_rows(
    function: Callable[[torch.Tensor, torch.Tensor], torch.Tensor],
    value: torch.Tensor,
    dim: int,
    per_row: torch.Tensor,
) -> torch.Tensor:
    """Returns ``function(value, per_row)``, whose flags are true if they are for any row.

    Collective for a field, inside a call. The ranks then exchange only the flags.
    """
    if not isinstance(value, DividedField):
        return function(value, per_row)
    if dim != 0:
        return function(whole_tensor(value), per_row)
    flags = function(value.own_rows, part_of(per_row, _loaded_sizes(value), runtime.rank()).keys)
    return allgather(flags[None], _start_exchange(value, b"flags")).any(0)


def field_rows(field: DividedField, sizes: list[int], order: list[int] | None) -> torch.Tensor:
    """Returns this rank's rows in a division. Collective, unless each rank has them.

    Each row is sent only to the ranks that compute with it. If no row is sent, the result shares
    its memory with the field, so a change in place reaches the script, as in one process.
    """
    loaded = _loaded_sizes(field)
    if order is None and sizes == loaded:
        return field.own_rows.detach()
    rank, ranks, counts = runtime.rank(), runtime.size(), numpy.array(sizes)
    rows = numpy.arange(len(field)) if order is None else numpy.array(order)
    # A rank without rows repeats the first one.
    wanted = numpy.insert(rows, counts.cumsum()[counts == 0], rows[0])
    receivers = numpy.arange(ranks).repeat(counts.clip(1))
    senders = numpy.arange(ranks).repeat(loaded)[wanted]
    name = _start_exchange(field, wanted.tobytes() + counts.tobytes())
    is_sent = senders == rank
    sent = _take(field.own_rows, wanted[is_sent] - sum(loaded[:rank]))
    splits = numpy.bincount(receivers[is_sent], minlength=ranks).tolist()
    received, _ = alltoall(sent, splits, name)
    return _take(received, senders[receivers == rank].argsort(kind="stable").argsort())


def _take(rows: torch.Tensor, indices: Any) -> torch.Tensor:
    index = torch.from_numpy(indices)
    if rows.is_cuda:
        index = index.pin_memory().to(rows.device, non_blocking=True)
    return rows.index_select(0, index)


def _loaded_sizes(field: DividedField) -> list[int]:
    if field.ranks != runtime.size():
        raise UsageError(
            f"data_parallel: the field {field.field_name!r} was loaded by {field.ranks} ranks, but "
            f"the job now has {runtime.size()}. Take a new batch from the loader, or remove the "
            "field from divided"
        )
    return equal_sizes(len(field), field.ranks)


def _start_exchange(field: DividedField, plan: bytes) -> str:
    """Returns the name of the exchange, once all ranks have reached it without an error."""
    call = running_call()
    assert call is not None
    batch = call.next_collective(f"the exchange of the field {field.field_name!r}")
    layout = f"{field.dtype} {field.shape} {field.is_cuda}".encode()
    try:
        gather_rows(batch, [], [], zlib.crc32(plan, zlib.crc32(layout)))
    except MismatchError:
        batch.first_difference(None)  # raises the other rank's error, if there is one
        raise MismatchError(
            "data_parallel: the ranks divide the rows differently. Pass the same mask, pieces and "
            "shares on all ranks"
        ) from None
    call.count_collective()
    return f"{batch.operation}.rows"
