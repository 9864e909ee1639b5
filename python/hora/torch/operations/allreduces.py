"""Collective operations on tensors, with Horovod's names and arguments; here, the reductions.

Every rank of the process set calls the same operation with the same ``name``; ranks may submit
names in any order. Operations without a name meet in the order in which each rank submits them, per
kind and process set. Tensors are of the CPU or of this rank's GPU (``set_device``), of any strides;
all of one operation are on the same device. What streams see of it, ``Handle`` says.

Suffixes: ``_`` writes the result into the tensor it was given (under no_grad, also for leaves that
require grad), ``_async`` returns a ``Handle`` at once; leave the tensor alone until it is done. The
blocking operations without ``_`` are differentiable (see ``hora.torch.operations.autograd``);
results of the others are detached.

All raise ``MismatchError`` on every rank when ranks disagree (shape, dtype, kind, op, root),
``StallError`` when a rank never comes, ``PeerFailedError`` when one dies, and ``UsageError``, which
is a ``ValueError`` too, for a call that cannot work.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch.compiler import is_dynamo_compiling

from hora.codecs import Codec
from hora.ops import Adasum, Average, Max, Min, Product, Sum
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.compression import Compression, Compressor
from hora.torch.operations import race_check as checks
from hora.torch.operations.autograd import (
    Gradient,
    differentiable,
    linear_grad_or_error,
    needs_grad,
)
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
    "resolve_op",
]

# These calls are the latency that users see: what they need is at hand, and a tensor that needs no
# preparation goes straight to the engine.
_run = checks.run
_submit = checks.submit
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
    """Replaces the tensor's values by their reduction over the ranks of the set; returns it.

    ``op`` is Average (default), Sum, Min, Max, Product, or Adasum for floating-point tensors.
    Values are multiplied by ``prescale_factor`` before and by ``postscale_factor`` after it; the
    means and scaled values of integers are truncated towards zero. ``average=False`` is Horovod's
    old word for Sum. A sparse (COO) tensor is reduced as by ``sparse_allreduce_async``.

    Operations agreed at the same time run in descending order of ``priority``; one of a positive
    priority also overtakes large ones that are under way. Ranks must give the same. (Within
    ``torch.compile`` it is not looked at.)
    """
    if is_dynamo_compiling():
        with torch.no_grad():
            return tensor.copy_(
                allreduce(
                    tensor,
                    average,
                    name,
                    op=op,
                    prescale_factor=prescale_factor,
                    postscale_factor=postscale_factor,
                    process_set=process_set,
                    priority=priority,
                )
            )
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
    """Returns the reduction over the ranks of the set as a new tensor of this shape and dtype.

    The arguments are those of ``allreduce_``; ``compression`` says in which form values travel.
    Differentiable for Sum and Average: the gradient is reduced in the same way.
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
    return _allreduce_of_any_kind(tensor, name, compression, options, process_set)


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
    """Starts ``allreduce_``."""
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
    """Starts ``allreduce``; the handle's result is the new tensor, detached."""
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


def _allreduce_of_any_kind(
    tensor: torch.Tensor,
    name: str | None,
    compression: type[Compressor] | Codec,
    options: Options,
    process_set: ProcessSet,
) -> torch.Tensor:
    """Compressed, sparse, differentiable, of a process set, or of an unusual layout."""
    if is_sparse(tensor):
        return start_sparse(name, tensor, options, process_set).wait()
    if isinstance(compression, Codec):
        options, compression = with_codec(options, compression, name), _no_compression
    if compression is not _no_compression:
        small, context = compression.compress(tensor)
        reduced = _allreduce_of_any_kind(small, name, _no_compression, options, process_set)
        return compression.decompress(reduced, context)
    if not needs_grad(tensor):
        return start(name, tensor, options, blocking=True).wait()

    def forward() -> tuple[list[torch.Tensor], Gradient]:
        handle = start(name, tensor, options, blocking=True)
        grad_name = f"{handle.name}.grad"

        def gradient(gradients: list[torch.Tensor]) -> Sequence[torch.Tensor]:
            none = _no_compression
            return [
                _allreduce_of_any_kind(g, grad_name, none, options, process_set) for g in gradients
            ]

        return [handle.wait()], linear_grad_or_error(options, gradient)

    return differentiable(forward, [tensor])[0]
