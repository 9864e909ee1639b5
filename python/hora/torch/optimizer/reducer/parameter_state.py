"""What the reducer of gradients knows of each parameter, besides how far its gradient is."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch.nn.parameter import is_lazy

from hora.errors import UsageError
from hora.torch.optimizer.reducer.encoding import GradientForms

__all__ = ["Group", "Slot", "counted_apart"]


class Slot:
    """One parameter. How far its gradient is the engine's collector knows, by ``index``."""

    __slots__ = ("forms", "group", "index", "name", "parameter", "sparse_dim")

    def __init__(
        self, index: int, name: str, parameter: torch.Tensor, sparse_dim: int, forms: GradientForms
    ) -> None:
        self.index = index  # in the order in which they were added
        self.name = name
        self.parameter = parameter
        self.sparse_dim = sparse_dim  # of its gradients, as far as is known; 0 when dense
        self.forms = forms  # in which its gradients travel
        self.group: Group | None = None

    @property
    def can_train(self) -> bool:
        """Whether the parameter requires grad, and has memory."""
        return self.parameter.requires_grad and not is_lazy(self.parameter)

    def gradient_to_reduce(self, view: torch.Tensor | None) -> torch.Tensor:
        """The gradient, of zeros where this rank has none: another rank may have one.

        ``view`` is where a dense one is to lie, if that matters.
        """
        gradient = self.parameter.grad
        if gradient is None:
            if is_lazy(self.parameter):
                raise UsageError(
                    f"'{self.name}' is a lazy parameter, without memory yet: run one forward pass "
                    "before the first step"
                )
            gradient = self.parameter.grad = self._zeros(view)
            return gradient
        if gradient.requires_grad:
            raise UsageError(
                f"the gradient of '{self.name}' has a graph of its own, from "
                "backward(create_graph=True), and only values can be reduced: compute gradients "
                "that are to be differentiated by torch.autograd.grad(loss, parameters, "
                "create_graph=True), and call backward() on the final loss without create_graph"
            )
        self.sparse_dim = gradient.sparse_dim() if gradient.is_sparse else 0
        return gradient

    def put_into(self, view: torch.Tensor) -> None:
        """Moves a dense gradient, of whatever strides, to where it is to lie; leaves others."""
        gradient = self.parameter.grad
        if gradient is None or gradient is view:
            return
        odd = gradient.requires_grad or gradient.layout is not torch.strided or not gradient.is_cpu
        if not odd and gradient.dtype == view.dtype:
            with torch.no_grad():
                self.parameter.grad = view.copy_(gradient)

    def _zeros(self, view: torch.Tensor | None) -> torch.Tensor:
        parameter = self.parameter.detach()
        if self.sparse_dim == 0 and view is not None and parameter.is_cpu:
            return view.zero_()
        if self.sparse_dim == 0:
            return torch.zeros_like(parameter)
        return torch.sparse_coo_tensor(
            torch.empty((self.sparse_dim, 0), dtype=torch.int64, device=parameter.device),
            parameter.new_empty((0, *parameter.shape[self.sparse_dim :])),
            parameter.shape,
            check_invariants=False,  # or PyTorch warns that it is off by default
        )


class Group:
    """Parameters whose gradients are one operation, started when the last of them is there."""

    __slots__ = ("_awaited", "slots")

    def __init__(self, slots: list[Slot]) -> None:
        self.slots = slots
        self._awaited = 0
        for slot in slots:
            slot.group = self
        self.count_anew()

    @property
    def name(self) -> str:
        """That of its first parameter, and how many there are."""
        more = f" and {len(self.slots) - 1} more" if len(self.slots) > 1 else ""
        return f"{self.slots[0].name}{more}"

    def is_complete(self, passes_left: Callable[[int], int]) -> bool:
        """Counts one more gradient; whether all are there that will come.

        ``passes_left`` tells for the index of a slot how many backward passes it still takes.
        """
        self._awaited -= 1
        if self._awaited > 0:
            return False
        # Any parameter may have been frozen or thawed since the count began: only now look at all.
        self._awaited = sum(
            slot.parameter.requires_grad and passes_left(slot.index) > 0 for slot in self.slots
        )
        return self._awaited == 0

    def count_anew(self) -> None:
        """Makes ready for the next step."""
        self._awaited = sum(slot.parameter.requires_grad for slot in self.slots)


def counted_apart(gradient: torch.Tensor) -> torch.Tensor:
    """The same values, as a tensor whose changes are not counted as those of others.

    Gradients of parameters that a model has stacked lie in one memory, and count together: one that
    the engine has changed would make the others look as if somebody had.
    """
    return gradient if gradient.is_sparse else gradient.data
