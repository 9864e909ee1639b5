"""Horovod's compressors for TensorFlow and Keras, which cast tensors to 16 bits for the transfer.

They accept the tensors of every Keras backend, and NumPy arrays. ``hora.torch`` shares the
interface, and has casts of its own that ``torch.compile`` can trace.
"""

from __future__ import annotations

import sys
from typing import Any

__all__ = ["Compression", "Compressor", "NoneCompressor"]


class Compressor:
    """Interface for ``compression=``. Override both static methods and pass the subclass."""

    @staticmethod
    def compress(tensor: Any) -> tuple[Any, Any]:
        """Returns the tensor to send and a context to pass to ``decompress``."""
        raise NotImplementedError

    @staticmethod
    def decompress(tensor: Any, ctx: Any) -> Any:
        """Restores the reduced tensor to the original form, given the context from ``compress``."""
        raise NotImplementedError


class NoneCompressor(Compressor):
    """A compressor that leaves tensors unchanged."""

    @staticmethod
    def compress(tensor: Any) -> tuple[Any, Any]:
        """Returns the tensor."""
        return tensor, None

    @staticmethod
    def decompress(tensor: Any, ctx: Any) -> Any:
        """Returns the tensor."""
        return tensor


class FP16Compressor(Compressor):
    """Casts float32 and float64 to float16: 11 bits of precision; overflows above 65504."""

    @staticmethod
    def compress(tensor: Any) -> tuple[Any, Any]:
        """Casts a floating-point tensor wider than 16 bits to float16."""
        return _downcast(tensor, "float16")

    @staticmethod
    def decompress(tensor: Any, ctx: Any) -> Any:
        """Casts the tensor back to its original dtype."""
        return tensor if ctx is None else _cast(tensor, ctx)


class BF16Compressor(FP16Compressor):
    """Casts float32 and float64 to bfloat16: the range of float32 with 8 bits of precision."""

    @staticmethod
    def compress(tensor: Any) -> tuple[Any, Any]:
        """Casts a floating-point tensor wider than 16 bits to bfloat16."""
        return _downcast(tensor, "bfloat16")


class Compression:
    """The built-in compressors. Sums of 16-bit values are accumulated in 32 bits."""

    none = NoneCompressor
    fp16 = FP16Compressor
    bf16 = BF16Compressor


def _downcast(tensor: Any, dtype: str) -> tuple[Any, str | None]:
    original = getattr(tensor.dtype, "name", None) or str(tensor.dtype).removeprefix("torch.")
    is_wide = original in ("float32", "float64")
    return (_cast(tensor, dtype), original) if is_wide else (tensor, None)


def _cast(tensor: Any, dtype: str) -> Any:
    if hasattr(tensor, "astype"):
        return tensor.astype(dtype)
    if hasattr(tensor, "to"):
        return tensor.to(getattr(sys.modules["torch"], dtype))
    return sys.modules["tensorflow"].cast(tensor, dtype)
