"""The arguments of one divided call: their rows, and this rank's pieces of them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from typing import Any

import numpy
import torch
from torch.nn.utils.rnn import PackedSequence

from hora.errors import UsageError
from hora.torch.divided.arguments.dims_advice import dimension_error, in_dims_text, rows_error
from hora.torch.divided.arguments.masks import find_padding, read_lengths
from hora.torch.divided.arguments.tensor_types import with_subclass_of
from hora.torch.divided.balancing.division import Division, Piece
from hora.torch.divided.balancing.padding import NO_PADDING, Padding
from hora.torch.divided.checks.whole_lists import Guard, is_long_list_of_scalars
from hora.torch.divided.history import History
from hora.torch.divided.leaves import Leaf, Samples, describe, has_leaves, leaves_of
from hora.torch.divided.options import KEYWORD, Options, Signature, dim_of
from hora.torch.parts.containers import Path, Step, flatten, replace
from hora.torch_patches.dynamo import has_compiled_code

_BLOCK_MASK_REMEDY = (
    "Pass the tensors from which {} is built, and call create_block_mask inside the function. If "
    "the mask does not depend on the row, build it with B=None"
)


class Arguments:
    """The whole arguments of one call.

    Attributes:
        leaves: Their values, in an order that is equal on all ranks.
        padding: The masks and the padded arguments, once ``read_masks`` has found them.
    """

    def __init__(
        self, options: Options, signature: Signature, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._options = options
        self._signature = signature
        self._args, self._kwargs = args, kwargs
        names = signature.positional
        self._steps = [
            Step(i, names[i] if i < len(names) else f"args[{i}]") for i in range(len(args))
        ]
        last = len(options.in_dims) if isinstance(options.in_dims, Sequence) else 0
        self._steps += [Step(names.index(x) if x in names[:last] else KEYWORD, x) for x in kwargs]
        roots = list(zip(self._steps, (*args, *kwargs.values()), strict=True))
        roots[len(args) :] = sorted(roots[len(args) :], key=lambda root: root[0].key)
        self.leaves = [
            _leaf(path, value, dim_of("in_dims", options.in_dims, path), options)
            for step, root in roots
            for path, value in leaves_of(root, "in_dims", options.in_dims, (step,), _has_leaves)
        ]
        for leaf in self.leaves:
            if leaf.dim and not 0 < leaf.dim < leaf.value.ndim:
                raise dimension_error(self.leaves, options.in_dims, leaf, describe(leaf.value))
        self.padding = NO_PADDING

    def describe(self) -> dict[str, str]:
        """Returns the types and shapes, which must be equal on all ranks."""
        return {each.name: describe(each.value) for each in self.leaves}

    def count_rows(self) -> int:
        """Returns the number of rows of the batch."""
        divided = [each for each in self.leaves if each.dim is not None]
        if not divided:
            found = ", ".join(f"{name} is {text}" for name, text in self.describe().items())
            raise UsageError(
                f"data_parallel: no argument has rows to divide ({found or 'there are none'}). "
                "Pass the batch as tensors or arrays, in lists, tuples, mappings or dataclasses, "
                "or as hvd.Samples(items). To run a module undivided, call its attribute module"
            )
        if len({each.rows for each in divided}) > 1:
            raise rows_error(self.leaves, self._options.in_dims)
        return divided[0].rows

    def guard_lists(self, total: int, history: History) -> dict[Path, Guard]:
        """Returns the guards of the long lists of scalars that may have one item per row."""
        return {
            each.path: Guard.of(each.value, partial(self._explain_list, each))
            for each in self._lists_per_row(total, history)
            if is_long_list_of_scalars(each.value)
        }

    def lists_to_watch(self, total: int, history: History) -> list[Leaf]:
        """Returns the other lists that may have one item per row, with the inner ones first."""
        found = self._lists_per_row(total, history) if total > 1 else ()
        others = (each for each in found if not is_long_list_of_scalars(each.value))
        return [each for each in others if not _may_be_compiled_constant(each, history)]

    def converted(
        self,
        given: tuple[list[Any], dict[str, Any]],
        leaves: Sequence[Leaf],
        convert: Callable[[Leaf, Any], Any],
    ) -> tuple[list[Any], dict[str, Any]]:
        """Returns a piece's arguments with other values at the paths of ``leaves``, in turn."""
        roots = dict(zip(self._steps, (*given[0], *given[1].values()), strict=True))
        for leaf in leaves:
            step, path = leaf.path[0], leaf.path[1:]
            roots[step] = replace(roots[step], [(path, convert(leaf, _at(roots[step], path)))])
        return self._as_arguments(list(roots.values()))

    def _lists_per_row(self, total: int, history: History) -> Iterator[Leaf]:
        """Yields the lists without rows that have had one item per row in every call."""
        for each in self._whole_lists:
            if len(each.value) != total:
                history.constant_lists.add(each.name)
            elif each.name not in history.constant_lists:
                yield each

    @cached_property
    def _whole_lists(self) -> list[Leaf]:
        """The lists and tuples that hold no rows, unless ``in_dims`` gives them None."""
        dims = self._options.in_dims
        whole = [x.path for x in self.leaves if x.dim is None]
        paths = _with_prefixes(x for x in whole if dim_of("in_dims", dims, x) is not None)
        if not paths:
            return []
        with_rows = _with_prefixes(each.path for each in self.leaves if each.dim is not None)
        roots = dict(zip(self._steps, (*self._args, *self._kwargs.values()), strict=True))
        found = (Leaf(x, _at(roots[x[0]], x[1:]), None) for x in paths if x not in with_rows)
        lists = (each for each in found if type(each.value) in (list, tuple))
        return sorted(lists, key=lambda each: -len(each.path))

    def _explain_list(self, leaf: Leaf) -> str:
        option = in_dims_text(self.leaves, self._options.in_dims, {leaf.path: None})
        return (
            f"data_parallel: the function reads {leaf.name}, a {type(leaf.value).__name__} with "
            f"{len(leaf.value)} items for as many rows, which every rank gets whole. If it has one "
            f"item per row, pass hvd.Samples({leaf.name}). If it is a constant, pass {option}"
        )

    def device(self) -> torch.device:
        """Returns the GPU of the first argument that is on one, or else the CPU."""
        tensors = (each.value for each in self.leaves if isinstance(each.value, torch.Tensor))
        return next((each.device for each in tensors if each.is_cuda), torch.device("cpu"))

    def read_masks(self, total: int, *, keeps_padding: bool = False) -> Padding:
        """Sets and returns ``padding``, given the number of rows.

        It waits for a mask's GPU, unless the caller keeps all padding and thus needs no lengths.
        """
        if total and self._options.mask is not None:
            given = self._args, self._kwargs
            self.padding = find_padding(self._options, self._signature, self.leaves, given, total)
            if not keeps_padding:
                self.padding = read_lengths(self.padding, self.leaves, self._options.warned)
        return self.padding

    def pieces(
        self, leaves: Sequence[Leaf], division: Division, own: dict[Path, Any]
    ) -> Iterator[tuple[list[Any], dict[str, Any]]]:
        """Yields the positional and keyword arguments of each piece.

        ``leaves`` has the dimensions of the rows, and ``own`` has this rank's rows.
        """
        for piece in division.pieces:
            by_root: dict[Step, list[tuple[Path, Any]]] = {}
            for leaf in leaves:
                if leaf.path in own:
                    value = self._piece_of(leaf, own[leaf.path], piece)
                    if isinstance(value, torch.Tensor):
                        value = with_subclass_of(leaf.value, value)
                    by_root.setdefault(leaf.path[0], []).append((leaf.path[1:], value))
            roots = zip(self._steps, (*self._args, *self._kwargs.values()), strict=True)
            yield self._as_arguments([replace(root, by_root.get(step, ())) for step, root in roots])

    def _as_arguments(self, values: list[Any]) -> tuple[list[Any], dict[str, Any]]:
        count = len(self._args)
        return values[:count], dict(zip(self._kwargs, values[count:], strict=True))

    def _piece_of(self, leaf: Leaf, rows: Any, piece: Piece) -> Any:
        if leaf.dim is None:
            return rows
        own = slice(piece.first, piece.first + piece.size)
        if isinstance(leaf.value, Samples):
            return Samples(rows[own])
        kept = self.padding.kept_positions(leaf.path, piece.widths)
        if piece.size == rows.shape[leaf.dim] and not kept:
            return rows
        index = [slice(None)] * rows.ndim
        index[leaf.dim] = own
        for dim, width in kept.items():
            index[dim] = slice(width)
        view = rows[tuple(index)]
        return view.clone() if isinstance(view, torch.Tensor) else view.copy()


def _leaf(path: Path, value: Any, dim: int | None, options: Options) -> Leaf:
    if isinstance(value, Samples):
        return Leaf(path, value, None if dim is None else 0)
    if dim is not None and (remedy := _remedy_for_indivisible(value, options)):
        name = Leaf(path, value, None).name
        raise UsageError(
            f"data_parallel: {name} is {describe(value)}, whose rows cannot be divided. "
            f"{remedy.format(name)}. If it is equal for all rows, give it the item None in in_dims"
        )
    if dim is None or not isinstance(value, (torch.Tensor, numpy.ndarray)) or not value.ndim:
        return Leaf(path, value, None)
    return Leaf(path, value, dim % value.ndim if -value.ndim <= dim < value.ndim else dim)


def _with_prefixes(paths: Iterable[Path]) -> dict[Path, None]:
    """Returns the paths and those of their containers, each once."""
    return {each[:end]: None for each in paths for end in range(1, len(each) + 1)}


def _at(value: Any, path: Path) -> Any:
    for step in path:
        value = getattr(value, step.key) if step.is_field else value[step.key]
    return value


def _may_be_compiled_constant(leaf: Leaf, history: History) -> bool:
    """Returns whether ``torch.compile`` is in use, and a list has had the same numbers so far.

    A compiled graph cannot pass a subclass of ``list`` or ``tuple`` to an operator.
    """
    if not has_compiled_code():
        return False
    items = flatten(leaf.value, lambda x: isinstance(x, (list, tuple)))
    if not all(isinstance(x, (int, float, type(None))) for _, x in items):
        return False
    text = repr(leaf.value)
    if history.first_numbers.setdefault(leaf.name, text) != text:
        history.first_numbers[leaf.name] = ""
    return bool(history.first_numbers[leaf.name])


def _has_leaves(value: Any) -> bool:
    return has_leaves(value) and not is_long_list_of_scalars(value)


def _is_block_mask(value: Any) -> bool:
    module = sys.modules.get("torch.nn.attention.flex_attention")  # its import takes seconds
    return isinstance(value, getattr(module, "BlockMask", ()))


def _remedy_for_indivisible(value: Any, options: Options) -> str:
    """Returns how to pass a value whose rows cannot be selected, with {} for its name, or ""."""
    if isinstance(value, PackedSequence):
        return (
            "Pass the results of pad_packed_sequence({}, batch_first=True), and call "
            "pack_padded_sequence inside the function"
        )
    if not isinstance(value, torch.Tensor):
        is_per_row = _is_block_mask(value) and len(value.shape) == 4 and value.shape[0] > 1
        return _BLOCK_MASK_REMEDY if is_per_row else ""
    if value.is_nested:
        return "Pass hvd.Samples({}.unbind()), and nest them again inside the function"
    if value.is_quantized and options.mask and value.qscheme() != torch.per_tensor_affine:
        return "Pass {}.dequantize()"  # index_select rejects it
    if value.layout in (torch.strided, torch.sparse_coo):
        return ""
    conversion = "to_dense" if value.is_mkldnn else "to_sparse_coo"
    return f"Pass {{}}.{conversion}(), and convert it back inside the function"
