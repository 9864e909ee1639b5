"""Selects the gradients that a codec compresses, and rescales or frees their residuals."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch

from hora import _core
from hora.codecs import Codec
from hora.torch.operations.validation import Options, with_codec


class CodecPolicy:
    """Compresses the gradients that the codec accepts, after its warm-up. Not thread-safe.

    ``codec=None`` compresses nothing. ``sent`` counts the warm-up gradients by operation name.
    """

    def __init__(
        self, plain: Options, codec: Codec | None = None, sent: Counter[str] | None = None
    ) -> None:
        self._plain = plain
        self._sent = Counter() if sent is None else sent
        self.set_codec(codec)

    def set_codec(self, codec: Codec | None) -> None:
        """Switches the codec. All ranks must switch at the same point."""
        self.codec = codec
        self._encoded = self._plain if codec is None else with_codec(self._plain, codec)

    def options_for(self, name: str, gradients: Sequence[torch.Tensor]) -> Options:
        """Returns the options for reducing ``gradients`` as the operation ``name``."""
        if self.codec is None or not any(map(self.codec.takes, gradients)):
            return self._plain
        if self._sent[name] < self.codec.warmup:
            self._sent[name] += 1
            return self._plain
        return self._encoded


class LossScale:
    """Rescales error-feedback residuals when a ``GradScaler`` changes the loss scale."""

    def __init__(self, scaler: torch.amp.GradScaler, process_set: int, prefix: str) -> None:
        """Tracks the operations named ``prefix*``, whose residuals must have the current scale."""
        self._scaler = scaler
        self._scale = scaler.get_scale()
        self._operations = process_set, prefix

    def update(self) -> None:
        """Applies any change of the scale. None of the operations may be in flight."""
        previous, self._scale = self._scale, self._scaler.get_scale()
        if previous not in (0, self._scale):
            scale_residuals(*self._operations, self._scale / previous)


def scale_residuals(process_set: int, prefix: str, factor: float) -> None:
    """Multiplies the residuals of the operations named ``prefix*`` by ``factor``."""
    for name, index, residual in residuals_of(process_set, prefix):
        _core.set_compression_errors(process_set, name, index, residual.mul_(factor).numpy())


def free_residuals(process_set: int, prefix: str) -> None:
    """Frees the residuals of the operations named ``prefix*``, of which none may be in flight."""
    _core.free_compression_errors(process_set, prefix)


def residuals_of(process_set: int, prefix: str) -> list[tuple[str, int, torch.Tensor]]:
    """Returns the operation name, the tensor index and a copy of each residual that has values."""
    return [
        (name, index, torch.frombuffer(bytearray(values), dtype=torch.float32))
        for name, index, values in _core.compression_errors(process_set, prefix)
        if values
    ]
