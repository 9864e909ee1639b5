"""Removes the effects of a part's size on a correct script: batch statistics, and low precision."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from hora.cli.verify.worker.session import Session, patch
from hora.torch.sync_batch_norm import SyncBatchNorm

Tensor = torch.Tensor


def install(session: Session) -> None:
    """Patches batch normalization and autocast, and turns off compilation."""
    torch.compiler.set_stance("force_eager")  # compiled code would bypass the patches
    patch(torch, "batch_norm")(_with_running_statistics)
    patch(torch, "set_float32_matmul_precision")(lambda *_, **__: None)

    @patch(SyncBatchNorm, "_sync_batch_norm")
    def normalize(
        _original: object, layer: SyncBatchNorm, input: Tensor, *arguments: Any
    ) -> tuple[Tensor, Tensor, Tensor]:
        weight, bias, eps = arguments
        mean, variance = _statistics(input, layer.running_mean, layer.running_var)
        result = torch.batch_norm(input, weight, bias, mean, variance, False, 0.0, eps, False)
        return result, mean.clone(), variance.clone()

    @patch(torch.autocast, "__init__")
    def create_autocast(  # noqa: PLR0917 - the signature of torch.autocast
        original: Callable[..., None],
        context: torch.autocast,
        device_type: str,
        dtype: torch.dtype | None = None,
        enabled: bool = True,
        cache_enabled: bool | None = None,
    ) -> None:
        # A model with parameters of 16 bits may need autocast for its float32 inputs.
        enabled = enabled and session.models.has_16_bits()
        original(context, device_type, dtype, enabled, cache_enabled)


def _with_running_statistics(  # noqa: PLR0917 - the signature of torch.batch_norm
    original: Callable[..., Tensor],
    input: Tensor,
    weight: Tensor | None,
    bias: Tensor | None,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    training: bool,
    *args: Any,
    **kwargs: Any,
) -> Tensor:
    # SyncBatchNorm writes to its buffers afterward, so the backward pass needs copies.
    mean, variance = (each.clone() for each in _statistics(input, running_mean, running_var))
    return original(input, weight, bias, mean, variance, False, *args, **kwargs)


def _statistics(
    input: Tensor, mean: Tensor | None, variance: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Returns the running statistics, or their initial values for a layer that has none."""
    if mean is None or variance is None:
        return input.new_zeros(input.shape[1]), input.new_ones(input.shape[1])
    return mean, variance
