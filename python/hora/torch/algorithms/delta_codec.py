"""A vector that goes the same way again and again, as what has changed of it."""

from __future__ import annotations

import torch

from hora import _core
from hora.codecs import BF16, FP16, Codec, Int4, Int8
from hora.errors import UsageError

__all__ = ["Link", "refuse_unfit"]


def refuse_unfit(compression: object) -> None:
    """Raises UsageError unless it is a codec that loses so little that differences become small."""
    if not isinstance(compression, (BF16, FP16, Int8, Int4)):
        raise UsageError(
            "Gossip sends parameters, and for them there are BF16(), FP16(), Int8() and "
            f"Int4(), not compression={compression!r}"
        )


class Link:
    """One end of the way from a rank to another one. Without a codec, vectors go as they are.

    Both ends know the same of the sender's vector. The sender rounds by how much it differs from
    that, and both add it: what rounding loses is a part of the next difference, and as the vector
    comes to rest, nothing is lost any more. The first vector goes as it is.

    Attributes:
        known: what both ends know since the last message.
    """

    known: torch.Tensor

    def __init__(self, codec: Codec | None) -> None:
        self.codec = codec
        self._whole_ones = 0 if codec is None else max(1, codec.warmup)  # to come
        self._memory = torch.empty(0)  # for messages: new memory takes longer

    def message(self, values: torch.Tensor) -> torch.Tensor:
        """What the sender sends; ``take`` comes next."""
        if self.codec is None or self._whole_ones:
            return values
        message = self.room(values)
        _core.encode(self.codec.terms, (values - self.known).float(), message)
        return message

    def room(self, like: torch.Tensor) -> torch.Tensor:
        """Where the receiver gets a message about a vector of this form; ``take`` comes next."""
        shape, dtype = like.shape, like.dtype
        if self.codec is not None and not self._whole_ones:
            shape = torch.Size([_core.coded_bytes(self.codec.terms, len(like))])
            dtype = torch.uint8
        if self._memory.shape != shape or self._memory.dtype != dtype:
            self._memory = torch.empty(shape, dtype=dtype, device="cpu")
        return self._memory

    def take(self, message: torch.Tensor) -> torch.Tensor:
        """Both ends: returns what is known with this message."""
        if self.codec is None:
            self.known = message
        elif self._whole_ones:
            self._whole_ones -= 1
            wide = torch.promote_types(message.dtype, torch.float32)
            self.known = message.to(wide, copy=True)
        else:
            change = torch.empty(self.known.shape, dtype=torch.float32, device="cpu")
            _core.decode(self.codec.terms, message, change)
            self.known += change
        return self.known
