"""The backward pass of a result of the whole batch, which needs no communication.

Every rank computes the same loss. It passes back the gradient of its own rows or term, multiplied
by the batch size divided by the size of its part. The optimizer multiplies by the inverse, the rank
weight, so the average is the sum of the parts' gradients. A parameter that is used after the call
has the same gradient on all ranks, which the average leaves unchanged. ``torch.autograd.grad``
takes the same average for parameters.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.autograd.graph import Node

from hora.errors import UsageError
from hora.process_sets import ProcessSet
from hora.torch.operations.autograd import Gradient, differentiable, graph_nodes
from hora.torch.operations.averages import Averages, Gradients, Like, grad_with_averages, nodes_of
from hora.torch.optimizer.no_sync import parameters_in_no_sync
from hora.torch.parts.part import Part
from hora.torch.parts.results import Select
from hora.torch_patches.backward_calls import Engine, EngineCall, Layer, patch_backward


class BatchGradient(NamedTuple):
    """The gradient of one call with ``with_grad=True``."""

    call: str
    process_set: ProcessSet
    part: Part
    # Raises unless the nodes' parameters have the batch's rank weights.
    check_weights: Callable[[Sequence[Node]], None]
    parameters: Callable[[], set[int]]  # returns the id of each in the loader's optimizers

    def attach(
        self, results: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], select: Select
    ) -> list[torch.Tensor]:
        """Returns ``results`` as outputs of ``sources``. See ``parts.results.Attach``."""
        part, is_shared = self.part, len(self.process_set.ranks) > 1
        contributes = bool(part.size and sources)
        # A single number makes the loss a constant for the optimizer.
        sources = sources or [torch.zeros((), device="cpu", requires_grad=True)]
        nodes = [torch.autograd.graph.get_gradient_edge(each).node for each in sources]
        likes = list(map(Like.of, sources))

        def gradient(gradients: list[torch.Tensor]) -> Sequence[torch.Tensor]:
            if is_shared:
                _reject_higher_derivatives(self.call)
                self.check_weights(nodes)
            if not contributes:  # the pass must still reach the parameters, as on the other ranks
                return [each.zeros() for each in likes]
            return [each * (part.total / part.size) for each in select(gradients)]

        def forward() -> tuple[Sequence[torch.Tensor], Gradient]:
            return [each.detach() for each in results], gradient

        outputs = differentiable(forward, sources)
        if is_shared and outputs[0].grad_fn is not None:
            outputs[0].grad_fn.batch_gradient = self  # type: ignore[attr-defined]
            patch_backward(Layer.LOADER, _run_backward)
        return outputs


def _run_backward(engine: Engine, arguments: EngineCall) -> Any:
    """Averages the results of ``torch.autograd.grad`` for parameters, if it passes a call."""
    if arguments.accumulate_grad:
        return engine(arguments)
    roots, inputs = arguments.tensors, arguments.inputs
    leaves = [i for i, x in enumerate(inputs) if isinstance(x, torch.Tensor) and x.is_leaf]
    nodes = graph_nodes(nodes_of(roots)) if leaves else ()
    calls: list[BatchGradient] = [x.batch_gradient for x in nodes if hasattr(x, "batch_gradient")]
    if not calls:
        return engine(arguments)
    owners = {key: each for each in calls for key in each.parameters()}
    local = parameters_in_no_sync()
    selected = [
        index
        for index in leaves
        if (isinstance(inputs[index], nn.Parameter) or id(inputs[index]) in owners)
        and id(inputs[index]) not in local
    ]

    def average(gradients: Gradients, likes: list[Like]) -> Gradients:
        weights = [owners.get(id(inputs[each]), calls[0]).part.size for each in selected]
        name, process_set = "wrap_loader.autograd.grad", calls[0].process_set
        return Averages(name, process_set, gradients, likes, weights).wait()

    return grad_with_averages(engine, arguments, selected, average)


def _reject_higher_derivatives(call: str) -> None:
    if torch.is_grad_enabled():
        raise UsageError(
            f"loader.{call}(with_grad=True): create_graph=True would expose a gradient that lacks "
            "its rank weight. Compute a gradient penalty from this rank's own outputs, and then "
            "pass the penalty to loader.mean or loader.gather"
        )
