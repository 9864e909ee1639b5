"""Reads the masks of one divided call from its arguments, and checks that they cut no real data."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch

from hora._internal import script_warnings
from hora.errors import UsageError
from hora.torch.divided.arguments.fields import any_of_rows, whole_tensor
from hora.torch.divided.balancing.padding import Mask, Padding
from hora.torch.divided.checks.equal_values import late_checks
from hora.torch.divided.leaves import ARRAYS, Leaf, describe
from hora.torch.divided.options import MaskOptions, Options, Signature, positions_of
from hora.torch.parts.containers import Path
from hora.torch.parts.divided_field import DividedField

_IGNORED = -100  # the default ignore_index of PyTorch's losses, with which labels are padded


def find_padding(
    options: Options,
    signature: Signature,
    leaves: Sequence[Leaf],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    total: int,
) -> Padding:
    """Reads the masks of a call with ``total`` rows, except those that the call omits.

    If any mask is on a GPU, it waits for that GPU once.
    """
    found = (_find_mask(each, signature, leaves, arguments, total) for each in options.masks())
    masks = [each for each in found if each is not None]
    _check_overlap(masks, leaves)
    readings = [_start_reading(each, leaves) for each in masks]
    if any(each.values.is_cuda for each in masks):
        readings = _on_host(readings)
    pairs = zip(masks, readings, strict=True)
    return Padding([_with_lengths(*each, options.warned) for each in pairs])


# --- the arguments of a mask ---------------------------------------------------------------------


def _find_mask(
    options: MaskOptions,
    signature: Signature,
    leaves: Sequence[Leaf],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    total: int,
) -> Mask | None:
    """Returns a mask without its lengths, or None if the call omits it or has no positions."""
    dims: dict[Path, int] = {}
    if isinstance(options.source, str):
        if (leaf := _mask_leaf(options, signature, leaves)) is None:
            return None
        name, values = leaf.name, whole_tensor(leaf.value).movedim(leaf.dim or 0, 0)
        if values.ndim == 2:
            dims[leaf.path] = 1 - (leaf.dim or 0)
    else:
        if (result := options.source(*arguments[0], **arguments[1])) is None:
            return None
        name, values = f"the result of {options.option}", whole_tensor(result)
    is_lengths = values.ndim == 1 and not (values.is_floating_point() or values.dtype is torch.bool)
    if not (values.ndim == 2 or is_lengths) or len(values) != total:
        raise UsageError(
            f"data_parallel: {name} is {describe(values)}. For {total} rows, a mask has the "
            f"shape [{total}, positions] and is nonzero for real positions, or has {total} "
            "lengths"
        )
    width = _find_padded(options, leaves, name, None if is_lengths else values.shape[1], dims)
    return Mask(name, values, [], width, dims, options) if width else None


def _mask_leaf(options: MaskOptions, signature: Signature, leaves: Sequence[Leaf]) -> Leaf | None:
    """Returns None if the call omits the mask."""
    found = [each for each in leaves if each.path[-1].key == options.source]
    if not found and options.source not in signature.names:
        names = ", ".join(each.name for each in leaves)
        raise UsageError(
            f"data_parallel: {options.option}={options.source!r} is neither a parameter nor a key "
            f"in the arguments, which are: {names}. Pass one of these names, or a function of the "
            "arguments"
        )
    if len(found) > 1:
        raise UsageError(
            f"data_parallel: {options.option}={options.source!r} names both {found[0].name} and "
            f"{found[1].name}. Pass a list with one function for each, which returns that mask"
        )
    if found and found[0].dim is None and found[0].value is not None:
        raise UsageError(
            f"data_parallel: the mask {found[0].name} is {describe(found[0].value)}, and is "
            "not divided. Pass a tensor with one row per sample, or a function as mask"
        )
    return found[0] if found and found[0].dim is not None else None


def _find_padded(
    options: MaskOptions,
    leaves: Sequence[Leaf],
    source: str,
    width: int | None,
    dims: dict[Path, int],
) -> int:
    """Adds the padded arguments of a mask to ``dims``, and returns their number of positions."""
    for leaf in leaves:
        positions = positions_of(options.padded, leaf.path, leaf.dim or 0)
        if positions is None or leaf.value is None:
            continue
        dim, shape = positions.dim, leaf.value.shape if isinstance(leaf.value, ARRAYS) else ()
        is_valid = leaf.dim is not None and -len(shape) <= dim < len(shape)
        if is_valid and width is None:
            width, source = shape[dim], leaf.name
        if not is_valid or dim % len(shape) == leaf.dim or shape[dim] != width:
            raise UsageError(
                f"data_parallel: padded names {leaf.name}, which is {describe(leaf.value)}, "
                f"but must have rows, and in dimension {dim} the {width} positions of "
                f"{source}. Remove it from padded, or give its dimension, as in "
                f"padded={{{leaf.path[-1].key!r}: 2}}. If it has other lengths, give it its own "
                "mask in a list of masks"
            )
        dims[leaf.path] = dim % len(shape)
    return width or 0


def _check_overlap(masks: Sequence[Mask], leaves: Sequence[Leaf]) -> None:
    for first, second in itertools.combinations(masks, 2):
        for leaf in leaves:
            dim = first.position_dims.get(leaf.path)
            if dim is not None and dim == second.position_dims.get(leaf.path):
                raise UsageError(
                    f"data_parallel: dimension {dim} of {leaf.name} belongs to both "
                    f"{first.options.option} and {second.options.option}. In padded, name only "
                    "the arguments that have the lengths of each mask"
                )


# --- the values of a mask ------------------------------------------------------------------------


class _Reading(NamedTuple):
    """What the values of a mask and of its arguments show, each on the device of those values."""

    lengths: torch.Tensor  # of each row, up to its last real position
    has_zeros: torch.Tensor | None  # only for a GPU, because it would need a further wait later
    cut_labels: dict[str, Any]  # by argument, whether the lengths cut labels: a bool or a tensor


def _start_reading(mask: Mask, leaves: Sequence[Leaf]) -> _Reading:
    """Waits for no GPU. On the CPU it uses NumPy, which is several times faster for a batch."""
    lengths, has_zeros = mask.values, None
    if lengths.ndim == 2 and lengths.is_cuda:
        real = lengths.ne(0)
        lengths = (real * torch.arange(1, mask.width + 1, device=real.device)).amax(1)
        has_zeros = ~real.all()
    elif lengths.ndim == 2:
        flags = lengths.bool().numpy()
        lengths = torch.from_numpy((mask.width - flags[:, ::-1].argmax(1)) * flags.any(1))
    cut_labels = {}
    for leaf in leaves:
        dim = mask.position_dims.get(leaf.path)
        if dim is not None and leaf.dim is not None and leaf.path[-1].key != mask.options.source:
            cut_labels[leaf.name] = _cuts_labels(leaf.value, (leaf.dim, dim), lengths)
    return _Reading(lengths, has_zeros, cut_labels)


def _cuts_labels(value: Any, dims: tuple[int, int], lengths: torch.Tensor) -> Any:
    """Returns whether an argument has both -100 and other values beyond the lengths."""
    if type(value) is torch.Tensor and value.dtype is torch.int64 and not value.is_cuda:
        value = value.numpy()
    if not (value.dtype.kind in "if" if isinstance(value, numpy.ndarray) else value.is_signed()):
        return False
    ignored = value == _IGNORED
    if isinstance(ignored, numpy.ndarray) or not (
        ignored.is_cuda or isinstance(value, DividedField)
    ):
        ignored = numpy.asarray(ignored)
        if not numpy.count_nonzero(ignored):
            return False
        if not lengths.is_cuda:
            ignored = ignored if dims == (0, 1) else numpy.moveaxis(ignored, dims, (0, 1))
            rest = ignored[numpy.arange(ignored.shape[1]) >= lengths.numpy()[:, None]]
            return 0 < numpy.count_nonzero(rest) < rest.size
        ignored = torch.from_numpy(ignored)
    return any_of_rows(partial(_values_beyond, dims), ignored, dims[0], lengths).all()


def _values_beyond(
    dims: tuple[int, int], flags: torch.Tensor, lengths: torch.Tensor
) -> torch.Tensor:
    """Returns whether any flag beyond the lengths is true, and whether any is false.

    ``dims`` are the dimensions of the rows and of the positions.
    """
    flags = flags.movedim(dims, (-2, -1))
    if lengths.is_cuda != flags.is_cuda:  # a copy to the GPU needs no wait
        device = lengths.device if lengths.is_cuda else flags.device
        flags, lengths = (
            x if x.is_cuda else x.contiguous().pin_memory().to(device, non_blocking=True)
            for x in (flags, lengths)
        )
    beyond = torch.arange(flags.shape[-1], device=flags.device) >= lengths.to(flags.device)[:, None]
    return torch.stack([(flags & beyond).any(), (~flags & beyond).any()])


def _is_on_gpu(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.is_cuda


def _on_host(readings: Sequence[_Reading]) -> list[_Reading]:
    """Copies all values from the GPU at once."""

    def tensors(each: _Reading) -> Iterator[Any]:
        found = each.lengths, each.has_zeros, *each.cut_labels.values()
        return filter(_is_on_gpu, found)

    def take(tensor: Any) -> Any:
        return next(copies).view(tensor.shape) if _is_on_gpu(tensor) else tensor

    on_gpu = [x for each in readings for x in tensors(each)]
    joined = torch.cat([x.reshape(-1).to(on_gpu[0].device, torch.int64) for x in on_gpu])
    copies = iter(torch.split(joined.cpu(), [x.numel() for x in on_gpu]))
    return [
        _Reading(take(lengths), take(has_zeros), {name: take(x) for name, x in cut_labels.items()})
        for lengths, has_zeros, cut_labels in readings
    ]


def _with_lengths(mask: Mask, reading: _Reading, warned: set[str]) -> Mask:
    """Checks what a mask would remove, and returns it with the lengths that must remain."""
    lengths: list[int] = reading.lengths.tolist()
    if min(lengths) < 0 or max(lengths) > mask.width:
        raise UsageError(
            f"data_parallel: {mask.name} has lengths from {min(lengths)} to {max(lengths)}, but "
            f"the padded arguments have {mask.width} positions. Count the lengths in these "
            "positions"
        )
    if {0, mask.width}.issuperset(lengths):  # an inverted mask is empty for the longest rows
        if mask.values.ndim == 2 and mask.options.option not in warned:
            has_zeros = reading.has_zeros
            if not mask.values.all() if has_zeros is None else has_zeros:
                warned.add(mask.options.option)
                _warn_of_kept_padding(mask.name)
        return mask._replace(lengths=[mask.width] * len(lengths))
    for name, is_cut in reading.cut_labels.items():
        if _is_on_gpu(is_cut):
            check = partial(_check_labels, "in an earlier call, ", mask.name, name)
            late_checks.add(is_cut.view(1, 1), check)
        else:
            _check_labels("", mask.name, name, [[bool(is_cut)]])
    return mask._replace(lengths=lengths)


def _warn_of_kept_padding(mask: str) -> None:
    script_warnings.warn(
        f"data_parallel: every row of {mask} is empty or ends in a real position, so the call "
        "removes no padding. A mask must be nonzero for real positions. If it is inverted, as "
        "src_key_padding_mask is, pass a function that inverts it, as in mask=lambda src, "
        "src_key_padding_mask: src_key_padding_mask == 0, and name both arguments in padded. If "
        'the padding is on the left, pad on the right, as with padding_side="right"'
    )


def _check_labels(when: str, mask: str, argument: str, is_cut: list[list[float]]) -> None:
    if is_cut[0][0]:
        raise UsageError(
            f"data_parallel: {when}{argument} has both {_IGNORED} and other values beyond the "
            f"lengths of {mask}, so removing the padding cuts real labels. Give it its own mask, "
            'as in mask=["attention_mask", is_label], padded=[["input_ids"], ["labels"]], where '
            f"is_label is a function of the arguments that returns labels != {_IGNORED}. Or remove "
            "it from padded"
        )
