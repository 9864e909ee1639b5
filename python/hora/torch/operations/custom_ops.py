"""Registers ``torch.ops.hora``, the custom operators that ``torch.compile`` puts into graphs.

The kernels are in ``csrc/hora/torch_ops``. This module adds the schemas, the fake implementations
and the gradients, which match those of the eager functions. Shapes and gradients depend only on an
operator's arguments, never on the rank, so a cached graph is valid on every rank that traces it.
"""

from __future__ import annotations

import ctypes
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.fx.node import has_side_effect

from hora import _core
from hora.core.ops import ReduceOp
from hora.probes.plugins import omission_reason
from hora.torch.operations.autograd import raise_no_gradient

_LIBRARY = Path(_core.__file__).with_name("_torch_ops.so")
_LINEAR = (ReduceOp.AVERAGE, ReduceOp.SUM)
_REDUCE_ARGS = "str name, int op, float prescale, float postscale, int process_set"
_SCHEMAS = (
    f"allreduce(Tensor input, {_REDUCE_ARGS}) -> Tensor",
    f"grouped_allreduce(Tensor[] inputs, {_REDUCE_ARGS}) -> Tensor[]",
    "broadcast(Tensor input, int root_rank, str name, int process_set) -> Tensor",
    "broadcast_gradient(Tensor gradient, int root_rank, str name, int process_set) -> Tensor",
    "allgather(Tensor input, SymInt rows, int size, str name, int process_set) -> Tensor",
    f"reducescatter(Tensor input, SymInt rows, int size, {_REDUCE_ARGS}) -> Tensor",
    "alltoall(Tensor input, Tensor splits, SymInt rows, bool fill, str name, int process_set) "
    "-> (Tensor, Tensor)",
)


def _load() -> str | None:
    """Loads the operator library. Returns the reason for a failure, or None on success."""
    if not _LIBRARY.exists():
        return omission_reason(_LIBRARY)
    try:
        torch.ops.load_library(str(_LIBRARY))  # type: ignore[no-untyped-call]
        connect = ctypes.CDLL(str(_LIBRARY)).hora_connect_torch_ops
    except (OSError, AttributeError) as error:
        return f"{_LIBRARY} cannot be loaded into PyTorch {torch.__version__}: {_explain(error)}"
    connect.restype = ctypes.c_bool
    connect.argtypes = [ctypes.c_void_p]
    if not connect(_core.torch_ops_api()):
        return f"{_LIBRARY} is from another build; reinstall hora"
    return None


def _explain(error: Exception) -> str:
    """Returns the loader's error with a remedy."""
    if tuple(int(part) for part in torch.__version__.split(".")[:2]) < (2, 10):
        return f"it needs PyTorch 2.10 or newer ({error})"
    return f"{error}; reinstall hora with this PyTorch installed"


def _grad_name(name: str) -> str:
    return f"{name}.grad" if name else ""


def _require_linear(kind: str, name: str, op: int) -> None:
    if op not in _LINEAR:
        raise_no_gradient(f"{kind} '{name}'" if name else kind, op)


# --- Fake implementations ---


def _fake_like_input(tensor: torch.Tensor, *_: Any) -> torch.Tensor:
    return tensor.new_empty(tensor.shape)


def _fake_like_inputs(tensors: list[torch.Tensor], *_: Any) -> list[torch.Tensor]:
    return [_fake_like_input(tensor) for tensor in tensors]


def _fake_with_rows(tensor: torch.Tensor, rows: int | torch.SymInt, *_: Any) -> torch.Tensor:
    return tensor.new_empty((rows, *tensor.shape[1:]))


def _fake_alltoall(
    tensor: torch.Tensor, splits: torch.Tensor, rows: int | torch.SymInt, *_: Any
) -> tuple[torch.Tensor, torch.Tensor]:
    if isinstance(rows, int) and rows < 0:
        rows = torch.library.get_ctx().new_dynamic_size()
    return _fake_with_rows(tensor, rows), splits.new_empty(splits.shape, dtype=torch.int32)


# --- Gradients ---


def _save_args(ctx: Any, inputs: tuple[Any, ...], output: Any) -> None:
    ctx.args = inputs[1:]


def _reduce_gradient(kind: str, ctx: Any, gradient: Any) -> tuple[Any, ...]:
    name, op, *rest = ctx.args
    _require_linear(kind, name, op)
    reduced = getattr(torch.ops.hora, kind)(gradient, _grad_name(name), op, *rest)
    return (reduced, *[None] * len(ctx.args))


def _broadcast_gradient(ctx: Any, gradient: torch.Tensor) -> tuple[Any, ...]:
    # Every rank runs this one operator. Only the root uses the mean, so on the other ranks the
    # compiler would remove a separate allreduce as dead code.
    root_rank, name, process_set = ctx.args
    mean = torch.ops.hora.broadcast_gradient(gradient, root_rank, _grad_name(name), process_set)
    return mean, None, None, None


def _allgather_context(ctx: Any, inputs: tuple[Any, ...], output: Any) -> None:
    tensor, _, ctx.size, ctx.name, ctx.process_set = inputs
    ctx.rows = tensor.shape[0]


def _allgather_gradient(ctx: Any, gradient: torch.Tensor) -> tuple[Any, ...]:
    # All ranks contributed equally many rows, so a reducescatter yields this rank's rows of the
    # mean.
    reduction = _grad_name(ctx.name), int(ReduceOp.AVERAGE), 1.0, 1.0, ctx.process_set
    block = torch.ops.hora.reducescatter(gradient, ctx.rows, ctx.size, *reduction)
    return block, None, None, None, None


def _reducescatter_context(ctx: Any, inputs: tuple[Any, ...], output: Any) -> None:
    tensor, _, ctx.size, ctx.name, ctx.op, prescale, postscale, ctx.process_set = inputs
    ctx.rows = tensor.shape[0]
    ctx.factor = prescale * postscale


def _reducescatter_gradient(ctx: Any, gradient: torch.Tensor) -> tuple[Any, ...]:
    _require_linear("reducescatter", ctx.name, ctx.op)
    # As in Horovod: Average passes each row's gradient back unscaled, Sum multiplies it by the
    # size.
    factor = ctx.factor * (ctx.size if ctx.op == ReduceOp.SUM else 1)
    scaled = gradient if factor == 1.0 else gradient * factor
    gathered = torch.ops.hora.allgather(
        scaled, ctx.rows, ctx.size, _grad_name(ctx.name), ctx.process_set
    )
    return (gathered, *[None] * 7)


def _alltoall_context(ctx: Any, inputs: tuple[Any, ...], output: Any) -> None:
    tensor, _, _, _, ctx.name, ctx.process_set = inputs
    ctx.rows = tensor.shape[0]
    ctx.mark_non_differentiable(output[1])
    ctx.save_for_backward(output[1])


def _alltoall_gradient(ctx: Any, gradient: torch.Tensor, _: Any) -> tuple[Any, ...]:
    (received,) = ctx.saved_tensors
    back, _ = torch.ops.hora.alltoall(
        gradient, received, ctx.rows, True, _grad_name(ctx.name), ctx.process_set
    )
    return back, None, None, None, None, None


def _define() -> torch.library.Library:
    """Defines the schemas, which stay registered while the returned library is alive."""
    library = torch.library.Library("hora", "DEF")  # type: ignore[no-untyped-call]
    # The ranks negotiate each run of an operation, which a CUDA graph cannot replay. With this tag,
    # Inductor (mode="reduce-overhead") captures the parts before and after the operation.
    tags = (torch.Tag.cudagraph_unsafe,)
    for schema in _SCHEMAS:
        library.define(schema, tags=tags)  # type: ignore[no-untyped-call]
    return library


def _register(name: str, fake: Any, gradient: Any = None, context: Any = _save_args) -> None:
    torch.library.register_fake(f"hora::{name}", fake)
    # The other ranks wait for the operation even if this rank does not use its result.
    has_side_effect(getattr(torch.ops.hora, name).default)
    if gradient is not None:
        torch.library.register_autograd(f"hora::{name}", gradient, setup_context=context)


# None if the operators are available.
unavailable_reason = _load()
if unavailable_reason is None:
    _definitions = _define()
    _register("allreduce", _fake_like_input, partial(_reduce_gradient, "allreduce"))
    _register(
        "grouped_allreduce", _fake_like_inputs, partial(_reduce_gradient, "grouped_allreduce")
    )
    _register("broadcast", _fake_like_input, _broadcast_gradient)
    _register("broadcast_gradient", _fake_like_input)
    _register("allgather", _fake_with_rows, _allgather_gradient, _allgather_context)
    _register("reducescatter", _fake_with_rows, _reducescatter_gradient, _reducescatter_context)
    _register("alltoall", _fake_alltoall, _alltoall_gradient, _alltoall_context)
