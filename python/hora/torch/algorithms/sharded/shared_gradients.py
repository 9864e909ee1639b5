"""Gradients that the ranks of a host average in place, in shared memory."""

from __future__ import annotations

import functools
import sys
import weakref
from collections import Counter
from collections.abc import Sequence

import torch

from hora import _core
from hora.torch.algorithms.sharded.host_group import HostGroup
from hora.torch.algorithms.sharded.retired_storages import possible_readers
from hora.torch.algorithms.sharded.shared_tensor import (
    Mapping,
    SharedTensor,
    form_of,
    has_room,
    is_plain,
    tensor_over,
)
from hora.torch.operations.tensors import gradient_dtype, has_aliases, is_movable

# Gradients of this total size leave the cache before the step reads them.
_NONTEMPORAL_MIN_BYTES = 16 << 20


class SharedGradients:
    """A buffer for each gradient of a rank that another rank reads. Construction is collective.

    The owner of a piece writes its average to the gradients of all ranks. ``.grad`` normally maps
    the rank's buffer, and is otherwise copied to the buffer and back.
    """

    def __init__(self, host: HostGroup, owners: dict[torch.Tensor, set[int]]) -> None:
        """``owners`` has the ranks of the group that own pieces of each parameter."""
        keys = [(rank, p) for rank in range(host.size) for p in owners if owners[p] != {rank}]
        templates = [torch.empty_like(p, dtype=gradient_dtype(p), device="meta") for _, p in keys]
        self.memory, shared = host.allocate(templates)
        self._index = host.index
        # hora's kernels move less memory than PyTorch's operators, but use only one thread.
        self._uses_kernels = torch.get_num_threads() == 1
        is_large = sum(parameter.nbytes for parameter in owners) >= _NONTEMPORAL_MIN_BYTES
        self._of_others: dict[torch.Tensor, list[torch.Tensor]] = {p: [] for p in owners}
        self._buffers: dict[torch.Tensor, _Buffer] = {}
        for (rank, parameter), each in zip(keys, shared, strict=True):
            if rank == host.index:
                self._buffers[parameter] = _Buffer(each, self._uses_kernels and is_large)
            else:
                self._of_others[parameter].append(each.tensor)
        self._unbuffered = [parameter for parameter in owners if parameter not in self._buffers]
        self._copies: dict[torch.Tensor, torch.Tensor] = {}  # of unbuffered gradients, until fetch
        # If zero_grad() freed all unbuffered gradients at once, glibc could return their memory to
        # the kernel, and every backward pass would fault it in again.
        self._retained: dict[torch.Tensor, torch.UntypedStorage] = {}

    def of_others(self, parameter: torch.Tensor) -> list[torch.Tensor]:
        """Returns the other ranks' buffers, in rank order, for a parameter of this rank's share."""
        return self._of_others[parameter]

    def own(self, parameter: torch.Tensor) -> torch.Tensor:
        """Returns the tensor in which this rank's gradient is reduced. Valid after ``stage``."""
        if buffer := self._buffers.get(parameter):
            return buffer.shared.tensor
        return self._copies.get(parameter, _gradient_of(parameter))

    def move(self, parameter: torch.Tensor) -> None:
        """Moves a gradient to its buffer during the backward pass, while it is in the cache."""
        self._retained.pop(parameter, None)
        buffer = self._buffers.get(parameter)
        if buffer and not self.memory.children and parameter.grad is not None:
            buffer.move(parameter)

    def stage(self) -> None:
        """Copies the gradients that cannot be reduced where they are."""
        users = Counter(_gradient_of(parameter).data_ptr() for parameter in self._of_others)
        self._copies = {}
        for parameter in self._unbuffered:
            gradient = _gradient_of(parameter)
            has_layout = gradient.stride() == parameter.stride()
            if not (has_layout and users[gradient.data_ptr()] == 1):
                copy = torch.empty_like(parameter, dtype=gradient.dtype)
                self._copies[parameter] = copy.copy_(gradient)
        for parameter, buffer in self._buffers.items():
            buffer.stage(parameter)

    def reduce(self, own: torch.Tensor, others: Sequence[torch.Tensor], divisor: int) -> None:
        """Sets the same piece of each rank's gradient to their sum divided by ``divisor``."""
        first, *rest = pieces = [*others[: self._index], own, *others[self._index :]]
        if self._uses_kernels and _core.sum_in_place(pieces, 1 / divisor):
            return
        total = first.float() if first.element_size() < 4 else first  # as in an allreduce
        for piece in rest:
            total.add_(piece)
        torch.mul(total, 1 / divisor, out=first)
        for piece in rest:
            piece.copy_(first)

    def fetch(self) -> None:
        """Gives the averages to the gradients, once all ranks have reduced their pieces."""
        for parameter, buffer in self._buffers.items():
            buffer.fetch(_gradient_of(parameter))
        while self._copies:
            parameter, average = self._copies.popitem()
            _gradient_of(parameter).copy_(average)
        self._retained = {p: _gradient_of(p).untyped_storage() for p in self._unbuffered}
        torch.autograd.graph.increment_version(list(map(_gradient_of, self._of_others)))

    def close(self) -> None:
        """Makes the gradients private, so that no other rank can change them any more."""
        self._buffers.clear()  # unmaps the buffers that the script does not use
        self.memory.detach_mappings()


class _Buffer:
    """This rank's buffer for one gradient."""

    def __init__(self, shared: SharedTensor, bypasses_cache: bool) -> None:
        self.shared = shared
        self._bypasses_cache = bypasses_cache
        self._mapped: tuple[Mapping, torch.Tensor] | None = None
        self._storage: weakref.ref[torch.UntypedStorage] | None = None  # of the last gradient
        self._replaced: torch.UntypedStorage | None = None  # until the next move; see set_data

    def move(self, parameter: torch.Tensor) -> None:
        self._replaced = None
        if not (self.shared.is_mappable and self._can_move(_gradient_of(parameter))):
            return
        self._reclaim()
        if self._mapped is None:
            if not has_room():
                return
            mapping = Mapping(self.shared, is_shared=True)
            self._mapped = mapping, tensor_over(memoryview(mapping), self.shared.tensor)
        previous = _gradient_of(parameter).untyped_storage()
        _gradient_of(parameter).data = self._copy(self._mapped[1], _gradient_of(parameter))
        self._storage = weakref.ref(_gradient_of(parameter).untyped_storage())
        is_held = _references_to_gradient(parameter) > _references_to_unused_gradient()
        if is_held and possible_readers():
            self._replaced = previous

    def stage(self, parameter: torch.Tensor) -> None:
        if self._is_mapped_by(_gradient_of(parameter)):
            return
        if self.shared.is_mappable and is_movable(_gradient_of(parameter)):
            self.move(parameter)
        gradient = _gradient_of(parameter)
        if not self._is_mapped_by(gradient):
            self._reclaim()
            self._copy(self.shared.tensor, gradient)
            self._storage = weakref.ref(gradient.untyped_storage())

    def fetch(self, gradient: torch.Tensor) -> None:
        if not self._is_mapped_by(gradient):
            gradient.copy_(self.shared.tensor)

    def _can_move(self, gradient: torch.Tensor) -> bool:
        if not is_plain(gradient) or gradient.requires_grad or self._is_mapped_by(gradient):
            return False
        # A storage from an earlier step may be the script's, such as a flat buffer of gradients.
        is_old = self._storage is not None and self._storage() is gradient.untyped_storage()
        shape, _, dtype = self.shared.form  # the script may have resized or cast the parameter
        fits = (gradient.shape, gradient.dtype) == (shape, dtype)
        return fits and not (is_old and has_aliases(gradient))

    def _is_mapped_by(self, gradient: torch.Tensor) -> bool:
        if self._mapped is None or gradient.data_ptr() != self._mapped[0].address:
            return False
        return self._mapped[0].is_shared and form_of(gradient) == self.shared.form

    def _reclaim(self) -> None:
        """Frees the buffer for a new gradient. One that the script has kept gets a private copy."""
        if self._mapped is None:
            return
        mapping, tensor = self._mapped
        if has_aliases(tensor):
            mapping.detach()
        if not mapping.is_shared or tensor.data_ptr() != mapping.address:
            self._mapped = None  # also after a fork, and after share_memory_()

    def _copy(self, target: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
        if self._bypasses_cache and _core.copy_nontemporal(target, source):
            return target
        return target.copy_(source)


def _references_to_gradient(parameter: torch.Tensor) -> int:
    return sys.getrefcount(parameter.grad)


@functools.cache
def _references_to_unused_gradient() -> int:
    """Returns the count for a gradient that only its parameter holds. It depends on the release."""
    parameter = torch.empty(0, device="cpu")
    parameter.grad = torch.empty_like(parameter)
    return _references_to_gradient(parameter)


def _gradient_of(parameter: torch.Tensor) -> torch.Tensor:
    gradient = parameter.grad
    assert gradient is not None  # the reducer has filled in zeros
    return gradient
