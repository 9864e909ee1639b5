"""The Adasum strategy: each rank steps locally, and the updates are combined."""

from __future__ import annotations

import torch

from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.strategy import Strategy, refuse_gradient_options


class Adasum(Strategy):
    """The strategy behind ``DistributedOptimizer(..., op=Adasum)``, for any number of ranks.

    ``step()`` runs the wrapped optimizer on the local gradients and then combines the ranks'
    updates with Adasum: parallel updates are averaged and orthogonal ones are added (Maleki et al.
    2020, arXiv:2006.02924). The learning rate therefore need not grow with the number of ranks. All
    ranks have the same parameters after a step, but optimizer state such as momentum is local.

    Gradients are never reduced: ``synchronize`` only warns, clipping sees local gradients, and
    closures are local. With ``backward_passes_per_step=n``, call ``step()`` after n backward
    passes. With ``GradScaler``, a rank whose gradients overflowed contributes no update. Groups,
    ``sparse_as_dense`` and ``gradient_predivide_factor`` do not apply. A step needs memory for a
    copy of the parameters, and restores them if it fails.
    """

    def _on_attach(self, settings: OptimizerSettings) -> None:
        """Rejects options that apply only to gradients."""
        refuse_gradient_options(settings, "op=Adasum combines updates")
        self._process_set = settings.process_set
        self._before: list[tuple[str, torch.Tensor, torch.Tensor]] = []

    def before_step(self) -> bool:
        """Copies the parameters, unless the process set has a single rank."""
        if self._process_set.size() != 1:
            self._before = [
                (name, parameter.detach(), parameter.detach().clone())
                for name, parameter in self.reducer.named_parameters()
            ]
        return True

    def after_step(self) -> None:
        """Sets each parameter to its old value plus the combined update."""
        self.reducer.combine((name, new.sub_(old)) for name, new, old in self._before)
        for _, parameter, before in self._before:
            parameter.add_(before)
        self._before = []

    def has_equal_replicas(self) -> bool:
        """Returns True: only the optimizer state is local."""
        return True

    def undo_step(self) -> None:
        """Restores the parameters."""
        for _, parameter, before in self._before:
            parameter.copy_(before)
        self._before = []
