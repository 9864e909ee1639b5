"""The callbacks of ``horovod.keras`` whose arguments or meaning differ from ``hora.keras``."""

from __future__ import annotations

from collections.abc import Callable

from hora.keras import callbacks

__all__ = ["LearningRateScheduleCallback", "LearningRateWarmupCallback"]


class LearningRateScheduleCallback(callbacks.LearningRateScheduleCallback):
    """Horovod's schedule: a number as ``multiplier`` is a decay per epoch after ``start_epoch``."""

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        initial_lr: float,
        multiplier: float | Callable[[float], float],
        start_epoch: int = 0,
        end_epoch: int | None = None,
        staircase: bool = True,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
    ) -> None:
        def factor(epoch: float) -> float:
            return (
                multiplier(epoch) if callable(multiplier) else multiplier ** (epoch - start_epoch)
            )

        super().__init__(
            initial_lr,
            factor,
            start_epoch,
            end_epoch,
            staircase,
            steps_per_epoch,
            momentum_correction=momentum_correction,
        )


class LearningRateWarmupCallback(callbacks.LearningRateWarmupCallback):
    """Horovod's warmup, which reaches the full rate in the last batch of the warmup."""

    def __init__(
        self,
        initial_lr: float,
        warmup_epochs: int = 5,
        momentum_correction: bool = True,
        steps_per_epoch: int | None = None,
        verbose: int = 0,
    ) -> None:
        super().__init__(
            initial_lr,
            warmup_epochs,
            steps_per_epoch,
            verbose,
            momentum_correction=momentum_correction,
        )

    def _warmup_factor(self, epoch: float) -> float:
        return super()._warmup_factor(epoch + 1 / self._steps_per_epoch())
