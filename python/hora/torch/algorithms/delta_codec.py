"""Delta compression for a vector that is sent repeatedly to the same peer."""

from __future__ import annotations

from typing import Any

import torch

from hora import _core
from hora.codecs import BF16, FP16, Codec, Int4, Int8
from hora.errors import UsageError


def check_delta_codec(compression: object) -> None:
    """Raises UsageError unless the codec is precise enough for the deltas to converge to zero."""
    if not isinstance(compression, (BF16, FP16, Int8, Int4)):
        raise UsageError(
            "Gossip sends parameters and supports only BF16(), FP16(), Int8() and Int4(), not "
            f"compression={compression!r}"
        )


class DeltaCodec:
    """One end of a channel between two ranks. Without a codec, vectors are sent unchanged.

    Both ends hold the same estimate of the sender's vector. The sender quantizes the difference
    from that estimate, and both ends add it to the estimate. The quantization error is part of the
    next difference, so it vanishes as the vector converges. The first vector is sent uncompressed.

    Attributes:
        estimate: The sender's vector as both ends know it after the last message.
    """

    estimate: torch.Tensor

    def __init__(self, codec: Codec | None) -> None:
        self.codec = codec
        self._uncompressed_left = 0 if codec is None else max(1, codec.warmup)
        self._buffer = torch.empty(0)  # reused, because allocation is slow

    def state_dict(self) -> dict[str, Any]:
        """Returns the estimate and the remaining warmup. Requires a codec and a first message."""
        return {"estimate": self.estimate, "uncompressed_left": self._uncompressed_left}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads a ``state_dict``."""
        self.estimate = state["estimate"].to("cpu", copy=True)
        self._uncompressed_left = state["uncompressed_left"]

    def encode(self, values: torch.Tensor) -> torch.Tensor:
        """Returns the message to send. The sender calls ``apply`` next."""
        if self.codec is None or self._uncompressed_left:
            return values
        message = self.buffer_for(values)
        _core.encode(self.codec.terms, (values - self.estimate).float(), message)
        return message

    def buffer_for(self, like: torch.Tensor) -> torch.Tensor:
        """Returns the buffer for a message that encodes a vector shaped like ``like``."""
        shape = like.shape
        dtype = like.dtype
        if self.codec is not None and not self._uncompressed_left:
            shape = torch.Size([_core.encoded_bytes(self.codec.terms, len(like))])
            dtype = torch.uint8
        if self._buffer.shape != shape or self._buffer.dtype != dtype:
            self._buffer = torch.empty(shape, dtype=dtype, device="cpu")
        return self._buffer

    def apply(self, message: torch.Tensor) -> torch.Tensor:
        """Applies a message to the estimate and returns the estimate. Both ends call this."""
        if self.codec is None:
            self.estimate = message
        elif self._uncompressed_left:
            self._uncompressed_left -= 1
            wide = torch.promote_types(message.dtype, torch.float32)
            self.estimate = message.to(wide, copy=True)
        else:
            delta = torch.empty(self.estimate.shape, dtype=torch.float32, device="cpu")
            _core.decode(self.codec.terms, message, delta)
            self.estimate += delta
        return self.estimate
