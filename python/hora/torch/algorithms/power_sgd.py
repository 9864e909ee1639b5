"""Gradients as products of two thin matrices, which are all that travels."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from hora.errors import UsageError
from hora.torch.operations.allreduces import Average, Sum, allreduce_
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.weighted_average import mean_weight, multiply
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options

__all__ = ["PowerSGD"]


class _Factored(NamedTuple):
    """A gradient whose mean over the ranks is to be left · rightᵀ."""

    name: str  # of its operations
    key: str  # of its state
    gradient: torch.Tensor
    matrix: torch.Tensor  # this rank's, with what it has yet to send
    left: torch.Tensor


class PowerSGD(Strategy):
    """Sends of each gradient its strongest directions only (Vogels et al. 2019, arXiv:1905.13727).

    They are found by one step of a power iteration, which goes on from that of the last gradient.
    What is left out is kept on each rank, and added to the gradient of the next step.

    Args:
        rank: columns of the two matrices.
        min_rate: gradients that would not become so many times smaller travel as they are.
        warmup: so do all of them in the first steps.

    Between ``backward()`` and ``step()``, ``.grad`` is this rank's own. Parameters stay the same on
    all ranks, to the last bit where the processors are alike. Needs memory for a copy of the
    gradients. ``flush()`` before a checkpoint makes the state of one rank enough for all.
    """

    takes_gradients = True
    trains_apart = False
    own = frozenset({"errors"})

    def __init__(self, rank: int = 2, min_rate: float = 4.0, warmup: int = 0) -> None:
        if not isinstance(rank, int) or rank < 1:
            raise UsageError(f"PowerSGD(rank={rank!r}): a whole number from 1 is needed")
        self.rank, self.min_rate, self.warmup = rank, min_rate, warmup

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Begins before the first step."""
        refuse_gradient_options(settings, "PowerSGD sends each gradient by itself")
        if settings.op not in (Average, Sum):
            raise UsageError("PowerSGD adds up gradients: op is Average or Sum")
        super().attach(optimizer, reducer, settings)
        self._settings, self._steps = settings, 0
        self._rights: dict[str, torch.Tensor] = {}  # by parameter, the same on all ranks
        self._errors: dict[str, torch.Tensor] = {}

    def parameters_exchanged(self, indices: Sequence[int]) -> None:
        """Forgets what belongs to the old ones."""
        for index in indices:
            self._rights.pop(self.reducer.names[index], None)
            self._errors.pop(self.reducer.names[index], None)

    def before_step(self) -> bool:
        """Puts the mean gradients in place; False where one of a rank is not finite."""
        self._steps += 1
        keys, weight = self.reducer.names_by_parameter, self.reducer.weight
        # Only new gradients have a weight: what is kept counts alike in any step.
        equal = None if weight is None else 1.0
        share = 1 if weight is None else weight / mean_weight("", weight, self._settings.terms())
        factored: list[_Factored] = []
        plain: list[tuple[str, torch.Tensor]] = []
        for name, parameter in self.reducer.named_parameters():
            if parameter.grad is None:  # another rank may have used it
                parameter.grad = torch.zeros_like(parameter)
            if parameter.grad.is_sparse:
                raise UsageError(f"PowerSGD needs dense gradients; that of '{name}' is sparse")
            multiply(parameter.grad, share)
            if self._steps > self.warmup and self._pays(parameter):
                factored.append(self._factor(name, keys[parameter], parameter.grad))
            else:
                plain.append((name, parameter.grad))
        self.reducer.combine(plain + [(f"{one.name}.left", one.left) for one in factored], equal)
        sums = [each.left.sum() for each in factored] + [gradient.sum() for _, gradient in plain]
        if not all(map(torch.isfinite, sums)):
            return False
        self._multiply(factored, equal)
        return True

    def flush(self) -> None:
        """Shares out what is yet to be sent."""
        for _, error in sorted(self._errors.items()):
            allreduce_(error, process_set=self._settings.process_set)

    def state_dict(self) -> dict[str, Any]:
        """The matrices to go on from, and what is yet to be sent."""
        state = {"steps": self._steps, "rights": self._rights, "errors": self._errors}
        return state if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes that up."""
        self._steps = state["steps"]
        self._rights = {name: right.clone() for name, right in state["rights"].items()}
        self._errors = {name: error.clone() for name, error in state.get("errors", {}).items()}

    def _pays(self, parameter: torch.Tensor) -> bool:
        if parameter.dim() < 2 or parameter.numel() == 0:
            return False
        rows = parameter.shape[0]
        columns = parameter.numel() // rows
        return parameter.numel() >= self.min_rate * self.rank * (rows + columns)

    def _factor(self, name: str, key: str, gradient: torch.Tensor) -> _Factored:
        matrix = gradient.reshape(gradient.shape[0], -1)
        if key in self._errors:
            matrix = matrix + self._errors[key]
        if key not in self._rights:
            same = torch.Generator().manual_seed(matrix.shape[1])
            start = torch.randn(matrix.shape[1], self.rank, generator=same)
            self._rights[key] = start.to(matrix)
        left = (self._rights[key].T.contiguous() @ matrix.T).T
        return _Factored(name, key, gradient, matrix, left)

    def _multiply(self, factored: list[_Factored], weight: float | None) -> None:
        lefts = [torch.linalg.qr(each.left.float()).Q.to(each.left) for each in factored]
        # With the thin matrix first, a product is up to thirty times as fast.
        rights = [(left.T @ each.matrix).T for each, left in zip(factored, lefts, strict=True)]
        names = [f"{each.name}.right" for each in factored]
        self.reducer.combine(zip(names, rights, strict=True), weight)
        parts = self._settings.process_set.size() if self._settings.op == Sum else 1
        for each, left, right in zip(factored, lefts, rights, strict=True):
            mean = left @ right.T
            self._errors[each.key] = each.matrix.sub(mean, alpha=1 / (parts or 1))
            self._rights[each.key] = right
            each.gradient.copy_(mean.view_as(each.gradient))
