"""PowerSGD: low-rank gradient compression."""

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


class _Factored(NamedTuple):
    """A gradient whose mean over the ranks is approximated by left · rightᵀ."""

    name: str  # the name of its operations
    key: str  # its key in the saved factors and residuals
    gradient: torch.Tensor
    matrix: torch.Tensor  # the local gradient plus its residual
    left: torch.Tensor


class PowerSGD(Strategy):
    """Sends a low-rank approximation of each gradient (Vogels et al. 2019, arXiv:1905.13727).

    The factors come from one power iteration, warm-started from the previous step. Each rank keeps
    the approximation error as a residual and adds it to its next gradient.

    Between ``backward()`` and ``step()``, ``.grad`` is local. Parameters stay identical on all
    ranks, bitwise if their processors are the same. Needs memory for a copy of the gradients. Call
    ``flush()`` before a checkpoint so that all ranks can resume from the state of one rank.

    Args:
        rank: The rank of the approximation.
        min_rate: Gradients whose compression ratio would be lower are sent uncompressed.
        warmup: The number of initial steps without compression.
    """

    takes_gradients = True
    trains_apart = False
    own = frozenset({"errors"})

    def __init__(self, rank: int = 2, min_rate: float = 4.0, warmup: int = 0) -> None:
        if not isinstance(rank, int) or rank < 1:
            raise UsageError(f"PowerSGD(rank={rank!r}): expected a positive integer")
        self.rank, self.min_rate, self.warmup = rank, min_rate, warmup

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Validates the settings and initializes the state."""
        refuse_gradient_options(settings, "PowerSGD sends each gradient by itself")
        if settings.op not in (Average, Sum):
            raise UsageError("PowerSGD requires op=Average or op=Sum")
        super().attach(optimizer, reducer, settings)
        self._settings, self._op_options, self._steps = settings, settings.op_options(), 0
        self._rights: dict[str, torch.Tensor] = {}  # by parameter, the same on all ranks
        self._residuals: dict[str, torch.Tensor] = {}

    def parameters_exchanged(self, indices: Sequence[int]) -> None:
        """Drops the factors and residuals of the replaced parameters."""
        for index in indices:
            self._rights.pop(self.reducer.names[index], None)
            self._residuals.pop(self.reducer.names[index], None)

    def before_step(self) -> bool:
        """Reduces the gradients in place. Skips the step if any rank has a non-finite gradient."""
        self._steps += 1
        keys, weight = self.reducer.names_by_parameter, self.reducer.weight
        # Only new gradients are weighted; residuals count equally in every step.
        unit_weight = None if weight is None else 1.0
        scale = 1 if weight is None else weight / mean_weight("", weight, self._op_options)
        factored: list[_Factored] = []
        plain: list[tuple[str, torch.Tensor]] = []
        for name, parameter in self.reducer.named_parameters():
            if parameter.grad is None:  # another rank may have a gradient
                parameter.grad = torch.zeros_like(parameter)
            if parameter.grad.is_sparse:
                raise UsageError(f"PowerSGD needs dense gradients; that of '{name}' is sparse")
            multiply(parameter.grad, scale)
            if self._steps > self.warmup and self._should_compress(parameter):
                factored.append(self._factor(name, keys[parameter], parameter.grad))
            else:
                plain.append((name, parameter.grad))
        lefts = [(f"{each.name}.left", each.left) for each in factored]
        self.reducer.combine(plain + lefts, unit_weight)
        sums = [each.left.sum() for each in factored] + [gradient.sum() for _, gradient in plain]
        if not all(map(torch.isfinite, sums)):
            return False
        self._reconstruct(factored, unit_weight)
        return True

    def flush(self) -> None:
        """Averages the residuals over the ranks."""
        for _, residual in sorted(self._residuals.items()):
            allreduce_(residual, process_set=self._settings.process_set)

    def state_dict(self) -> dict[str, Any]:
        """Returns the step count, the right factors and this rank's residuals."""
        state = {"steps": self._steps, "rights": self._rights, "errors": self._residuals}
        return state if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads a ``state_dict``. The residuals are optional."""
        self._steps = state["steps"]
        self._rights = {name: right.clone() for name, right in state["rights"].items()}
        self._residuals = {name: value.clone() for name, value in state.get("errors", {}).items()}

    def _should_compress(self, parameter: torch.Tensor) -> bool:
        if parameter.dim() < 2 or parameter.numel() == 0:
            return False
        rows = parameter.shape[0]
        columns = parameter.numel() // rows
        return parameter.numel() >= self.min_rate * self.rank * (rows + columns)

    def _factor(self, name: str, key: str, gradient: torch.Tensor) -> _Factored:
        matrix = gradient.reshape(gradient.shape[0], -1)
        if key in self._residuals:
            matrix = matrix + self._residuals[key]
        if key not in self._rights:
            generator = torch.Generator().manual_seed(matrix.shape[1])  # the same on all ranks
            start = torch.randn(matrix.shape[1], self.rank, generator=generator)
            self._rights[key] = start.to(matrix)
        left = (self._rights[key].T.contiguous() @ matrix.T).T
        return _Factored(name, key, gradient, matrix, left)

    def _reconstruct(self, factored: list[_Factored], weight: float | None) -> None:
        lefts = [torch.linalg.qr(each.left.float()).Q.to(each.left) for each in factored]
        # The product is up to 30 times as fast with the thin matrix first.
        rights = [(left.T @ each.matrix).T for each, left in zip(factored, lefts, strict=True)]
        names = [f"{each.name}.right" for each in factored]
        self.reducer.combine(zip(names, rights, strict=True), weight)
        parts = self._settings.process_set.size() if self._settings.op == Sum else 1
        for each, left, right in zip(factored, lefts, rights, strict=True):
            mean = left @ right.T
            self._residuals[each.key] = each.matrix.sub(mean, alpha=1 / (parts or 1))
            self._rights[each.key] = right
            each.gradient.copy_(mean.view_as(each.gradient))
