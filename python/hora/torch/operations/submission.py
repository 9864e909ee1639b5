"""Submits operations on tensors of any layout to the engine.

``_core.submit`` and ``_core.run`` return None for a tensor that they cannot use in place. The
functions here then raise an error that explains why, or submit a row-major copy.

The engine treats a group of tensors as one request with one name, so it processes all of them or
none. A group of one tensor is the same operation as that tensor alone.

``blocking=True`` promises that the caller waits next. The calling thread then runs the operation,
which saves waking the background thread.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import torch
from torch.utils.dlpack import from_dlpack

from hora import _core
from hora.errors import UsageError
from hora.torch.operations import race_check
from hora.torch.operations.devices import record_current_stream
from hora.torch.operations.handle import Handle
from hora.torch.operations.profiling import profiled, profiling
from hora.torch.operations.tensors import PLAIN_TYPES, dense, may_overlap
from hora.torch.operations.validation import Options, check_operand, op_label

__all__ = [
    "GatherResult",
    "Options",
    "as_group",
    "gathered_tensor",
    "run_gathering",
    "run_group_gathering",
    "run_group_gathering_into",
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
_core.set_torch_callbacks(Handle, torch.empty_like, _bump_versions, profiling, profiled)


class GatherResult(NamedTuple):
    """The result of an allgather or alltoall for one tensor."""

    tensor: torch.Tensor
    rows: list[int]  # the row count from each rank of the set, in rank order


def start(
    name: str | None, tensor: torch.Tensor, options: Options, *, blocking: bool = False
) -> Handle:
    """Starts an operation with a new, row-major, detached tensor as its result."""
    handle: Handle | None = race_check.submit(name, tensor, None, options, False, blocking)
    if handle is not None:
        return handle
    return _start_out_of_place_slow(name, [tensor], options, blocking).then(itemgetter(0))


def start_in_place(
    name: str | None, tensor: torch.Tensor, options: Options, *, blocking: bool = False
) -> Handle:
    """Starts an operation whose result replaces the tensor's values, whatever its strides."""
    handle: Handle | None = race_check.submit(name, tensor, tensor, options, False, blocking)
    if handle is not None:
        return handle
    return _start_in_place_slow(name, [tensor], options, blocking).then(itemgetter(0))


def start_group(
    name: str | None, tensors: list[torch.Tensor], options: Options, *, blocking: bool = False
) -> Handle[list[torch.Tensor]]:
    """Like ``start``, for several tensors."""
    handle = _try_submit(name, tensors, None, options, blocking)
    return _start_out_of_place_slow(name, tensors, options, blocking) if handle is None else handle


def start_group_in_place(
    name: str | None, tensors: list[torch.Tensor], options: Options, *, blocking: bool = False
) -> Handle[list[torch.Tensor]]:
    """Like ``start_in_place``, for several tensors. The result is the same list."""
    handle = _try_submit(name, tensors, tensors, options, blocking)
    return handle if handle is not None else _start_in_place_slow(name, tensors, options, blocking)


def start_gathering(
    name: str | None, tensors: list[torch.Tensor], options: Options, *, blocking: bool = False
) -> Handle[list[GatherResult]]:
    """Starts an allgather or alltoall; a 0-dim tensor counts as one row."""
    handle = _submit_gathering(name, tensors, options, blocking)
    specs = [(tensor.dtype, tuple(tensor.shape[1:]), tensor.device) for tensor in tensors]

    def finish(_: Any) -> list[GatherResult]:
        return [
            GatherResult(gathered_tensor(gathered, *spec), gathered.first_dims)
            for gathered, spec in zip(handle.gathered(), specs, strict=True)
        ]

    return handle.then(finish)


def run_gathering(name: str | None, tensor: torch.Tensor, options: Options) -> GatherResult:
    """Runs an allgather or alltoall of one tensor. Faster than waiting for ``start_gathering``."""
    gathered = race_check.run(name, tensor, None, options)
    if gathered is None:
        return run_group_gathering(name, [tensor], options)[0]
    return _gather_result(gathered, tensor)


def run_group_gathering(
    name: str | None, tensors: list[torch.Tensor], options: Options
) -> list[GatherResult]:
    """Like ``run_gathering``, for several tensors."""
    handle = _submit_gathering(name, tensors, options, blocking=True)
    handle.wait()
    return list(map(_gather_result, handle.gathered(), tensors))


def run_group_gathering_into(
    name: str, tensors: list[torch.Tensor], outputs: list[torch.Tensor | None], options: Options
) -> list[GatherResult]:
    """Like ``run_group_gathering``, but writes each result into its output, if it has one.

    All tensors are row-major and on the CPU. Each one with an output is this rank's rows of that
    output, which keeps the output alive while the engine writes to it.
    """
    handle = _submit_prepared(name, tensors, outputs, options, blocking=True)
    handle.wait()
    return [
        _gather_result(gathered, own)
        if output is None or gathered.nbytes
        else GatherResult(output, gathered.first_dims)
        for gathered, own, output in zip(handle.gathered(), tensors, outputs, strict=True)
    ]


def as_group(tensors: Sequence[torch.Tensor], what: str) -> list[torch.Tensor]:
    """Returns ``tensors`` as a list. Raises ``UsageError`` if it is empty or not a sequence."""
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
    """Wraps the engine's output, without a copy, as a tensor of shape [total rows, *row]."""
    shape = (sum(gathered.first_dims), *row)
    if gathered.nbytes == 0:
        return torch.empty(shape, dtype=dtype, device=device)
    memory: torch.Tensor | None = gathered.memory
    if memory is None:
        memory = from_dlpack(gathered)
    else:
        record_current_stream(memory)  # the memory was allocated on the engine's stream
    # set_() instead of view(): autograd forbids in-place changes to a view that a Function returns.
    result = torch.empty(0, dtype=dtype, device=device).set_(memory.untyped_storage())
    return result.resize_(shape)  # the storage has this size, so nothing is copied


def _submit_gathering(
    name: str | None, tensors: list[torch.Tensor], options: Options, blocking: bool
) -> Handle[Any]:
    handle = _try_submit(name, tensors, None, options, blocking)
    if handle is None:
        sources = _prepare(name, tensors, options, _dense_rows)
        handle = _submit_prepared(name, sources, None, options, blocking)
    return handle


def _gather_result(gathered: _core.Gathered, own: torch.Tensor) -> GatherResult:
    if (capsule := gathered.export_like(own)) is not None:
        result = from_dlpack(capsule)
    else:
        result = gathered_tensor(gathered, own.dtype, own.shape[1:], own.device)
    return GatherResult(result, gathered.first_dims)


def _start_out_of_place_slow(
    name: str | None, tensors: list[torch.Tensor], options: Options, blocking: bool
) -> Handle[list[torch.Tensor]]:
    """Slow path of ``start_group``, for tensors that need preparation."""
    sources = _prepare(name, tensors, options, dense)
    return _submit_prepared(name, sources, None, options, blocking).then(
        lambda results: [_as_subclass_of(*pair) for pair in zip(results, tensors, strict=True)]
    )


def _start_in_place_slow(
    name: str | None, tensors: list[torch.Tensor], options: Options, blocking: bool
) -> Handle[list[torch.Tensor]]:
    """Slow path of ``start_group_in_place``: reduces copies and writes the results back."""
    buffers = _prepare(
        name, tensors, options, lambda tensor: _writable_buffer(name, tensor, options)
    )

    def write_back(_: Any) -> list[torch.Tensor]:
        with torch.no_grad():
            for tensor, buffer in zip(tensors, buffers, strict=True):
                if tensor is not buffer:
                    tensor.copy_(buffer)
        return tensors

    return _submit_prepared(name, buffers, buffers, options, blocking).then(write_back)


def _try_submit(
    name: str | None,
    sources: list[torch.Tensor],
    targets: Sequence[torch.Tensor | None] | None,
    options: Options,
    blocking: bool,
) -> Handle[Any] | None:
    """Submits a group. Returns None without submitting if a tensor needs preparation."""
    handle: Handle[Any] | None = race_check.submit(name, sources, targets, options, True, blocking)
    return handle


def _submit_prepared(
    name: str | None,
    sources: list[torch.Tensor],
    targets: Sequence[torch.Tensor | None] | None,
    options: Options,
    blocking: bool,
) -> Handle[Any]:
    handle = _try_submit(name, sources, targets, options, blocking)
    if handle is None:
        raise UsageError(f"{op_label(options.kind, name)}: a tensor has no memory that can be read")
    return handle


def _prepare(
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


def _writable_buffer(name: str | None, tensor: torch.Tensor, options: Options) -> torch.Tensor:
    """Returns the tensor if the engine can use it in place, else a row-major copy."""
    if _core.can_read(tensor):
        return tensor
    if may_overlap(tensor):
        op_name = op_label(options.kind, None)
        raise UsageError(
            f"{op_label(options.kind, name)}: elements of this tensor share memory (shape "
            f"{tuple(tensor.shape)}, strides {tensor.stride()}), so it cannot be written in place; "
            f"use {op_name} instead of {op_name}_, or pass tensor.clone()"
        )
    with torch._C.DisableTorchFunctionSubclass():
        source = tensor.detach()
        return torch.empty_like(source, memory_format=torch.contiguous_format).copy_(source)


def _as_subclass_of(result: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    return result if type(tensor) in PLAIN_TYPES else result.as_subclass(type(tensor))
