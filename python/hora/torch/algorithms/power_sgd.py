"""PowerSGD: low-rank gradient compression."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from hora._internal.script_warnings import warn
from hora.errors import UsageError
from hora.torch.algorithms.tensor_values import are_finite, real_view
from hora.torch.operations.allreduces import Average, Sum
from hora.torch.operations.tensor_lists import multiply_all
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.error_feedback import average_residuals
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.weighted_average import MeanWeight
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options


class _Factored(NamedTuple):
    """A gradient whose mean over the ranks is approximated by left · rightᵀ."""

    name: str  # the name of its operations
    key: str  # its key in the saved factors and residuals
    gradient: torch.Tensor  # a real view of the parameter's gradient
    matrix: torch.Tensor  # the local gradient plus its residual, with at least 32 bits
    left: torch.Tensor


class PowerSGD(Strategy):
    """Sends a low-rank approximation of each gradient (Vogels et al. 2019, arXiv:1905.13727).

    The factors come from one power iteration, warm-started from the previous step. Each rank keeps
    the approximation error as a residual and adds it to its next gradient.

    ``.grad`` is local until ``synchronize()``, ``step()`` or a ``GradScaler`` reduces it. Sparse
    gradients are gathered uncompressed. If a dense gradient is not finite, all ranks skip the step
    with a warning. Parameters stay identical on all ranks, bitwise if their processors are the
    same. Needs memory for a copy of the gradients. Call ``flush()`` before a checkpoint so that all
    ranks can resume from the state of one rank.

    Args:
        rank: The rank of the approximation.
        min_rate: Gradients whose compression ratio would be lower are sent uncompressed.
        warmup: The number of initial steps without compression.
    """

    reducer: GradientReducer
    reduces_gradients = True
    has_local_state = False
    own = frozenset({"errors"})

    def __init__(self, rank: int = 2, min_rate: float = 4.0, warmup: int = 0) -> None:
        if not isinstance(rank, int) or rank < 1:
            raise UsageError(f"PowerSGD(rank={rank!r}): expected a positive integer")
        self.rank = rank
        self.min_rate = min_rate
        self.warmup = warmup

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Validates the settings and initializes the state."""
        refuse_gradient_options(settings, "PowerSGD sends each gradient by itself")
        if settings.op not in (Average, Sum):
            raise UsageError("PowerSGD requires op=Average or op=Sum")
        self._settings = settings
        self._op_options = settings.op_options()
        self._steps = 0
        self._rights: dict[str, torch.Tensor] = {}  # by parameter, the same on all ranks
        self._residuals: dict[str, torch.Tensor] = {}
        self._scale: float | None = None  # the loss scale that the residuals include, if known
        self._not_finite = ""  # the name of the first gradient of this step that is not finite

    def parameters_exchanged(self, indices: Sequence[int]) -> None:
        """Drops the factors and residuals of the replaced parameters."""
        for index in indices:
            self._rights.pop(self.reducer.names[index], None)
            self._residuals.pop(self.reducer.names[index], None)

    def custom_reduce(self, parameters: list[tuple[str, torch.Tensor]]) -> None:
        """Replaces the gradients with their approximate mean."""
        self._steps += 1
        self._follow_loss_scale()
        keys = self.reducer.names_by_parameter
        weight = self.reducer.weight
        # Only new gradients are weighted; residuals count equally in every step.
        unit_weight = None if weight is None else 1.0
        scale = 1.0
        if weight is not None:
            scale = (self.reducer.multiplier or 0) / MeanWeight("", weight, self._op_options).wait()
        factored: list[_Factored] = []
        sent: dict[str, tuple[str, torch.Tensor]] = {}  # by key
        for name, parameter in parameters:
            assert parameter.grad is not None
            parameter.grad = parameter.grad.resolve_conj()
            multiply_all([parameter.grad], scale)
            key = keys[parameter]
            if self._steps > self.warmup and self._should_compress(parameter):
                factored.append(self._factor(name, key, real_view(parameter.grad)))
                sent[key] = f"{name}.left", factored[-1].left
            else:
                sent[key] = name, parameter.grad
        self.reducer.combine(sent.values(), unit_weight)
        is_finite = dict(zip(sent, are_finite([each for _, each in sent.values()]), strict=True))
        self._not_finite = next((key for key in sent if not is_finite[key]), "")
        if not self._not_finite:
            self._reconstruct(factored, unit_weight)
            return
        for each in factored:  # the GradScaler of every rank must see the overflow
            each.gradient.fill_(torch.nan)

    def before_step(self) -> bool:
        """Skips the step, with a warning, if any rank had a gradient that is not finite."""
        self._follow_loss_scale()
        name, self._not_finite = self._not_finite, ""
        if name:
            warn(
                f"PowerSGD: skipped a step because the gradient of '{name}' is not finite on at "
                "least one rank. Lower the learning rate, or use GradScaler with float16",
                RuntimeWarning,
            )
        return not name

    def flush(self) -> None:
        """Averages the residuals over the ranks."""
        residuals = [self._residuals[key] for key in sorted(self._residuals)]
        average_residuals(residuals, self._settings.process_set)

    def state_dict(self) -> dict[str, Any]:
        """Returns the step count, the right factors and this rank's residuals."""
        self._follow_loss_scale()
        state = {"steps": self._steps, "rights": self._rights, "errors": self._residuals}
        return state | {"scale": self._scale} if self._steps else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads a ``state_dict``. The residuals are optional."""
        self._steps = state["steps"]
        self._scale = state.get("scale", 1.0)
        self._not_finite = ""
        self._rights = {name: right.clone() for name, right in state["rights"].items()}
        self._residuals = {name: value.clone() for name, value in state.get("errors", {}).items()}

    def _follow_loss_scale(self) -> None:
        """Converts the residuals to the current loss scale, once a GradScaler is known."""
        scaler = self.reducer.feedback.scaler
        if scaler is None:
            return
        before, self._scale = self._scale, scaler.get_scale()
        if before and before != self._scale:
            factor = self._scale / before
            self._residuals = {key: value * factor for key, value in self._residuals.items()}

    def _should_compress(self, parameter: torch.Tensor) -> bool:
        if parameter.dim() < 2 or parameter.numel() == 0:
            return False
        rows = parameter.shape[0]
        columns = parameter.numel() // rows
        return parameter.numel() >= self.min_rate * self.rank * (rows + columns)

    def _factor(self, name: str, key: str, gradient: torch.Tensor) -> _Factored:
        wide = torch.promote_types(gradient.dtype, torch.float32)
        matrix = gradient.reshape(gradient.shape[0], -1).to(wide)
        if self._residuals.get(key, matrix).shape != matrix.shape:  # the script has resized it
            del self._residuals[key]
            self._rights.pop(key, None)
        if key in self._residuals:
            matrix = matrix + self._residuals[key].to(matrix)
        left = (self._start_vectors(key, matrix).T.contiguous() @ matrix.T).T
        return _Factored(name, key, gradient, matrix, left)

    def _start_vectors(self, key: str, matrix: torch.Tensor) -> torch.Tensor:
        """Returns the previous right factor, with columns of magnitude about 1."""
        generator = torch.Generator().manual_seed(matrix.shape[1])  # the same on all ranks
        shape = matrix.shape[1], self.rank
        random = torch.randn(shape, generator=generator, device="cpu").to(matrix, non_blocking=True)
        if key not in self._rights:
            return random
        right = self._rights[key].to(matrix)
        largest = right.abs().amax(0)
        scaled = right * (largest.frexp().mantissa / largest)  # by a power of 2, which is exact
        # The power iteration would never leave a zero vector, which a zero gradient produces.
        return torch.where(scaled.isfinite().all(0), scaled, random)

    def _reconstruct(self, factored: list[_Factored], weight: float | None) -> None:
        lefts = [torch.linalg.qr(each.left.float()).Q.to(each.left) for each in factored]
        # The product is up to 30 times as fast with the thin matrix first.
        rights = [(left.T @ each.matrix).T for each, left in zip(factored, lefts, strict=True)]
        # Each rank keeps the part of its own matrix that is outside the basis. Subtracting the mean
        # instead would give the same sum, but the residuals would grow with the differences between
        # ranks.
        residuals = [
            each.matrix.addmm(left, right.T, alpha=-1)
            for each, left, right in zip(factored, lefts, rights, strict=True)
        ]
        names = [f"{each.name}.right" for each in factored]
        self.reducer.combine(zip(names, rights, strict=True), weight)
        if self.reducer.feedback.scaler is None:
            self._scale = None  # a GradScaler may still appear, after synchronize()
        results = zip(factored, lefts, rights, residuals, are_finite(rights), strict=True)
        for each, left, right, residual, is_finite in results:
            if is_finite:  # a compressor can overflow
                self._residuals[each.key] = residual
                self._rights[each.key] = right
            each.gradient.copy_((left @ right.T).view_as(each.gradient))
