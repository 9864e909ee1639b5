"""Gives a gradient one layout on all ranks: sparse and dense ones use different operations."""

from __future__ import annotations

from itertools import compress, repeat
from operator import attrgetter

from hora.process_sets import ProcessSet
from hora.torch.optimizer.reducer.parameter_state import ParameterState
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch.optimizer.reducer.votes import ParameterVote
from hora.torch.optimizer.replica_check import allreduce_max

_MAX_DIMS = 64  # of a tensor in PyTorch


def sparse_gradients(parameters: TrackedParameters) -> dict[int, int]:
    """Returns the number of sparse dimensions of each sparse gradient, by index."""
    gradients = map(attrgetter("grad"), parameters.parameters)
    are_sparse = map(getattr, gradients, repeat("is_sparse"), repeat(False))
    return {each.index: _sparse_dim(each) for each in compress(parameters.states, are_sparse)}


def agree_on_layouts(
    parameters: TrackedParameters, combined: ParameterVote, process_set: ProcessSet
) -> None:
    """Selects the layout that the sum of the ranks' gradients would have in one process.

    Collective if a gradient is sparse on some rank, and is not sparse in rows on all that have it.
    """
    states = parameters.states
    was_sparse = (each.index for each in filter(attrgetter("sparse_dim"), states))
    dims = dict.fromkeys(combined.not_in_rows.intersection(was_sparse), 0)
    dims |= dict.fromkeys(combined.sparse, 1)
    if mixed := sorted(combined.sparse & combined.not_in_rows, key=parameters.names.__getitem__):
        own = [number for index in mixed for number in _bounds(states[index])]
        maxima = allreduce_max(own, process_set, parameters.key("sparse dimensions()"))
        for index, most, rest in zip(mixed, maxima[::2], maxima[1::2], strict=True):
            # A hook that has sent the rows on another rank cannot take them back.
            dims[index] = most if most == _MAX_DIMS - rest or index in combined.gathered else 0
    for index, sparse_dim in dims.items():
        if not parameters.sender.is_sent(index):
            _convert(states[index], sparse_dim)


def _sparse_dim(state: ParameterState) -> int:
    gradient = state.parameter.grad
    return gradient.sparse_dim() if gradient is not None and gradient.is_sparse else 0


def _bounds(state: ParameterState) -> tuple[int, int]:
    """Returns two numbers whose maxima over the ranks give the most and the fewest dimensions."""
    dims = _sparse_dim(state)
    return (0, 0) if state.parameter.grad is None else (dims, _MAX_DIMS - dims)


def _convert(state: ParameterState, sparse_dim: int) -> None:
    state.sparse_dim = sparse_dim  # of the zeros that replace a missing gradient
    gradient = state.parameter.grad
    if gradient is not None and _sparse_dim(state) != sparse_dim:
        dense = gradient.to_dense()
        state.parameter.grad = dense.to_sparse(sparse_dim) if sparse_dim else dense
