"""From tensors of any layout to an operation of the engine, and back.

``_core.submit`` and ``_core.run`` take tensors as they lie in memory, or return None. Then the
functions here say what is wrong with one, or let a row-major copy of it travel.

What works on one tensor works on a list: the engine takes a grouped operation as one request under
one name, so its tensors are reduced together or not at all. A list of one is the same operation as
its tensor alone.

``blocking`` says that the caller waits next: this thread then does the work, and no other one is
woken for it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch.utils.dlpack import from_dlpack

from hora import _core
from hora.errors import UsageError
from hora.torch.operations import race_check as checks
from hora.torch.operations.devices import record_current_stream
from hora.torch.operations.handle import Handle
from hora.torch.operations.profiling import profiled, profiling
from hora.torch.operations.tensors import PLAIN_TYPES, dense, may_overlap
from hora.torch.operations.validation import Options, check_operand, title

__all__ = [
    "GatherResult",
    "Options",
    "as_group",
    "gathered_tensor",
    "start",
    "start_gathering",
    "start_group",
    "start_group_in_place",
    "start_in_place",
]

try:  # 0.2 µs; the public function takes 0.3 µs
    _bump_versions: Callable[[tuple[torch.Tensor, ...]], None] = torch._C._increment_version
except AttributeError:
    _bump_versions = torch.autograd.graph.increment_version

_core.set_tensor_types(*PLAIN_TYPES)
_core.set_torch_calls(Handle, torch.empty_like, _bump_versions, profiling, profiled)


class GatherResult(NamedTuple):
    """One tensor made of rows from all ranks of the set."""

    tensor: torch.Tensor
    rows: list[int]  # how many came from each rank, in the order of the set


def start(
    name: str | None, tensor: torch.Tensor, options: Options, *, blocking: bool = False
) -> Handle:
    """Starts an operation with a new, row-major, detached tensor as its result."""
    handle: Handle | None = checks.submit(name, tensor, None, options, False, blocking)
    if handle is not None:
        return handle
    return _start_copies(name, [tensor], options, blocking).then(_only)


def start_in_place(
    name: str | None, tensor: torch.Tensor, options: Options, *, blocking: bool = False
) -> Handle:
    """Starts an operation whose result replaces the tensor's values, whatever its strides."""
    handle: Handle | None = checks.submit(name, tensor, tensor, options, False, blocking)
    if handle is not None:
        return handle
    return _start_on_copies(name, [tensor], options, blocking).then(_only)


def start_group(
    name: str | None, tensors: list[torch.Tensor], options: Options, *, blocking: bool = False
) -> Handle[list[torch.Tensor]]:
    """``start`` for several tensors."""
    handle = _submit(name, tensors, None, options, blocking)
    return handle if handle is not None else _start_copies(name, tensors, options, blocking)


def start_group_in_place(
    name: str | None, tensors: list[torch.Tensor], options: Options, *, blocking: bool = False
) -> Handle[list[torch.Tensor]]:
    """``start_in_place`` for several tensors; the result is the same list."""
    handle = _submit(name, tensors, tensors, options, blocking)
    return handle if handle is not None else _start_on_copies(name, tensors, options, blocking)


def start_gathering(
    name: str | None, tensors: list[torch.Tensor], options: Options, *, blocking: bool = False
) -> Handle[list[GatherResult]]:
    """Starts an allgather or alltoall; a 0-dim tensor counts as one row."""
    handle = _submit(name, tensors, None, options, blocking)
    if handle is None:
        sources = _prepared(name, tensors, options, _dense_rows)
        handle = _submitted(name, sources, None, options, blocking)
    gathered_by = handle
    forms = [(tensor.dtype, tuple(tensor.shape[1:]), tensor.device) for tensor in tensors]

    def finish(_: Any) -> list[GatherResult]:
        return [
            GatherResult(gathered_tensor(gathered, *form), gathered.first_dims)
            for gathered, form in zip(gathered_by.gathered(), forms, strict=True)
        ]

    return handle.then(finish)


def as_group(tensors: Sequence[torch.Tensor], what: str) -> list[torch.Tensor]:
    """A list of what a caller passed as one; ``UsageError`` if it is empty or no list."""
    if isinstance(tensors, torch.Tensor):
        raise UsageError(f"{what} takes a list of tensors; for one tensor, use {what[8:]}")
    try:
        group = list(tensors)
    except TypeError:
        raise UsageError(f"{what} takes a list of tensors, not {type(tensors).__name__}") from None
    if not group:
        raise UsageError(f"{what}: the list of tensors is empty")
    return group


def gathered_tensor(
    gathered: _core.Gathered, dtype: torch.dtype, row: tuple[int, ...], device: torch.device
) -> torch.Tensor:
    """The engine's bytes, without a copy, as a tensor of shape [rows of all ranks, *row]."""
    shape = (sum(gathered.first_dims), *row)
    result = torch.empty(shape if gathered.nbytes == 0 else 0, dtype=dtype, device=device)
    if gathered.nbytes == 0:
        return result
    memory: torch.Tensor | None = gathered.memory
    if memory is None:
        memory = from_dlpack(gathered)
    else:
        record_current_stream(memory)  # it was allocated for the engine's
    # set_() and not view(): autograd forbids in-place changes to views that an operation returns.
    result.set_(memory.untyped_storage())
    return result.resize_(shape)  # of the same number of elements: nothing moves


def _start_copies(
    name: str | None, tensors: list[torch.Tensor], options: Options, blocking: bool
) -> Handle[list[torch.Tensor]]:
    """``start_group`` where a tensor has to be prepared."""
    sources = _prepared(name, tensors, options, dense)
    return _submitted(name, sources, None, options, blocking).then(
        lambda results: [_as_its_class(*pair) for pair in zip(results, tensors, strict=True)]
    )


def _start_on_copies(
    name: str | None, tensors: list[torch.Tensor], options: Options, blocking: bool
) -> Handle[list[torch.Tensor]]:
    """``start_group_in_place`` where a tensor has to be prepared."""
    buffers = _prepared(name, tensors, options, lambda tensor: _in_row_major(name, tensor, options))

    def write_back(_: Any) -> list[torch.Tensor]:
        with torch.no_grad():
            for tensor, buffer in zip(tensors, buffers, strict=True):
                if tensor is not buffer:
                    tensor.copy_(buffer)
        return tensors

    return _submitted(name, buffers, buffers, options, blocking).then(write_back)


def _submit(
    name: str | None,
    sources: list[torch.Tensor],
    targets: list[torch.Tensor] | None,
    options: Options,
    blocking: bool,
) -> Handle[Any] | None:
    """None, with nothing done: there is a tensor that has to be prepared."""
    handle: Handle[Any] | None = checks.submit(name, sources, targets, options, True, blocking)
    return handle


def _submitted(
    name: str | None,
    sources: list[torch.Tensor],
    targets: list[torch.Tensor] | None,
    options: Options,
    blocking: bool,
) -> Handle[Any]:
    """Submits what has been prepared."""
    handle = _submit(name, sources, targets, options, blocking)
    if handle is None:
        raise UsageError(f"{title(options.kind, name)}: a tensor has no memory that can be read")
    return handle


def _prepared(
    name: str | None,
    group: list[torch.Tensor],
    options: Options,
    make: Callable[[torch.Tensor], torch.Tensor],
) -> list[torch.Tensor]:
    for index, tensor in enumerate(group):
        check_operand(name, tensor, options, index if len(group) > 1 else None)
    return [make(tensor) for tensor in group]


def _dense_rows(tensor: torch.Tensor) -> torch.Tensor:
    return dense(tensor if tensor.dim() else tensor.reshape(1))


def _in_row_major(name: str | None, tensor: torch.Tensor, options: Options) -> torch.Tensor:
    """The tensor, or a copy to work on where its memory cannot be used as it is."""
    if _core.can_read(tensor):
        return tensor
    if may_overlap(tensor):
        word = title(options.kind, None)
        raise UsageError(
            f"{title(options.kind, name)}: elements of this tensor share memory (shape "
            f"{tuple(tensor.shape)}, strides {tensor.stride()}), so it cannot be written in place; "
            f"use {word} instead of {word}_, or pass tensor.clone()"
        )
    with torch._C.DisableTorchFunctionSubclass():
        source = tensor.detach()
        return torch.empty_like(source, memory_format=torch.contiguous_format).copy_(source)


def _as_its_class(result: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    return result if type(tensor) in PLAIN_TYPES else result.as_subclass(type(tensor))


def _only(tensors: list[torch.Tensor]) -> torch.Tensor:
    return tensors[0]
