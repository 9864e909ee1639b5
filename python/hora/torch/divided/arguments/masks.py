"""Reads the masks of one divided call from its arguments, and checks that they cut no real data."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy
import torch

from hora._internal import script_warnings
from hora.errors import UsageError
from hora.torch.divided.arguments.fields import any_of_rows, whole_tensor
from hora.torch.divided.balancing.padding import Mask, Padding
from hora.torch.divided.checks.equal_values import late_checks
from hora.torch.divided.leaves import ARRAYS, Leaf, describe
from hora.torch.divided.options import MaskOptions, Options, Signature, padded_dims
from hora.torch.parts.containers import Path
from hora.torch.parts.divided_field import DividedField

_IGNORED = -100  # the default ignore_index of PyTorch's losses, with which labels are padded
_LABEL_TYPES = torch.int64, torch.int32, torch.int16, torch.int8
_MAX_COPIED_BYTES = 2**18  # a kernel takes longer to launch than the host needs for these bytes


def find_padding(
    options: Options,
    signature: Signature,
    leaves: Sequence[Leaf],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    total: int,
) -> Padding:
    """Returns the masks that a call with ``total`` rows has got, as if all positions were real."""
    found = (_find_mask(each, signature, leaves, arguments, total) for each in options.masks())
    masks = [each for each in found if each is not None]
    _check_overlap(masks, leaves)
    return Padding(masks)


def read_lengths(padding: Padding, leaves: Sequence[Leaf], warned: set[str]) -> Padding:
    """Returns the masks with the lengths of their rows. It waits once for a mask's GPU."""
    masks, labels = padding.masks, [_labels_of(each, leaves) for each in padding.masks]
    if any(each.values.is_cuda for each in masks):
        masks, labels = _on_host(masks, labels)
    return Padding([_with_lengths(*each, warned) for each in zip(masks, labels, strict=True)])


# --- the arguments of a mask ---------------------------------------------------------------------


def _find_mask(
    options: MaskOptions,
    signature: Signature,
    leaves: Sequence[Leaf],
    arguments: tuple[tuple[Any, ...], dict[str, Any]],
    total: int,
) -> Mask | None:
    """Returns None if the call omits the mask or has no positions."""
    dims: dict[Path, tuple[int, ...]] = {}
    if isinstance(options.source, str):
        if (leaf := _mask_leaf(options, signature, leaves)) is None:
            return None
        name, values = leaf.name, whole_tensor(leaf.value)
        if values.ndim > 1:
            dims[leaf.path] = (values.ndim - 1 - (leaf.dim == values.ndim - 1),)
        values = values.movedim(leaf.dim, 0) if leaf.dim else values
    else:
        if (result := options.source(*arguments[0], **arguments[1])) is None:
            return None
        name, values = f"the result of {options.option}", whole_tensor(result)
    is_lengths = values.ndim == 1 and not (values.is_floating_point() or values.dtype is torch.bool)
    if not (values.ndim > 1 or is_lengths) or len(values) != total:
        raise UsageError(
            f"data_parallel: {name} is {describe(values)}. For {total} rows, a mask has the "
            f"shape [{total}, positions] or [{total}, ..., positions] and is nonzero for real "
            f"positions, or has {total} lengths"
        )
    width = _find_padded(options, leaves, name, None if is_lengths else values.shape[-1], dims)
    if not width:
        return None
    if has_attention_shape := values.ndim > 2:
        values = _of_keys(values.flatten(1, -2))
    return Mask(name, values, [width] * total, width, dims, options, has_attention_shape)


def _of_keys(mask: torch.Tensor) -> torch.Tensor:
    """Reduces ``[rows, queries, keys]`` to ``[rows, keys]``. Negative values remain negative."""
    if mask.shape[1] == 1:
        return mask[:, 0]
    return mask.sum(1) if mask.is_floating_point() else mask.any(1)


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
    dims: dict[Path, tuple[int, ...]],
) -> int:
    """Adds the padded arguments of a mask to ``dims``, and returns their number of positions."""
    for leaf in (each for each in leaves if each.value is not None):
        shape = leaf.value.shape if isinstance(leaf.value, ARRAYS) else ()
        for dim in padded_dims(options.padded, leaf.path, leaf.dim or 0):
            is_valid = leaf.dim is not None and -len(shape) <= dim < len(shape)
            if is_valid and width is None:
                width, source = shape[dim], leaf.name
            if not is_valid or dim % len(shape) == leaf.dim or shape[dim] != width:
                raise UsageError(
                    f"data_parallel: padded names {leaf.name}, which is {describe(leaf.value)}, "
                    f"but must have rows, and in dimension {dim} the {width} positions of "
                    f"{source}. Remove it from padded, or give its dimension, as in "
                    f"padded={{{leaf.path[-1].key!r}: 2}}. If it has other lengths, give it its "
                    "own mask in a list of masks"
                )
            dims[leaf.path] = tuple({*dims.get(leaf.path, ()), dim % len(shape)})
    return width or 0


def _check_overlap(masks: Sequence[Mask], leaves: Sequence[Leaf]) -> None:
    for first, second in itertools.combinations(masks, 2):
        for leaf in leaves:
            for dim in first.position_dims.get(leaf.path, ()):
                if dim in second.position_dims.get(leaf.path, ()):
                    raise UsageError(
                        f"data_parallel: dimension {dim} of {leaf.name} belongs to both "
                        f"{first.options.option} and {second.options.option}. In padded, name "
                        "only the arguments that have the lengths of each mask"
                    )


# --- the values of a mask ------------------------------------------------------------------------


def _labels_of(mask: Mask, leaves: Sequence[Leaf]) -> list[Leaf]:
    """Returns the padded arguments that may be labels, because they have signed integers."""
    return [
        each
        for each in leaves
        if each.path in mask.position_dims
        and each.path[-1].key != mask.options.source
        and (
            each.value.dtype.kind == "i"
            if isinstance(each.value, numpy.ndarray)
            else each.value.dtype in _LABEL_TYPES
        )
    ]


def _on_host(
    masks: Sequence[Mask], labels: Sequence[Sequence[Leaf]]
) -> tuple[list[Mask], list[list[Leaf]]]:
    """Copies the masks and their labels from the GPU, with one wait for each device.

    A large tensor of integers is first reduced to the flags that the caller needs of it.
    """
    devices = set()

    def copy(tensor: Any, to_flags: Callable[[torch.Tensor], torch.Tensor]) -> Any:
        if not _is_on_gpu(tensor) or isinstance(tensor, DividedField):
            return tensor
        devices.add(tensor.device)
        if tensor.nbytes > _MAX_COPIED_BYTES and tensor.ndim > 1 and not tensor.is_floating_point():
            tensor = to_flags(tensor)
        return tensor.detach().to("cpu", non_blocking=True)

    copies = (
        [each._replace(values=copy(each.values, torch.Tensor.bool)) for each in masks],
        [[x._replace(value=copy(x.value, _is_ignored)) for x in each] for each in labels],
    )
    for each in devices:
        torch.cuda.current_stream(each).synchronize()
    return copies


def _is_ignored(labels: Any) -> Any:
    return labels if labels.dtype in (torch.bool, bool) else labels == _IGNORED


def _lengths_of(mask: Mask) -> torch.Tensor:
    """Returns each row's length up to its last real position. NumPy is several times faster."""
    if mask.values.ndim == 1:
        return mask.values
    if mask.has_attention_shape and mask.values.is_floating_point() and mask.values.min() < 0:
        raise UsageError(
            f"data_parallel: {mask.name} has negative values, as an additive mask has, but must be "
            "nonzero for real positions. Pass a function that converts it, as in mask=lambda x, "
            'bias: bias == 0, and name both arguments, as in padded={"x": 1, "bias": -1}'
        )
    flags = mask.values.bool().numpy()
    return torch.from_numpy((mask.width - flags[:, ::-1].argmax(1)) * flags.any(1))


def _cuts_labels(value: Any, dims: tuple[int, int], lengths: torch.Tensor) -> Any:
    """Returns whether labels, or their flags, have both -100 and other values beyond the lengths.

    The result is a bool, or a tensor on the device of the labels.
    """
    if _is_on_gpu(value) or isinstance(value, DividedField):
        return any_of_rows(partial(_values_beyond, dims), value == _IGNORED, dims[0], lengths).all()
    is_plain = type(value) is torch.Tensor and value.layout is torch.strided
    ignored = numpy.asarray(_is_ignored(value.numpy() if is_plain else value))
    if not numpy.count_nonzero(ignored):
        return False
    ignored = ignored if dims == (0, 1) else numpy.moveaxis(ignored, dims, (0, 1))
    rest = ignored[numpy.arange(ignored.shape[1]) >= lengths.numpy()[:, None]]
    return 0 < numpy.count_nonzero(rest) < rest.size


def _values_beyond(
    dims: tuple[int, int], flags: torch.Tensor, lengths: torch.Tensor
) -> torch.Tensor:
    """Returns whether any flag beyond the lengths is true, and whether any is false.

    ``dims`` are the dimensions of the rows and of the positions.
    """
    flags = flags.movedim(dims, (-2, -1))
    if flags.is_cuda:  # a copy to the GPU needs no wait
        lengths = lengths.contiguous().pin_memory().to(flags.device, non_blocking=True)
    beyond = torch.arange(flags.shape[-1], device=flags.device) >= lengths[:, None]
    return torch.stack([(flags & beyond).any(), (~flags & beyond).any()])


def _is_on_gpu(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.is_cuda


def _with_lengths(mask: Mask, labels: Sequence[Leaf], warned: set[str]) -> Mask:
    """Checks what a mask on the host would remove, and returns it with the lengths that remain."""
    by_row = _lengths_of(mask)
    lengths: list[int] = by_row.tolist()
    if min(lengths) < 0 or max(lengths) > mask.width:
        raise UsageError(
            f"data_parallel: {mask.name} has lengths from {min(lengths)} to {max(lengths)}, but "
            f"the padded arguments have {mask.width} positions. Count the lengths in these "
            "positions"
        )
    if {0, mask.width}.issuperset(lengths):  # an inverted mask is empty for the longest rows
        if mask.values.ndim == 2 and mask.options.option not in warned and not mask.values.all():
            warned.add(mask.options.option)
            _warn_of_kept_padding(mask.name)
        return mask._replace(lengths=[mask.width] * len(lengths))
    for leaf in labels:
        for dim in mask.position_dims[leaf.path]:
            is_cut = _cuts_labels(leaf.value, (leaf.dim or 0, dim), by_row)
            if _is_on_gpu(is_cut):
                check = partial(_check_labels, "in an earlier call, ", mask.name, leaf.name)
                late_checks.add(is_cut.view(1, 1), check)
            else:
                _check_labels("", mask.name, leaf.name, [[bool(is_cut)]])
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
