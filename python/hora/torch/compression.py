"""Horovod's compressors, which cast tensors to 16 bits for the transfer."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch

from hora.compression import Compressor, NoneCompressor

__all__ = ["Compression", "Compressor"]


def _downcast(tensor: torch.Tensor, dtype: torch.dtype) -> tuple[torch.Tensor, Any]:
    wide = tensor.is_floating_point() and tensor.dtype.itemsize > dtype.itemsize
    return (tensor.to(dtype), tensor.dtype) if wide else (tensor, None)


class FP16Compressor(Compressor):
    """Casts float32 and float64 to float16: 11 bits of precision; overflows above 65504."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        """Casts a floating-point tensor wider than 16 bits to float16."""
        return _downcast(tensor, torch.float16)

    @staticmethod
    def decompress(tensor: torch.Tensor, ctx: Any) -> torch.Tensor:
        """Casts the tensor back to its original dtype."""
        return tensor if ctx is None else tensor.to(ctx)


class BF16Compressor(FP16Compressor):
    """Casts float32 and float64 to bfloat16: the range of float32 with 8 bits of precision."""

    @staticmethod
    def compress(tensor: torch.Tensor) -> tuple[torch.Tensor, Any]:
        """Casts a floating-point tensor wider than 16 bits to bfloat16."""
        return _downcast(tensor, torch.bfloat16)


class Compression:
    """The built-in compressors. Sums of 16-bit values accumulate in 32 bits, except on NCCL."""

    none = NoneCompressor
    fp16 = FP16Compressor
    bf16 = BF16Compressor


def run_compressed(
    compression: Any, tensors: Iterable[torch.Tensor], run: Callable[[list[torch.Tensor]], Any]
) -> list[torch.Tensor]:
    """Calls ``run`` with the compressed tensors, and decompresses its result for each of them."""
    pairs = [compression.compress(tensor) for tensor in tensors]
    results = zip(run([payload for payload, _ in pairs]), pairs, strict=True)
    return [compression.decompress(result, context) for result, (_, context) in results]
