"""Selects this rank's rows of the arguments, with one node for all that need a gradient."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from hora.torch.divided.arguments.fields import field_rows, whole_tensor
from hora.torch.divided.arguments.tensor_types import channels_last_of
from hora.torch.divided.balancing.division import Division
from hora.torch.divided.gradients.crossings import Entry, Owner
from hora.torch.divided.gradients.ties import Ties
from hora.torch.divided.leaves import Leaf, Samples
from hora.torch.operations.autograd import needs_grad
from hora.torch.parts.containers import Path, flatten, replace
from hora.torch.parts.divided_field import DividedField


def select_rows(
    leaves: Sequence[Leaf], division: Division, owner: Owner, ties: Ties
) -> dict[Path, Any]:
    """Returns the leaves that the function gets in place of the script's, by their paths.

    The tensors inside ``Samples`` count as values that all ranks read.
    """
    items = {
        leaf.path: list(flatten(list(leaf.value)))
        for leaf in leaves
        if isinstance(leaf.value, Samples) and torch.is_grad_enabled()
    }
    inner = {path: [x for x in found if needs_grad(x[1])] for path, found in items.items()}
    sources = [leaf for leaf in leaves if needs_grad(leaf.value)]
    sources += [Leaf(x + y, value, None) for x, found in inner.items() for y, value in found]
    own = _with_gradients(sources, division, owner, ties) if sources else {}
    for leaf in leaves:
        whole = leaf.value
        if found := inner.get(leaf.path):
            whole = Samples(replace(list(whole), [(x, own.pop(leaf.path + x)) for x, _ in found]))
        if isinstance(whole, DividedField) and leaf.dim != 0:
            own[leaf.path] = whole = whole_tensor(whole)
            if leaf.dim is not None:
                own[leaf.path] = _rows_of(whole, leaf.dim, division)
        elif leaf.path not in own and (found or leaf.dim is not None):
            own[leaf.path] = whole if leaf.dim is None else _rows_of(whole, leaf.dim, division)
    assert owner.new_tensors is not None
    owner.new_tensors.add(own.values())  # the rows of a field are older than the call
    owner.new_tensors.add(x for found in items.values() for _, x in found if not needs_grad(x))
    return own


def _rows_of(whole: Any, dim: int, division: Division) -> Any:
    if isinstance(whole, DividedField):
        rows, whole = field_rows(whole, division.sizes, division.order), whole.own_rows
    else:
        rows = division.select(whole, dim)
    if isinstance(whole, torch.Tensor) and (memory_format := channels_last_of(whole)):
        return rows.contiguous(memory_format=memory_format)
    return rows


def _with_gradients(
    sources: Sequence[Leaf], division: Division, owner: Owner, ties: Ties
) -> dict[Path, Any]:
    values = [
        each.value if each.dim is None else _rows_of(each.value.detach(), each.dim, division)
        for each in sources
    ]
    crossing = Entry(owner, [each.dim for each in sources], division)
    outputs, token = crossing.attach(values, [each.value for each in sources])
    ties.add_entry(crossing, token)
    return {each.path: output for each, output in zip(sources, outputs, strict=True)}
