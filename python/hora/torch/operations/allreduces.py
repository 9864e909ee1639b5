"""Allreduce, and the conventions of all tensor collectives. Signatures follow Horovod.

Every rank of the process set must call the same operation with the same ``name``. Named operations
may be submitted in any order. Unnamed operations match in submission order, per kind of operation
and process set. Tensors may have any strides and must be on the CPU or on this rank's GPU (see
``set_device``), all on the same device within one operation. ``Handle`` describes stream semantics.

The suffix ``_`` marks an in-place operation. It runs under ``no_grad``, so it accepts leaves that
require grad. The suffix ``_async`` marks an operation that returns a ``Handle`` immediately; do not
access the tensor until it completes. Operations with neither suffix are differentiable (see
``hora.torch.operations.autograd``); the others return detached results.

Every operation can raise:

- ``MismatchError``, on every rank, if ranks disagree on shape, dtype, kind, ``op`` or root.
- ``StallError`` if a rank never submits the operation.
- ``PeerFailedError`` if a rank dies.
- ``UsageError``, a subclass of ``ValueError``, if an argument is invalid.
"""

from __future__ import annotations

import torch
from torch.compiler import is_dynamo_compiling

from hora.codecs import Codec
from hora.core.ops import Adasum, Average, Max, Min, Product, Sum
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.compression import Compression, Compressor
from hora.torch.operations import race_check
from hora.torch.operations.autograd import needs_grad, run_differentiable
from hora.torch.operations.eager_fallback import eager_fallback
from hora.torch.operations.handle import Handle
from hora.torch.operations.sparse import is_sparse, start_sparse, start_sparse_in_place
from hora.torch.operations.submission import start, start_in_place
from hora.torch.operations.validation import ALLREDUCE, Options, resolve_op, with_codec

__all__ = [
    "Adasum",
    "Average",
    "Max",
    "Min",
    "Product",
    "Sum",
    "allreduce",
    "allreduce_",
    "allreduce_async",
    "allreduce_async_",
]

# Fast path: these aliases save attribute lookups, and a tensor that needs no preparation goes
# straight to the engine.
_run = race_check.run
_submit = race_check.submit
_no_compression = Compression.none


def allreduce_(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> torch.Tensor:
    """Reduces ``tensor`` over the ranks of the process set in place, and returns it.

    Args:
        tensor: The input and output. A sparse COO tensor is reduced as by
            ``sparse_allreduce_async``.
        average: Deprecated. True means ``op=Average`` and False means ``op=Sum``.
        name: Identifies this call across ranks. By default, calls are matched by their order.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max``, ``Product``, or, for
            floating-point tensors, ``Adasum``. Integer averages are truncated toward zero.
        prescale_factor: Multiplies the inputs. Scaled integers are truncated toward zero.
        postscale_factor: Multiplies the result, with the same truncation.
        process_set: The ranks that take part.
        priority: Operations with a positive priority, and small ones with priority 0, preempt the
            others, and are fused regardless of their priorities. The others finish in descending
            priority if they become ready together, so order large operations with 0, -1, -2 and so
            on. Must be equal on all ranks. Ignored under ``torch.compile``.
    """
    if is_dynamo_compiling():
        with torch.no_grad():
            result = allreduce(
                tensor,
                average=average,
                name=name,
                op=op,
                prescale_factor=prescale_factor,
                postscale_factor=postscale_factor,
                process_set=process_set,
                priority=priority,
            )
            return tensor.copy_(result)
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    if _run(name, tensor, tensor, options) is not None:
        return tensor
    if is_sparse(tensor):
        return start_sparse_in_place(name, tensor, options, process_set).wait()
    return start_in_place(name, tensor, options, blocking=True).wait()


@eager_fallback
def allreduce(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: type[Compressor] | Codec = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> torch.Tensor:
    """Reduces ``tensor`` over the ranks of the process set and returns the result as a new tensor.

    The result has the shape and dtype of ``tensor``. ``compression`` is a ``Compression`` member or
    a ``Codec`` to apply for the transfer; see ``allreduce_`` for the other arguments. The operation
    is differentiable for ``Sum`` and ``Average``: the backward pass applies the same reduction.
    """
    if is_dynamo_compiling():
        from hora.torch.operations import compiled

        return compiled.allreduce(
            tensor, average, name, compression, op, prescale_factor, postscale_factor, process_set
        )
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    if compression is _no_compression and not needs_grad(tensor):
        result: torch.Tensor | None = _run(name, tensor, None, options)
        if result is not None:
            return result
    return _allreduce_slow_path(tensor, name, compression, options, process_set)


def allreduce_async_(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle:
    """Starts ``allreduce_`` and returns a handle whose result is ``tensor``."""
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    handle: Handle | None = _submit(name, tensor, tensor, options)
    if handle is not None:
        return handle
    if is_sparse(tensor):
        return start_sparse_in_place(name, tensor, options, process_set)
    return start_in_place(name, tensor, options)


def allreduce_async(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle:
    """Starts ``allreduce`` and returns a handle whose result is a new, detached tensor."""
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    handle: Handle | None = _submit(name, tensor, None, options)
    if handle is not None:
        return handle
    if is_sparse(tensor):
        return start_sparse(name, tensor, options, process_set)
    return start(name, tensor, options)


def _allreduce_slow_path(
    tensor: torch.Tensor,
    name: str | None,
    compression: type[Compressor] | Codec,
    options: Options,
    process_set: ProcessSet,
) -> torch.Tensor:
    """Handles compression, sparse tensors, autograd and layouts that need a copy."""
    if is_sparse(tensor):
        return start_sparse(name, tensor, options, process_set).wait()
    if isinstance(compression, Codec):
        options, compression = with_codec(options, compression, name or None), _no_compression
    if compression is not _no_compression:
        payload, context = compression.compress(tensor)
        reduced = _allreduce_slow_path(payload, name, _no_compression, options, process_set)
        result: torch.Tensor = compression.decompress(reduced, context)
        return result
    if not needs_grad(tensor):
        return start(name, tensor, options, blocking=True).wait()

    def gradient(grad_name: str, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        return [_allreduce_slow_path(gradients[0], grad_name, compression, options, process_set)]

    return run_differentiable(name, [tensor], options, gradient)[0]
