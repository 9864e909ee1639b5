"""The backend "hora" of ``torch.compile``, with which a compiled model keeps its overlap.

Inductor compiles the backward pass of a graph into one autograd node, so that no gradient is ready
before its end. This backend first splits the graph into parts, with the splitter that PyTorch uses
for ``DistributedDataParallel``. PyTorch finds ``compile_graph`` through an entry point.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.nn.parallel.distributed import DistributedDataParallel

from hora._internal.torch_releases import tested_releases
from hora.errors import UsageError
from hora.torch.optimizer.reducer.buckets import DEFAULT_BUCKET_CAP_MB
from hora.torch_patches.private_names import missing_names

_MIN_PART_BYTES = 1 << 20
_MAX_PART_BYTES = DEFAULT_BUCKET_CAP_MB << 20
# The gradients of the first part are sent after the backward pass, so that part should be small.
_CPU_PARTS = 16


def compile_graph(
    graph: torch.fx.GraphModule,
    example_inputs: Sequence[Any],
    *,
    mode: str | None = None,
    options: dict[str, Any] | None = None,
    **others: Any,
) -> Callable[..., Any]:
    """Splits the graph, and compiles each part with Inductor and the arguments of the caller."""
    if missing := missing_names("compile"):
        raise UsageError(
            f'PyTorch {torch.__version__} lacks {missing[0]}, which backend="hora" needs. Remove '
            f"that argument, upgrade hora, or install a PyTorch from {tested_releases()}"
        )
    from torch._dynamo.backends.distributed import DDPOptimizer

    wrap_inductor: Any = torch._TorchCompileInductorWrapper
    inductor = wrap_inductor(mode, options, None, **others)
    parameters = [
        each
        for each in (*example_inputs, *graph.parameters())
        if isinstance(each, torch.nn.Parameter) and each.requires_grad
    ]
    # Inside DistributedDataParallel, PyTorch has already split the graph.
    active_ddp_module: Any = DistributedDataParallel._get_active_ddp_module
    is_in_ddp = active_ddp_module() is not None
    compile_function = inductor
    if parameters and torch.is_grad_enabled() and not is_in_ddp:
        splitter = DDPOptimizer(
            bucket_bytes_cap=_part_bytes(parameters),
            backend_compile_fn=inductor,
            first_bucket_cap=_MIN_PART_BYTES,
        )
        compile_function = splitter.compile_fn
    compiled: Callable[..., Any] = compile_function(graph, list(example_inputs))
    return compiled


def _part_bytes(parameters: Sequence[torch.Tensor]) -> int:
    """Returns the size of the parameters at which a part ends."""
    if parameters[0].is_cuda:  # smaller parts would still wait for their bucket
        return _MAX_PART_BYTES
    total = sum(int(parameter.numel()) * parameter.element_size() for parameter in parameters)
    return max(_MIN_PART_BYTES, min(total // _CPU_PARTS, _MAX_PART_BYTES))
