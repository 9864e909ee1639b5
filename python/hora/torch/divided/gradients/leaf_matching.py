"""Decides which leaves of a backward pass are the same tensor on all ranks.

A parameter is identified by its position among those that the function can read. Any other leaf is
identified by its shape and its values, unless the process has an unused copy of it. The leaves that
a call creates never get here, because they belong to a part.
"""

from __future__ import annotations

import functools
import gc
import zlib
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

import torch
from torch import distributed, nn
from torch.nn.parameter import is_lazy

from hora import runtime
from hora._internal.message_text import ranks_text
from hora.errors import MismatchError
from hora.torch.divided import optimizers
from hora.torch.divided.checks.fingerprints import fingerprints_of
from hora.torch.objects import allgather_object
from hora.torch.operations.checksums import checksum
from hora.torch.operations.tensors import PLAIN_TYPES

_NAME = "data_parallel.leaves"
_RANK_OFFSET = 1e9  # exceeds every fingerprint of floating-point numbers


class _State(NamedTuple):
    """What one rank has for one leaf."""

    has_gradient: bool = False  # from this pass
    checksum: int | None = None  # of the gradient, if DDP may have averaged it


class _Other(NamedTuple):
    """A leaf without a position."""

    is_parameter: bool
    description: str
    fingerprint: float
    state: _State

    def is_like(self, other: _Other) -> bool:
        return self[:2] == other[:2] and not abs(self.fingerprint - other.fingerprint) >= 1


def match_leaves(
    readable: Sequence[torch.Tensor], reached: Sequence[torch.Tensor]
) -> list[torch.Tensor]:
    """Returns the leaves that any rank has reached, in the same order on all ranks. Collective.

    Raises:
        MismatchError: A rank cannot find a leaf that another rank has reached.
    """
    reached_ids = set(map(id, reached))
    listed: list[torch.Tensor] = [
        x for x in readable if isinstance(x, nn.Parameter) and not is_lazy(x)
    ]
    unlisted = {id(each): each for each in (*readable, *reached) if not is_lazy(each)}
    for each in listed:
        del unlisted[id(each)]
    others = list(unlisted.values())
    states = tuple(tuple(_state_of(x, id(x) in reached_ids)) for x in (*listed, *others))
    layout = zlib.crc32(repr(list(map(_describe, listed))).encode())
    named = frozenset(map(id, readable))
    unnamed = tuple(id(each) for each in others if id(each) not in named)
    twins = _with_unused_twins(unnamed, named) if unnamed else frozenset()
    described = tuple(
        (isinstance(x, nn.Parameter), _describe(x), _fingerprint(x) + _offset(id(x) in twins))
        for x in others
    )
    own = layout, described, _runs_of(states)
    gathered = allgather_object(own, _NAME)
    distinct = list(dict.fromkeys(gathered))  # usually one item, however many ranks there are
    if any(each[0] != layout for each in distinct):  # the ranks hold different objects
        return match_leaves([x for x in readable if not isinstance(x, nn.Parameter)], reached)
    columns = [[_State(*x) for x, count in runs for _ in range(count)] for _, _, runs in distinct]
    groups = [(leaf, [each[i] for each in columns]) for i, leaf in enumerate(listed)]
    lists = [
        [_Other._make((*x, y)) for x, y in zip(each[1], column[len(listed) :], strict=True)]
        for each, column in zip(distinct, columns, strict=True)
    ]
    position = next(i for i, each in enumerate(distinct) if repr(each) == repr(own))
    for indices in _equal_items(lists):
        found = [
            (x[i], item) for x, i, item in zip(lists, indices, distinct, strict=True) if i >= 0
        ]
        if len(found) == len(lists):
            groups.append((others[indices[position]], [each.state for each, _ in found]))
        elif any(each.state.has_gradient for each, _ in found):
            holders = [item for _, item in found]
            raise _unmatched(found[0][0], [i for i, x in enumerate(gathered) if x in holders])
    return [leaf for leaf, each in groups if _needs_average(each)]


def _state_of(leaf: torch.Tensor, is_reached: bool) -> _State:
    gradient = leaf.grad if is_reached else None
    if gradient is None:
        return _State()
    may_be_equal = distributed.is_available() and distributed.is_initialized()
    has_checksum = may_be_equal and not (gradient.is_sparse or gradient.requires_grad)
    return _State(True, checksum(gradient) if has_checksum else None)


def _runs_of(states: Sequence[tuple[int | None, ...]]) -> tuple[tuple[object, int], ...]:
    return tuple((state, len(list(run))) for state, run in groupby(states))


def _describe(leaf: torch.Tensor) -> str:
    return f"{leaf.dtype} of shape {list(leaf.shape)}"


def _fingerprint(leaf: torch.Tensor) -> float:
    return float(sum(fingerprints_of(leaf.detach())))


@functools.lru_cache(maxsize=64)  # the search is slow
def _with_unused_twins(unnamed: tuple[int, ...], named: frozenset[int]) -> frozenset[int]:
    """Returns the IDs among ``unnamed`` whose values another rank may take for those of a copy.

    The constant parameters of modules do not count, because most models have several equal ones.
    """
    objects = gc.get_objects()
    found = {id(x): x for x in objects if type(x) in PLAIN_TYPES and x.requires_grad and x.is_leaf}
    candidates = [found[key] for key in unnamed if key in found]
    descriptions = set(map(_describe, candidates))
    identified = {*unnamed, *named, *optimizers.hooked_parameters()}
    others = (x for key, x in found.items() if key not in identified and not x.is_nested)
    unused = {_key_of(each) for each in others if _describe(each) in descriptions}
    if not (twins := [each for each in candidates if unused and _key_of(each) in unused]):
        return frozenset()
    modules = (vars(each) for each in objects if issubclass(type(each), nn.Module))
    registered = {id(x) for each in modules for x in each.get("_parameters", {}).values()}
    return frozenset(id(each) for each in twins if id(each) not in registered or _varies(each))


def _key_of(parameter: torch.Tensor) -> tuple[str, int]:
    is_dense = parameter.layout is torch.strided and not parameter.is_meta
    has_values = is_dense and parameter.untyped_storage().nbytes() > 0
    return _describe(parameter), checksum(parameter) if has_values else -1


def _varies(parameter: torch.Tensor) -> bool:
    values = parameter.detach().to_dense().flatten()
    return bool(values.ne(values[0]).any())


def _offset(is_ambiguous: bool) -> float:
    """Returns a term that keeps the fingerprint of an ambiguous leaf from matching."""
    return _RANK_OFFSET * runtime.rank() if is_ambiguous else 0.0


def _equal_items(lists: list[list[_Other]]) -> Iterator[list[int]]:
    """Yields the index of each distinct item in each list, or -1 where it is missing."""
    remaining = [dict(enumerate(each)) for each in lists]
    for first in remaining:
        for item in list(first.values()):
            indices = [next((i for i, x in y.items() if x.is_like(item)), -1) for y in remaining]
            for each, index in zip(remaining, indices, strict=True):
                each.pop(index, None)
            yield indices


def _needs_average(states: Sequence[_State]) -> bool:
    is_equal = states[0].checksum is not None and len(set(states)) == 1
    return not is_equal and any(each.has_gradient for each in states)


def _unmatched(leaf: _Other, ranks: list[int]) -> MismatchError:
    kind = "parameter" if leaf.is_parameter else "leaf tensor"
    return MismatchError(
        f"data_parallel: backward() has reached a {kind} ({leaf.description}) on "
        f"{ranks_text(ranks)} that hora cannot find on the other ranks, so it cannot average the "
        "gradient. Make it a parameter of a module, and pass that module as an argument of the "
        "divided call, or write optimizer = hvd.wrap_optimizer(optimizer, model). If it needs no "
        "gradient, call requires_grad_(False) on it. If only the function needs its gradient, "
        "use x.detach().requires_grad_() there",
        ranks=ranks,
    )
