"""Removes the effects of a part's size on a correct script: batch statistics, and low precision."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch

from hora.cli.verify.records import Statistics
from hora.cli.verify.worker.session import Session, patch
from hora.torch.sync_batch_norm import SyncBatchNorm

Tensor = torch.Tensor
_MIN_VALUES = 16  # of a channel, for a mean whose error is small


def install(session: Session) -> None:
    """Patches batch normalization, attention and autocast, and turns off compilation."""
    torch.compiler.set_stance("force_eager")  # compiled code would bypass the patches
    patch(torch, "batch_norm")(_Normalization(session).batch_norm)
    patch(torch, "set_float32_matmul_precision")(lambda *_, **__: None)
    # A script may allow only kernels of attention that need 16 bits.
    for setter in "_set_sdp_use_math", "_set_sdp_use_mem_efficient":
        patch(torch._C, setter)(lambda original, _: original(True))

    @patch(SyncBatchNorm, "_sync_batch_norm")
    def normalize(
        _original: object, layer: SyncBatchNorm, input: Tensor, *arguments: Any
    ) -> Tensor:
        weight, bias, eps, _ = arguments
        statistics = layer.running_mean, layer.running_var
        return torch.batch_norm(input, weight, bias, *statistics, True, 0.0, eps, False)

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
        if enabled and not session.has_16_bits():
            enabled, session.lacks_autocast = False, True
        original(context, device_type, dtype, enabled, cache_enabled)


class _Normalization:
    """Batch normalization with constant statistics, so that the samples stay independent.

    The first step uses the running statistics. Their initial values normalize nothing, so the
    gradients of a deep model may vanish. Each trained layer therefore gets new ``Statistics`` after
    that step, which the reference measures in the layer's next input.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._measured = dict(session.task.statistics or {})

    def batch_norm(  # noqa: PLR0917 - the signature of torch.batch_norm
        self,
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
        # The buffers may change before the backward pass, and the variance is replaced below.
        mean, variance = (each.clone() for each in _statistics(input, running_mean, running_var))
        session = self._session
        if training and (key := session.perturbed.get(weight)):
            if key not in self._measured and session.task.statistics is None:
                self._measured[key] = session.step.statistics[key] = _measure(input)
            if key in self._measured:
                means, pooled_variance = self._measured[key]
                mean, variance = mean.new_tensor(means), variance.fill_(pooled_variance)
        return original(input, weight, bias, mean, variance, False, *args, **kwargs)


def _measure(input: Tensor) -> Statistics:
    """Returns statistics that also suit other batches, even if this one is short."""
    values = input.detach().transpose(0, 1).flatten(1).float().nan_to_num(0, 0, 0)
    means = values.mean(1) if values.shape[1] >= _MIN_VALUES else values.new_zeros(len(values))
    variance = float((values - means[:, None]).square().mean())
    return means.tolist(), variance if 0 < variance < math.inf else 1.0


def _statistics(
    input: Tensor, mean: Tensor | None, variance: Tensor | None
) -> tuple[Tensor, Tensor]:
    """Returns the running statistics, or their initial values for a layer that has none."""
    if mean is None or variance is None:
        return input.new_zeros(input.shape[1]), input.new_ones(input.shape[1])
    return mean, variance
