"""Adasum: ranks step on their own, and their steps are combined."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options

__all__ = ["Adasum"]


class Adasum(Strategy):
    """What ``DistributedOptimizer(..., op=Adasum)`` does; any number of ranks.

    ``step()`` lets the wrapped optimizer step on this rank's own gradients, and then adds to every
    parameter the combination of all ranks' changes by Adasum: changes in the same direction are
    averaged, orthogonal ones add up (Maleki et al. 2020, arXiv:2006.02924). So the learning rate
    need not grow with the number of ranks. After a step all ranks have the same parameters; the
    optimizers' states (momenta, say) are each rank's own.

    Gradients are never reduced: ``synchronize`` has nothing to do, clipping sees local gradients,
    and with ``backward_passes_per_step=n`` call ``step()`` after n backward passes as before. A
    closure is each rank's own affair. With ``GradScaler``, a rank whose gradients overflowed
    contributes no change to that step. Groups, ``sparse_as_dense`` and
    ``gradient_predivide_factor`` have no meaning here. Needs memory for a copy of the parameters
    during the step; if that fails, the parameters are as before it.
    """

    def attach(
        self,
        optimizer: torch.optim.Optimizer,
        reducer: GradientReducer,
        settings: OptimizerSettings,
    ) -> None:
        """Refuses what is about gradients."""
        refuse_gradient_options(settings, "op=Adasum combines updates")
        super().attach(optimizer, reducer, settings)
        self._process_set = settings.process_set
        self._before: list[tuple[str, torch.Tensor, torch.Tensor]] = []

    def before_step(self) -> bool:
        """Keeps the parameters, unless this rank is alone."""
        if self._process_set.size() != 1:
            self._before = [
                (name, parameter.detach(), parameter.detach().clone())
                for name, parameter in self.reducer.named_parameters()
            ]
        return True

    def after_step(self) -> None:
        """Replaces each parameter, now this rank's, by the old one plus the combined change."""
        self.reducer.combine(self._changes())
        for _, parameter, before in self._before:
            parameter.add_(before)
        self._before = []

    def undo_step(self) -> None:
        """Restores the parameters."""
        for _, parameter, before in self._before:
            parameter.copy_(before)
        self._before = []

    def _changes(self) -> Iterator[tuple[str, torch.Tensor]]:
        for name, parameter, before in self._before:
            yield name, parameter.sub_(before)
