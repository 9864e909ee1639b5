"""The reducer's state for each parameter and each group of parameters."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import compress, repeat
from operator import attrgetter, not_

import torch
from torch.nn.parameter import is_lazy

from hora._core import Overlap
from hora.errors import UsageError
from hora.torch.operations.tensors import gradient_dtype
from hora.torch.optimizer.reducer.encoding import GradientEncoding


@dataclass(eq=False, slots=True)
class ParameterState:
    """The state of one parameter. The C++ classes track its gradient under ``index``."""

    index: int
    name: str
    parameter: torch.Tensor
    sparse_dim: int  # sparse dimensions of the gradient; 0 if dense or unknown
    encoding: GradientEncoding
    is_direct: bool  # the sender may submit the gradient without Python
    group: GradientGroup | None = None
    view: torch.Tensor | None = None  # stores the gradient; the script gets only aliases of it
    overlap: Overlap = Overlap.NONE  # what its hook sends

    @property
    def can_train(self) -> bool:
        """Whether the parameter requires grad and is materialized."""
        return self.parameter.requires_grad and not is_lazy(self.parameter)

    @property
    def gradient_bytes(self) -> int:
        """The size of a dense gradient."""
        return self.parameter.numel() * gradient_dtype(self.parameter).itemsize

    @property
    def group_members(self) -> list[ParameterState]:
        """The members of the parameter's group, or only the parameter."""
        return [self] if self.group is None else self.group.states

    def gradient_to_reduce(self) -> torch.Tensor:
        """Returns the gradient, creating zeros if this rank has none; another rank may have one."""
        gradient = self.parameter.grad
        if gradient is None:
            if is_lazy(self.parameter):
                raise UsageError(
                    f"'{self.name}' is a lazy parameter that is not materialized yet. Run one "
                    "forward pass before the first step"
                )
            gradient = self.parameter.grad = self.new_zeros(self.sparse_dim)
            return gradient
        if gradient.requires_grad:
            raise UsageError(
                f"the gradient of '{self.name}' has an autograd graph from "
                "backward(create_graph=True), but only values can be reduced. For higher "
                "derivatives, use torch.autograd.grad(loss, parameters, create_graph=True), and "
                "then call backward() on the final loss without create_graph"
            )
        self.sparse_dim = gradient.sparse_dim() if gradient.is_sparse else 0
        return gradient

    def set_sparse_result(self, result: torch.Tensor) -> None:
        """Gives a sparse gradient its reduced rows. It stays the same tensor, as in Horovod."""
        gradient = self.parameter.grad
        if gradient is not None and gradient.is_sparse:
            gradient.data = result
        else:
            self.parameter.grad = result

    def move_into_view(self) -> None:
        """Moves a dense CPU gradient with any strides into ``view``. Ignores other gradients."""
        gradient = self.parameter.grad
        view = self.view
        if gradient is None or view is None:
            return
        is_dense_cpu = gradient.layout is torch.strided and gradient.is_cpu
        fits = (gradient.shape, gradient.dtype) == (view.shape, view.dtype)
        if is_dense_cpu and fits and not gradient.requires_grad and not gradient.is_set_to(view):
            self.parameter.grad = view.detach().copy_(gradient)

    def new_zeros(self, sparse_dim: int) -> torch.Tensor:
        """Returns a gradient of zeros. A dense one is stored in ``view`` if it fits."""
        view = self.view
        parameter = self.parameter.detach()
        dtype = gradient_dtype(self.parameter)
        if sparse_dim == 0:
            form = parameter.shape, dtype, parameter.device  # the script may have changed it
            if view is not None and (view.shape, view.dtype, view.device) == form:
                return view.detach().zero_()
            return torch.zeros_like(parameter, dtype=dtype)
        return torch.sparse_coo_tensor(
            torch.empty((sparse_dim, 0), dtype=torch.int64, device=parameter.device),
            parameter.new_empty((0, *parameter.shape[sparse_dim:]), dtype=dtype),
            parameter.shape,
            check_invariants=False,  # explicit, to avoid PyTorch's warning about the default
        )


class GradientGroup:
    """Parameters whose gradients are reduced as one operation, once the last one is ready.

    Attributes:
        is_bucket: hora has formed the group from GPU parameters, and the sender counts its hooks.
    """

    __slots__ = ("_remaining", "is_bucket", "states")

    def __init__(self, states: list[ParameterState], *, is_bucket: bool = False) -> None:
        self.states = states
        self.is_bucket = is_bucket
        self._remaining = 0
        for state in states:
            state.group = self
        self.reset()

    @property
    def name(self) -> str:
        """The name of the group's operation."""
        return operation_name(self.states)

    def trainable(self) -> list[ParameterState]:
        """Returns the members that require grad."""
        return [state for state in self.states if state.parameter.requires_grad]

    def is_complete(self, passes_left: Callable[[int], int]) -> bool:
        """Counts one more ready gradient and returns whether the group is complete.

        ``passes_left`` returns the remaining backward passes for a parameter index.
        """
        self._remaining -= 1
        if self._remaining > 0:
            return False
        # Recount, because parameters may have been frozen or unfrozen since the reset.
        self._remaining = sum(
            state.parameter.requires_grad and passes_left(state.index) > 0 for state in self.states
        )
        return self._remaining == 0

    def reset(self) -> None:
        """Resets the count for the next step."""
        self._remaining = sum(state.parameter.requires_grad for state in self.states)


def operation_name(states: Sequence[ParameterState]) -> str:
    """Returns the first parameter's name and the number of others."""
    more = f" and {len(states) - 1} more" if len(states) > 1 else ""
    return f"{states[0].name}{more}"


def in_memory_order(gradient: torch.Tensor) -> torch.Tensor:
    """Returns a row-major view of a channels-last gradient, and any other gradient unchanged."""
    if gradient.dim() not in (4, 5) or gradient.is_sparse or gradient.is_contiguous():
        return gradient
    view = gradient.movedim(1, -1).unsqueeze(-1)  # as ``Layouts`` in tensor_access.h explains
    return view if view.is_contiguous() else gradient


def gradient_dtypes(parameters: Sequence[torch.Tensor]) -> set[torch.dtype]:
    """Returns each ``gradient_dtype`` of the parameters, and runs no Python code per parameter."""
    declared = list(map(getattr, parameters, repeat("grad_dtype"), repeat(None)))
    undeclared = compress(parameters, map(not_, declared))
    return {*filter(None, declared), *map(attrgetter("dtype"), undeclared)}
