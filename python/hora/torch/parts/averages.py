"""Makes ``torch.autograd.grad`` return the gradient of one process.

A backward pass through a result of the whole batch leaves a different gradient on each rank, whose
average is that of one process. The optimizer takes that average in ``backward()``, but it does not
see the results of ``torch.autograd.grad``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch.autograd.graph import GradientEdge

from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import Sum
from hora.torch.operations.handle import Handle, wait_all
from hora.torch.operations.submission import start_group_in_place
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch_patches.backward_calls import Engine, EngineCall

Gradients = Sequence[torch.Tensor | None]


class Like(NamedTuple):
    """Describes a tensor without keeping it alive."""

    shape: Sequence[int]
    dtype: torch.dtype
    device: torch.device

    @classmethod
    def of(cls, tensor: Any) -> Like:
        """Describes a tensor, or the gradient that a ``GradientEdge`` receives."""
        if isinstance(tensor, GradientEdge):
            tensor = tensor.node._input_metadata[tensor.output_nr]
        return cls(tensor.shape, tensor.dtype, tensor.device)

    def zeros(self) -> torch.Tensor:
        """Returns such a tensor."""
        return torch.zeros(tuple(self.shape), dtype=self.dtype, device=self.device)


class Averages:
    """The averages of gradients over the ranks, which the constructor starts. Collective.

    A rank without a gradient contributes zeros. All operations run at the same time.
    """

    def __init__(
        self,
        name: str,
        process_set: ProcessSet,
        gradients: Gradients,
        likes: Sequence[Like],
        weights: Sequence[float] | None = None,
    ) -> None:
        """``weights`` has this rank's weight for each gradient. By default, all count equally."""
        self._likes = likes
        weights = [1.0] * len(likes) if weights is None else weights
        facts = [
            (weight, each is not None, 0 if each is None else each.sparse_dim())
            for each, weight in zip(gradients, weights, strict=True)
        ]
        self._facts = torch.tensor(facts, dtype=torch.float64, device="cpu")
        self._sums = list(map(_operand, gradients, likes, weights))
        groups: dict[object, list[torch.Tensor]] = {None: [self._facts]}
        for each in self._sums:
            groups.setdefault((each.device, each.dtype), []).append(each)
        options = Options(ALLREDUCE, reduce_op=Sum, process_set=process_set)
        self._handles: list[Handle[Any]] = [
            start_group_in_place(f"{name}.{index}", group, options)
            for index, group in enumerate(groups.values())
        ]

    def wait(self) -> list[torch.Tensor | None]:
        """Returns the averages, or None where no rank has a gradient."""
        wait_all(self._handles)
        results: list[torch.Tensor | None] = []
        for total, like, facts in zip(self._sums, self._likes, self._facts.tolist(), strict=True):
            weight, count, sparse_dims = facts
            mean = total.div_(weight).to(like.dtype) if count else None
            if mean is not None and sparse_dims >= count:
                mean = mean.to_sparse(int(sparse_dims / count))
            results.append(mean)
        return results


def _operand(gradient: torch.Tensor | None, like: Like, weight: float) -> torch.Tensor:
    dtype = torch.promote_types(like.dtype, torch.float32)
    if gradient is None or not weight:
        return like._replace(dtype=dtype).zeros()
    return (gradient.detach().to_dense().to(dtype) * weight).contiguous()


def grad_with_averages(
    engine: Engine,
    arguments: EngineCall,
    selected: Sequence[int],
    average: Callable[[Gradients, list[Like]], Gradients],
) -> tuple[torch.Tensor | None, ...]:
    """Runs ``torch.autograd.grad``, and averages the results for the ``selected`` inputs.

    Collective.
    """
    # Only the average shows whether an input is unused, because another rank may have used it.
    results = list(engine(arguments._replace(allow_unreachable=True)))
    if selected:
        likes = [Like.of(arguments.inputs[each]) for each in selected]
        averages = average([results[each] for each in selected], likes)
        for index, result in zip(selected, averages, strict=True):
            results[index] = result
    for index, result in enumerate(results):
        if result is None and not arguments.allow_unreachable:
            raise RuntimeError(
                f"The differentiated Tensor at index {index} appears to not have been used in the "
                "graph. Set allow_unused=True if this is the desired behavior."
            )
    return tuple(results)


def nodes_of(roots: Sequence[Any]) -> list[Any]:
    """Returns the nodes at which a backward pass from these tensors or edges starts."""
    nodes = (each.node if isinstance(each, GradientEdge) else each.grad_fn for each in roots)
    return [each for each in nodes if each is not None]
