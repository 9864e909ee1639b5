"""The padded positions of a call's results, and the arguments that ``padded`` may get wrong."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import numpy
import torch

from hora.cli.verify.worker.session import Session
from hora.torch.divided.balancing.padding import Mask, Padding
from hora.torch.divided.leaves import ARRAYS, Leaf
from hora.torch.divided.options import Options, dim_of
from hora.torch.parts.containers import Path, path_text


def real_elements(
    options: Options, padding: Padding, path: Path, value: Any, rows: Sequence[int] | None = None
) -> torch.Tensor | None:
    """Returns a tensor that broadcasts to a padded result, and is false for its padding.

    ``value`` has all positions, and ``rows`` or else all rows. Returns None for any other result.
    """
    if not isinstance(value, ARRAYS) or value.ndim < 2:
        return None
    if (row_dim := dim_of("out_dims", options.out_dims, path)) is None:
        return None
    row_dim, result = row_dim % value.ndim, None
    for dim, real in padding.real_positions_of_result(path, row_dim, value.shape).items():
        own = real if rows is None else real[list(rows)]
        if own.shape != (value.shape[row_dim], value.shape[dim]):
            return None
        own = own.reshape(*own.shape, *[1] * (value.ndim - 2)).movedim((0, 1), (row_dim, dim))
        result = own if result is None else result & own
    return result


def watch_results(
    session: Session, function: str, options: Options, padding: Padding, results: dict[Path, Any]
) -> None:
    """Records each result of the whole batch whose padded positions will get a gradient."""

    def check(name: str, real: torch.Tensor, gradient: torch.Tensor | None) -> None:
        if gradient is not None and gradient.masked_fill(real.to(gradient.device), 0).any():
            session.step.used_padding.add(name)

    for path, value in results.items():
        if (real := real_elements(options, padding, path, value)) is not None and getattr(
            value, "requires_grad", False
        ):
            value.register_hook(partial(check, f"{path_text('result', path)} of {function}", real))


def without_cut_data(leaf: Leaf, mask: Mask, width: int) -> Leaf | None:
    """Returns a padded argument with plain padding in the positions that a piece removes.

    Returns None if the rows have the same values beyond their lengths, as ``position_ids`` do.
    """
    if leaf.path not in mask.position_dims or (tensor := _as_tensor(leaf.value)) is None:
        return None
    assert leaf.dim is not None
    result = tensor.detach().clone()
    values = result.movedim((leaf.dim, mask.position_dims[leaf.path][-1]), (0, 1))
    lengths = torch.tensor(mask.lengths, device=values.device)
    beyond = torch.arange(mask.width, device=values.device) >= lengths[:, None]
    if not (values != values[lengths.argmin()])[beyond].any():
        return None
    values[:, width:] = values[beyond].flatten().cpu().mode().values.item()
    if isinstance(leaf.value, numpy.ndarray):
        return leaf._replace(value=result.numpy())
    return leaf._replace(value=result.requires_grad_(tensor.requires_grad))


def trimmed_alike(
    leaves: Sequence[Leaf], padding: Padding, widths: Sequence[int]
) -> Iterator[list[Leaf]]:
    """Yields arguments that ``padded`` omits, without a piece's padding: each, and then all."""
    names = padding.not_trimmed(leaves)
    for mask, width in zip(padding.masks, widths, strict=True):
        found = []
        for leaf in (each for each in leaves if each.name in names and width < mask.width):
            dims = [i for i, x in enumerate(leaf.value.shape) if x == mask.width and i != leaf.dim]
            if dims:
                index = (*[slice(None)] * dims[0], slice(width))
                found.append(leaf._replace(value=leaf.value[index]))
        yield from ([each] for each in found)
        if len(found) > 1:
            yield found


def _as_tensor(value: Any) -> torch.Tensor | None:
    if isinstance(value, numpy.ndarray):
        return torch.from_numpy(value.copy()) if value.dtype.kind in "bif" else None
    is_plain = value.layout is torch.strided and not (value.is_quantized or value.is_complex())
    return value if is_plain else None
