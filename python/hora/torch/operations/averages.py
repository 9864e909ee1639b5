"""Averages the gradients that no reducer handles, such as those of ``torch.autograd.grad``."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch.autograd.graph import GradientEdge

from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import Average, Max, allreduce_
from hora.torch.operations.handle import Handle, wait_all
from hora.torch.operations.submission import start_group_in_place
from hora.torch.operations.tensors import gradient_dtype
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

    @classmethod
    def of_gradient(cls, leaf: torch.Tensor) -> Like:
        """Describes the ``grad`` of a leaf."""
        return cls(leaf.shape, gradient_dtype(leaf), leaf.device)

    def zeros(self) -> torch.Tensor:
        """Returns such a tensor."""
        return torch.zeros(tuple(self.shape), dtype=self.dtype, device=self.device)


class Averages:
    """The averages of gradients over the ranks, in at least 32 bits.

    A rank without a gradient contributes zeros. The constructor allocates the operands, and does
    not communicate. All operations then run at the same time.
    """

    def __init__(
        self,
        name: str,
        process_set: ProcessSet,
        gradients: Gradients,
        likes: Sequence[Like],
        weights: Sequence[float] | None = None,
        *,
        factor: float | None = None,
        in_place: bool = False,
    ) -> None:
        """Prepares the average of each gradient, which ``likes`` describes on all ranks.

        Args:
            name: The prefix of the operations.
            process_set: The ranks.
            gradients: Those of this rank.
            likes: Their descriptions.
            weights: This rank's weight for each gradient. By default, all ranks count equally.
            factor: Multiplies the gradients instead of their weights, which still divide the sum.
            in_place: A dense gradient without a graph receives its average.
        """
        self._name, self._process_set = name, process_set
        self._gradients, self._likes = gradients, likes
        self._is_weighted = weights is not None
        weights = [1.0] * len(likes) if weights is None else weights
        factors = weights if factor is None else [factor] * len(likes)
        self._targets = [x if in_place and _is_writable(x) else None for x in gradients]
        self._means = list(map(_operand, gradients, likes, factors, self._targets))
        facts = list(map(_facts_of, gradients, weights))
        self._facts = torch.tensor(facts, dtype=torch.float64, device="cpu")
        self._handles: list[Handle[Any]] = []

    def start(self) -> Averages:
        """Starts the operations, unless they have started, and returns this object. Collective."""
        if not self._handles:
            groups: dict[object, list[torch.Tensor]] = {None: [self._facts]}
            for each in self._means:
                groups.setdefault((each.device, each.dtype), []).append(each)
            options = Options(ALLREDUCE, reduce_op=Average, process_set=self._process_set)
            for index, group in enumerate(groups.values()):
                self._handles.append(start_group_in_place(f"{self._name}.{index}", group, options))
        return self

    def wait(self) -> list[torch.Tensor | None]:
        """Returns the averages, or None where no rank has a gradient. Collective.

        An average is sparse if all of its terms are, with the same number of sparse dimensions.
        """
        wait_all(self.start()._handles)
        results: list[torch.Tensor | None] = []
        for index, (weight, present, dims, squared_dims) in enumerate(self._facts.tolist()):
            mean, target = self._means[index], self._targets[index]
            if not present:
                results.append(None)
                continue
            if self._is_weighted:
                mean.div_(weight)
            if target is not None:
                results.append(target if target is mean else target.copy_(mean))
                continue
            mean = mean.to(self._likes[index].dtype)
            if dims and math.isclose(dims**2, squared_dims * present):  # their variance is 0
                mean = self._as_sparse(index, mean, round(dims / present))
            results.append(mean)
        return results

    def _as_sparse(self, index: int, mean: torch.Tensor, sparse_dim: int) -> torch.Tensor:
        """Keeps the indices of all ranks, also those of zeros, which ``SparseAdam`` updates."""
        is_used = mean.new_zeros(mean.shape[:sparse_dim], dtype=torch.uint8)
        if (gradient := self._gradients[index]) is not None:
            is_used[tuple(gradient.detach()._indices())] = 1
        name = f"{self._name}.indices.{index}"
        indices = (
            allreduce_(is_used, name=name, op=Max, process_set=self._process_set).nonzero().t()
        )
        return torch.sparse_coo_tensor(
            indices, mean[tuple(indices)], mean.shape, check_invariants=False, is_coalesced=True
        )


def _is_writable(gradient: torch.Tensor | None) -> bool:
    return gradient is not None and gradient.layout is torch.strided and not gradient.requires_grad


def _facts_of(gradient: torch.Tensor | None, weight: float) -> tuple[float, ...]:
    dims = gradient.sparse_dim() if gradient is not None and gradient.is_sparse else 0
    return weight, gradient is not None, dims, dims**2


def _operand(
    gradient: torch.Tensor | None, like: Like, factor: float, target: torch.Tensor | None
) -> torch.Tensor:
    """Returns the gradient times ``factor``, as a dense tensor that an allreduce may overwrite."""
    dtype = torch.promote_types(like.dtype, torch.float32)
    if gradient is None or not factor:  # a product would keep a NaN
        return like._replace(dtype=dtype).zeros()
    if target is not None and target.dtype == dtype:
        operand = target
    elif gradient.layout is torch.strided:
        operand = gradient.detach().to(dtype, copy=True, memory_format=torch.contiguous_format)
    else:
        operand = gradient.detach().to(dtype).to_dense()
    return operand if factor == 1 else operand.mul_(factor)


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
