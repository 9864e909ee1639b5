"""Learning-rate scaling and warmup for a global batch that grows with the number of ranks.

Goyal et al., "Accurate, Large Minibatch SGD", 2017 (arXiv:1706.02677): multiply the learning rate
by the factor by which the global batch grew, and reach it gradually over the first epochs.
"""

from __future__ import annotations

import math

import torch

from hora import runtime
from hora.errors import UsageError

__all__ = ["scale_lr", "warmup"]


def scale_lr(lr: float, mode: str = "linear", factor: float | None = None) -> float:
    """Returns the learning rate for a batch that is ``factor`` times as large.

    Args:
        lr: The learning rate for the batch of one rank.
        mode: "linear" multiplies by the factor (for SGD), "sqrt" by its square root (for Adam).
        factor: Global batch size divided by the batch size of one rank; ``hvd.size()`` by default.
            With ``backward_passes_per_step=n``, pass ``n * hvd.size()``.
    """
    return lr * _lr_multiplier(mode, factor)


def warmup(
    optimizer: torch.optim.Optimizer,
    epochs: float = 5,
    steps_per_epoch: int = 1,
    mode: str = "linear",
    factor: float | None = None,
) -> torch.optim.lr_scheduler.LinearLR:
    """Returns a scheduler that raises the learning rate linearly to its scaled value.

        optimizer = torch.optim.SGD(model.parameters(), lr=hvd.scale_lr(0.1))
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        schedule = hvd.warmup(optimizer, epochs=5, steps_per_epoch=len(loader))
        for batch in loader:
            ...
            optimizer.step()
            schedule.step()

    Create the optimizer with the scaled learning rate; the schedule starts at the unscaled one. It
    can be chained with other schedulers of ``torch.optim.lr_scheduler``.

    Args:
        optimizer: The optimizer whose learning rate is scheduled.
        epochs: The length of the warmup.
        steps_per_epoch: The number of calls of the scheduler's ``step()`` in an epoch.
        mode: The mode that was passed to ``scale_lr``.
        factor: The factor that was passed to ``scale_lr``.
    """
    steps = round(epochs * steps_per_epoch)
    if steps < 0:
        raise UsageError(f"warmup: negative length, {epochs} epochs of {steps_per_epoch} steps")
    start = 1.0 / _lr_multiplier(mode, factor)
    # LinearLR requires at least one step and a factor of at most 1.
    return torch.optim.lr_scheduler.LinearLR(
        optimizer, start_factor=min(start, 1.0) if steps else 1.0, total_iters=max(steps, 1)
    )


def _lr_multiplier(mode: str, factor: float | None) -> float:
    growth = runtime.size() if factor is None else factor
    if not growth > 0:
        raise UsageError(f"factor={factor!r} must be a positive number")
    if mode == "linear":
        return float(growth)
    if mode == "sqrt":
        return math.sqrt(growth)
    raise UsageError(f"mode={mode!r} is neither 'linear' nor 'sqrt'")
