"""The ranks of a process set that run on one host, and the memory that they share."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate

import torch

from hora.core.ops import ReduceOp
from hora.errors import ResourceError
from hora.process_sets import ProcessSet, is_on_this_host, rank_in_set
from hora.torch.algorithms.sharded.shared_tensor import HostMemory, SharedTensor, offsets_of
from hora.torch.operations.allreduces import allreduce_
from hora.torch.optimizer.replica_check import allreduce_max

_KEY_BIT = 1 << 62  # not set in the keys of process sets


class HostGroup:
    """The ranks of a process set on this host that have not called ``join()``.

    The constructor and all methods are collective over the whole set, and use only allreduce.

    Attributes:
        index: This rank's index in the group.
        size: The number of ranks in the group.
        total: The number of ranks on all hosts that have not joined.
    """

    def __init__(self, process_set: ProcessSet, op_name: str) -> None:
        self._process_set = process_set
        self._op_name = op_name
        self._own, self._set_size = rank_in_set(process_set)
        present = self._gather_number(1)
        ranks = enumerate(process_set.ranks)
        self._members = [at for at, rank in ranks if present[at] and is_on_this_host(rank)]
        self.index = self._members.index(self._own)
        self.size = len(self._members)
        self.total = sum(present)

    def gather(self, data: bytes) -> list[bytes]:
        """Returns the data of each rank of the group."""
        offsets = [0, *accumulate(self._gather_number(len(data)))]
        buffer = bytearray(offsets[-1])
        buffer[offsets[self._own] : offsets[self._own + 1]] = data
        tensor = torch.frombuffer(buffer, dtype=torch.uint8)
        allreduce_(tensor, name=self._op_name, op=ReduceOp.MAX, process_set=self._process_set)
        return [bytes(buffer[offsets[at] : offsets[at + 1]]) for at in self._members]

    def barrier(self) -> None:
        """Waits for the ranks of all hosts."""
        self._gather_number(0)

    def allocate(self, templates: list[torch.Tensor]) -> tuple[HostMemory, list[SharedTensor]]:
        """Returns new memory of the group, and a tensor in it for each dense template.

        The memory is a region of the engine's memory file, and is freed when the last rank has
        released it. Each rank reserves an equal part, in rank order, on its own NUMA node.

        Raises:
            ResourceError: A rank could not allocate or map the memory. Raised on all ranks.
        """
        *offsets, end = offsets_of(templates)
        size = max(end, 1)
        key = self._gather_number(_KEY_BIT | secrets.randbits(62))[self._members[0]]
        with self._on_all_ranks(size):  # checks the available memory before any rank takes some
            memory = HostMemory(key, size, self.size)
        with self._on_all_ranks(size):  # a lack of memory is an error here, not a later SIGBUS
            memory.reserve(self.index, self.size)
        pairs = zip(offsets, templates, strict=True)
        return memory, [SharedTensor(memory, offset, template) for offset, template in pairs]

    @contextmanager
    def _on_all_ranks(self, size: int) -> Iterator[None]:
        """Ends in a barrier. Raises ``ResourceError`` on all ranks if the body does on any."""
        cause = None
        try:
            yield
        except ResourceError as error:
            cause = error
        failures = zip(self._process_set.ranks, self._gather_number(cause is not None), strict=True)
        for rank, has_failed in failures:
            if has_failed:
                raise ResourceError(
                    f"ShardedUpdate: rank {rank} cannot map {size} bytes of shared memory. Free "
                    "memory, raise the limits of the process, or use AllReduce()"
                ) from cause

    def _gather_number(self, number: int) -> list[int]:
        """Returns each rank's non-negative number; 0 for a rank that has joined."""
        numbers = [number if at == self._own else 0 for at in range(self._set_size)]
        return allreduce_max(numbers, self._process_set, self._op_name)
