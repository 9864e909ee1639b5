"""NumPy reference implementations of the collectives.

The rules are those of ``csrc/hora/kernels/reduce/reduce.h``. Operands are combined in rank order.
16-bit and 8-bit floats accumulate in float32 and are rounded once. Integers are exact before an
average or a scale, and otherwise wrap around.
"""

from __future__ import annotations

import numpy as np
import torch

__all__ = ["alltoall", "bits", "reduce", "rows_of_rank"]

_NARROW = {
    torch.float16, torch.bfloat16, torch.float8_e4m3fn, torch.float8_e5m2,
    torch.float8_e4m3fnuz, torch.float8_e5m2fnuz,
}  # fmt: skip
_TO_INTEGER = np.frompyfunc(int, 1, 1)


def bits(tensor: torch.Tensor) -> np.ndarray:
    """Returns the tensor's bytes in row-major order, for bitwise comparisons."""
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
    flat.copy_(tensor.detach().reshape(-1))
    return flat.view(torch.uint8).numpy()


def reduce(
    tensors: list[torch.Tensor], op: str, prescale: float = 1.0, postscale: float = 1.0
) -> torch.Tensor:
    """Reduces ``tensors``, one per rank, all of the same shape and dtype."""
    dtype = tensors[0].dtype
    if dtype is torch.bool:
        either = op in ("Sum", "Max")
        combine = np.logical_or if either else np.logical_and
        return torch.from_numpy(np.array(combine.reduce([t.numpy() for t in tensors])))
    if dtype.is_complex:
        real, imaginary = (
            reduce([part(t).clone() for t in tensors], op, prescale, postscale)
            for part in (torch.real, torch.imag)
        )
        return torch.complex(real, imaginary)
    if not dtype.is_floating_point:
        return _reduced_integers(tensors, op, prescale, postscale)
    if len(tensors) == 1 and prescale == postscale == 1.0:
        return tensors[0].clone()
    values = [(t.float() if dtype in _NARROW else t).numpy() for t in tensors]
    return torch.from_numpy(np.asarray(_reduced_floats(values, op, prescale, postscale))).to(dtype)


def _reduced_floats(
    values: list[np.ndarray], op: str, prescale: float, postscale: float
) -> np.ndarray:
    number = values[0].dtype.type
    with np.errstate(all="ignore"):
        operands = [v if prescale == 1.0 else v * number(prescale) for v in values]
        result = operands[0]
        for operand in operands[1:]:
            result = _combined(result, operand, op)
        factor = postscale / (len(values) if op == "Average" else 1)
        return result if factor == 1.0 else result * number(factor)


def _combined(a: np.ndarray, b: np.ndarray, op: str) -> np.ndarray:
    if op in ("Sum", "Average"):
        return a + b
    if op == "Product":
        return a * b
    ordered = np.where(a < b, a, b) if op == "Min" else np.where(a > b, a, b)
    return np.where(np.isnan(a), a, ordered)


def _reduced_integers(
    tensors: list[torch.Tensor], op: str, prescale: float, postscale: float
) -> torch.Tensor:
    dtype = tensors[0].numpy().dtype
    limits = np.iinfo(dtype)
    # A type in which sums are exact. For 64 bits, only Python integers are.
    wide = np.dtype(object) if limits.bits == 64 else np.dtype(np.int64)

    def scaled(x: np.ndarray, factor: float) -> np.ndarray:
        if factor == 1.0:
            return x
        whole = _TO_INTEGER(x.astype(np.float64) * factor)
        return np.minimum(np.maximum(whole, limits.min), limits.max).astype(wide)

    def wrapped(x: np.ndarray) -> np.ndarray:
        return (x - limits.min) % (1 << limits.bits) + limits.min

    operands = [scaled(t.numpy().reshape(-1).astype(wide), prescale) for t in tensors]
    total = operands[0]
    for x in operands[1:]:
        if op in ("Sum", "Average"):
            total = total + x
        elif op == "Product":
            total = wrapped(total * x)
        else:
            total = np.minimum(total, x) if op == "Min" else np.maximum(total, x)
    if op == "Average":
        mean = abs(total) // len(operands)
        total = np.where(total >= 0, mean, -mean)
    result = scaled(total, postscale) if postscale != 1.0 else wrapped(total)
    return torch.from_numpy(result.astype(dtype).reshape(tensors[0].shape))


def rows_of_rank(rows: int, rank: int, size: int) -> slice:
    """Returns the rows that a rank receives from a reducescatter; the first ranks get one more."""
    base, remainder = divmod(rows, size)
    first = rank * base + min(rank, remainder)
    return slice(first, first + base + (rank < remainder))


def alltoall(tensors: list[torch.Tensor], splits: list[list[int]], rank: int) -> torch.Tensor:
    """Returns the output of ``rank``. Rank s sends ``splits[s][d]`` rows to rank d."""
    parts = []
    for tensor, rows in zip(tensors, splits, strict=True):
        first = sum(rows[:rank])
        parts.append(tensor[first : first + rows[rank]])
    return torch.cat(parts)
