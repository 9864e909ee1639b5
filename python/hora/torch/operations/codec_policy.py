"""Which gradients travel by a codec, and which as they are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch

from hora import _core
from hora.codecs import Codec
from hora.torch.operations.validation import Options, with_codec

__all__ = ["CodecPolicy", "LossScale", "scale_residuals"]


class CodecPolicy:
    """Compresses those that are worth it, after the first ones of each name. One thread at a time.

    Without a ``codec``, none. ``sent`` counts the first ones, by name.
    """

    def __init__(
        self, plain: Options, codec: Codec | None = None, sent: Counter[str] | None = None
    ) -> None:
        self._plain = plain
        self._sent = Counter() if sent is None else sent
        self.use(codec)

    def use(self, codec: Codec | None) -> None:
        """Takes another codec, on all ranks at once."""
        self.codec = codec
        self._coded = self._plain if codec is None else with_codec(self._plain, codec)

    def terms(self, name: str, gradients: Sequence[torch.Tensor]) -> Options:
        """On what ranks agree for these, which travel under one name."""
        if self.codec is None or not any(map(self.codec.takes, gradients)):
            return self._plain
        if self._sent[name] < self.codec.warmup:
            self._sent[name] += 1
            return self._plain
        return self._coded


class LossScale:
    """Keeps what codecs have yet to send in the unit of the gradients, which a scaler changes."""

    def __init__(self, scaler: torch.amp.GradScaler, process_set: int, prefix: str) -> None:
        """For operations whose names begin with ``prefix``; their errors have today's scale."""
        self._scaler, self._scale = scaler, scaler.get_scale()
        self._operations = process_set, prefix

    def follow(self) -> None:
        """Called while none of them is under way."""
        before, self._scale = self._scale, self._scaler.get_scale()
        if before not in (0, self._scale):
            scale_residuals(*self._operations, self._scale / before)


def scale_residuals(process_set: int, prefix: str, factor: float) -> None:
    """Changes what codecs have yet to send for the operations whose names begin so."""
    for name, place, values in _core.compression_errors(process_set, prefix):
        if values:
            error = torch.frombuffer(bytearray(values), dtype=torch.float32)
            _core.set_compression_errors(process_set, name, place, error.mul_(factor).numpy())
