"""The assignment of parameters to the ranks of a host, and their shared memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import pairwise
from typing import NamedTuple

import torch

from hora.torch.algorithms.sharded.host_group import HostGroup
from hora.torch.algorithms.sharded.shared_gradients import SharedGradients
from hora.torch.operations.tensors import gradient_dtype

# Parameters are cut at multiples of this, so that each element takes the same vectorized code path,
# and is rounded in the same way, as in an update of the whole parameter.
_ALIGNMENT = 64
# The elements that one thread updates at a time. The optimizer's passes over a chunk should hit the
# cache, but each chunk costs a call of every operator. A fused optimizer makes only one pass.
_CHUNK = 1 << 18
# The chunks that are reduced together and then passed to one call of the optimizer.
_CHUNKS_PER_BATCH = 16


class Piece(NamedTuple):
    """A range of the elements of a parameter. Only contiguous parameters have several pieces."""

    parameter: torch.Tensor
    start: int
    stop: int
    is_whole: bool

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        """Returns this range of a tensor that has the parameter's shape."""
        return tensor if self.is_whole else tensor.reshape(-1)[self.start : self.stop]


def assign(parameters: Sequence[torch.Tensor], ranks: int, *, splits: bool) -> list[list[Piece]]:
    """Returns the pieces of each rank, with about equal numbers of elements.

    With ``splits``, each rank gets a consecutive range. Otherwise it gets whole parameters.
    """
    pieces: list[list[Piece]] = [[] for _ in range(ranks)]
    if not splits:
        loads = [0] * ranks
        for parameter in sorted(parameters, key=torch.numel, reverse=True):
            rank = loads.index(min(loads))
            pieces[rank].append(_piece(parameter, 0, parameter.numel()))
            loads[rank] += parameter.numel()
        return pieces
    total = sum(map(torch.numel, parameters))
    offset = 0
    for parameter in parameters:
        count = parameter.numel()
        if count <= _ALIGNMENT or not parameter.is_contiguous():
            rank = (offset + count // 2) * ranks // (total + 1)
            pieces[rank].append(_piece(parameter, 0, count))
        else:
            bounds = (total * rank // ranks - offset for rank in range(ranks))
            cuts = [min(max(bound // _ALIGNMENT * _ALIGNMENT, 0), count) for bound in bounds]
            for own, start, stop in zip(pieces, cuts, [*cuts[1:], count], strict=True):
                if start < stop:
                    own.append(_piece(parameter, start, stop))
        offset += count
    return pieces


class Share(NamedTuple):
    """A piece that this rank updates, with its views of the shared memory."""

    piece: Piece
    values: torch.Tensor
    gradients: list[torch.Tensor]  # of the other ranks; empty if the layout has no gradient buffers


class ShardLayout:
    """This rank's share of the update, and the shared memory. Construction is collective.

    Attributes:
        parameters: The sharded parameters, in the same order on all ranks.
        memory: Holds the host's copy of the parameters.
        batches: This rank's shares, in groups that are reduced and updated together.
        gradients: The gradient buffers; None without ``reduces``.
    """

    def __init__(
        self,
        host: HostGroup,
        parameters: list[torch.Tensor],
        *,
        splits: bool,
        reduces: bool,
        is_fused: bool,
        keeps_identity: bool,
    ) -> None:
        """With ``keeps_identity``, the optimizer gets the parameters themselves, not stand-ins."""
        self.host = host
        self.parameters = parameters
        self._keeps_identity = keeps_identity
        self._signature = _signature(parameters)
        templates = [torch.empty_like(parameter, device="meta") for parameter in parameters]
        self.memory, shared = host.allocate(templates)
        self._shared = dict(zip(parameters, shared, strict=True))
        by_rank = assign(parameters, host.size, splits=splits)
        owners: dict[torch.Tensor, set[int]] = {parameter: set() for parameter in parameters}
        for rank, pieces in enumerate(by_rank):
            for piece in pieces:
                owners[piece.parameter].add(rank)
        self.gradients = SharedGradients(host, owners) if reduces else None
        own = by_rank[host.index]
        chunk = _CHUNK * torch.get_num_threads()
        limit = chunk * _CHUNKS_PER_BATCH
        batches = _batches(own, limit if is_fused else chunk, limit) if splits else [own]
        self.batches = [[self._share_of(piece) for piece in batch] for batch in batches]

    def matches(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Returns whether the layout is for these parameters in their current form."""
        return self._signature == _signature(parameters)

    def inspect(self) -> None:
        """Finds the parameters that the script has modified. Call it before any rank updates."""
        for parameter, shared in self._shared.items():
            shared.inspect(parameter)
        torch.autograd.graph.increment_version(self.parameters)  # a failed update changes them too

    def modified(self) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Returns the parameters that may differ from their shared values, and those values."""
        parameters = [p for p, shared in self._shared.items() if not shared.is_current]
        return parameters, [self._shared[parameter].tensor for parameter in parameters]

    def reduce(self, share: Share, divisor: int) -> torch.Tensor:
        """Reduces the gradients of a share over the host, and returns the result."""
        assert self.gradients is not None
        own = share.piece.of(self.gradients.own(share.piece.parameter))
        self.gradients.reduce(own, share.gradients, divisor)
        return own

    def open(self, share: Share, gradient: torch.Tensor | None, stack: ExitStack) -> torch.Tensor:
        """Returns the tensor that the optimizer updates for a share.

        The shared memory holds the result once ``stack`` is closed.
        """
        parameter = share.piece.parameter
        is_current = self._shared[parameter].is_current
        if not self._keeps_identity:
            if not is_current:
                share.values.copy_(share.piece.of(parameter.detach()))
            tensor = share.values.detach()
            if gradient is not None and gradient.dtype != tensor.dtype:
                tensor.grad_dtype = gradient.dtype
        else:  # the optimizer may use the parameter's identity and attributes
            tensor = parameter
            stack.callback(setattr, parameter, "grad", parameter.grad)
            if is_current:
                stack.callback(setattr, parameter, "data", parameter.data)
                parameter.data = share.values
            stack.callback(_store, parameter, share.values)
        tensor.grad = gradient
        return tensor

    def expose(self) -> None:
        """Gives the new values to the parameters, once all ranks have updated their shares."""
        for parameter, shared in self._shared.items():
            shared.expose(parameter)

    def _share_of(self, piece: Piece) -> Share:
        buffers = self.gradients.of_others(piece.parameter) if self.gradients else []
        values = piece.of(self._shared[piece.parameter].tensor)
        return Share(piece, values, [piece.of(buffer) for buffer in buffers])


def _store(parameter: torch.Tensor, values: torch.Tensor) -> None:
    if parameter.data_ptr() != values.data_ptr():
        values.copy_(parameter)


def _piece(parameter: torch.Tensor, start: int, stop: int) -> Piece:
    return Piece(parameter, start, stop, is_whole=stop - start == parameter.numel())


def _batches(pieces: Sequence[Piece], size: int, limit: int) -> Iterator[list[Piece]]:
    """Cuts large pieces into chunks of about ``size`` elements, in groups of about ``limit``."""
    batch: list[Piece] = []
    filled = 0
    for piece in pieces:
        chunks = [piece]
        if piece.parameter.is_contiguous() and piece.stop - piece.start >= 2 * size:
            cuts = [*range(piece.start, piece.stop - size + 1, size), piece.stop]
            chunks = [_piece(piece.parameter, start, stop) for start, stop in pairwise(cuts)]
        for chunk in chunks:
            if filled >= limit:
                yield batch
                batch = []
                filled = 0
            batch.append(chunk)
            filled += chunk.stop - chunk.start
    yield batch


def _signature(parameters: Sequence[torch.Tensor]) -> list[object]:
    return [(id(p), p.shape, p.stride(), p.dtype, gradient_dtype(p), p.is_cpu) for p in parameters]
