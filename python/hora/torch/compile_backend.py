"""The backend "hora" of ``torch.compile``, with which a compiled model keeps its overlap.

Inductor compiles the backward pass of a graph into one autograd node, so that no gradient is ready
before its end. This backend first splits the graph into parts, with the splitter that PyTorch uses
for ``DistributedDataParallel``. PyTorch finds ``compile_graph`` through an entry point.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch.nn.parallel.distributed import DistributedDataParallel

from hora._internal.torch_releases import tested_releases
from hora.errors import UsageError
from hora.torch.compiled_parts import SavedTensorGuard, compile_part
from hora.torch.optimizer.reducer.buckets import DEFAULT_BUCKET_CAP_MB
from hora.torch_patches.private_names import missing_names

_MIN_PART_BYTES = 1 << 20
_MAX_PART_BYTES = DEFAULT_BUCKET_CAP_MB << 20
# The gradients of the first part are sent after the backward pass, so that part should be small.
_CPU_PARTS = 16

# The splitter's error, by the CompileContext of the frame that Dynamo is tracing again.
_split_errors: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
_has_warned = False


def compile_graph(
    graph: torch.fx.GraphModule,
    example_inputs: Sequence[Any],
    *,
    mode: str | None = None,
    options: dict[str, Any] | None = None,
    **others: Any,
) -> Callable[..., Any]:
    """Splits the graph, and compiles each part with Inductor and the arguments of the caller.

    Compiles the graph whole if it cannot be split, and warns about the first such graph.
    """
    if missing := missing_names("compile"):
        raise UsageError(
            f'PyTorch {torch.__version__} lacks {missing[0]}, which backend="hora" needs. Remove '
            f"that argument, upgrade hora, or install a PyTorch from {tested_releases()}"
        )
    wrap_inductor: Any = torch._TorchCompileInductorWrapper
    inductor = partial(compile_part, wrap_inductor(mode, options, None, **others))
    parameters = [
        each
        for each in (*example_inputs, *graph.parameters())
        if isinstance(each, torch.nn.Parameter) and each.requires_grad
    ]
    # Inside DistributedDataParallel, PyTorch has already split the graph.
    active_ddp_module: Any = DistributedDataParallel._get_active_ddp_module
    is_in_ddp = active_ddp_module() is not None
    inputs = list(example_inputs)
    context = torch._guards.CompileContext.try_get()
    if not parameters or not torch.is_grad_enabled() or is_in_ddp or context is None:
        return inductor(graph, inputs)
    if reason := _split_errors.pop(context, "") or _float_conflict(graph, context):
        compiled = inductor(graph, inputs)
        _warn_once(reason)
    else:
        try:
            compiled = _split(graph, inputs, inductor, _part_bytes(parameters))
        except torch._dynamo.exc.RestartAnalysis:
            raise
        except Exception as error:
            _split_errors[context] = f"{type(error).__name__}: {error}".splitlines()[0]
            # The attempt has changed the tracing context and its fake tensors, so Dynamo must trace
            # the frame again. It accepts only this kind of restart from a backend.
            raise torch._dynamo.exc.TensorifyScalarRestartAnalysis from error
    # The floats that the parts have made constant would otherwise be constant in all later graphs.
    torch._dynamo.symbolic_convert.TensorifyState.clear()
    return compiled


def _split(
    graph: torch.fx.GraphModule, inputs: list[Any], inductor: Callable[..., Any], part_bytes: int
) -> Callable[..., Any]:
    from torch._dynamo.backends.distributed import DDPOptimizer

    guard = SavedTensorGuard()

    def compile_guarded(part: torch.fx.GraphModule, part_inputs: list[Any]) -> Any:
        compiled = inductor(part, part_inputs)
        return compiled if part is graph else guard.wrap(compiled)

    splitter: Any = DDPOptimizer
    compiled: Callable[..., Any] = splitter(
        bucket_bytes_cap=part_bytes,
        backend_compile_fn=compile_guarded,
        first_bucket_cap=_MIN_PART_BYTES,
    ).compile_fn(graph, inputs)
    guard.close()
    return compiled


def _float_conflict(graph: torch.fx.GraphModule, context: Any) -> str:
    """Returns why a variable Python float keeps the graph whole, or "".

    Only a whole graph can take a float as an input. Parts are compiled again for each of its
    values, which may use up half of the compilations that Dynamo allows for a frame.
    """
    compilations = getattr(context.compile_id, "frame_compile_id", None) or 0
    values = (node.meta.get("example_value") for node in graph.graph.nodes if node.target == "item")
    if compilations >= torch._dynamo.config.cache_size_limit // 2 and any(
        isinstance(value, torch.SymFloat) for value in values
    ):
        return "it uses a Python float that varies; a tensor would not have this effect"
    return ""


def _warn_once(reason: str) -> None:
    global _has_warned  # noqa: PLW0603
    if not _has_warned:
        _has_warned = True
        # With warnings.warn, the filter "error" would fail the compilation.
        message = (
            f'backend="hora" cannot split a graph ({reason}). The graph is compiled whole, so its '
            "backward pass has no overlap with communication. To keep the overlap, compile each "
            "block of the model separately"
        )
        print(f"hora: {message}\n", end="", file=sys.stderr, flush=True)


def _part_bytes(parameters: Sequence[torch.Tensor]) -> int:
    """Returns the size of the parameters at which a part ends."""
    if parameters[0].is_cuda:  # smaller parts would still wait for their bucket
        return _MAX_PART_BYTES
    total = sum(int(parameter.numel()) * parameter.element_size() for parameter in parameters)
    return max(_MIN_PART_BYTES, min(total // _CPU_PARTS, _MAX_PART_BYTES))
