"""Compares calls whose outputs repeat or overlap a tensor with the same calls on Gloo."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from support.distributed.process_groups import (
    GLOO_HAS_ALL_TO_ALL,
    new_switched_group,
    place_on_hosts,
)
from torch._C import _distributed_c10d as c10d

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.cpu_only("Gloo is the reference"),
    pytest.mark.usefixtures("world"),
    pytest.mark.torch_version,
]


class Tensors:
    """The tensors of one call. Consecutive outputs begin ``shift`` elements apart in ``memory``."""

    def __init__(self, count: int, shift: int, has_strided: bool) -> None:
        self._count, self._shift, self._has_strided = count, shift, has_strided
        self._random = torch.Generator().manual_seed(dist.get_rank())
        self.memory = self.new(8 * dist.get_world_size())
        self._next = len(self.memory) // 2

    def new(self, parts: int = 1) -> torch.Tensor:
        """Returns a tensor with its own memory. Sums of its elements are exact."""
        return torch.randint(1000, (parts * self._count,), generator=self._random).float()

    def outputs(self, number: int, parts: int = 1) -> list[torch.Tensor]:
        found = []
        for index in range(number):
            step = 2 if self._has_strided and index == 0 else 1
            found.append(self.memory[self._next :: step][: parts * self._count])
            self._next += self._shift
        return found


def all_gather(group, size, tensors):
    return dist.all_gather(tensors.outputs(size), tensors.new(), group, async_op=True)


def all_gather_in_place(group, size, tensors):
    outputs = tensors.outputs(size)
    return dist.all_gather(outputs, outputs[group.rank()], group)


def all_gather_of_two(group, size, tensors):
    lists = [tensors.outputs(2 * size), tensors.outputs(2 * size)]
    return group.allgather(lists, [tensors.new(), tensors.new()])


def all_gather_coalesced(group, size, tensors):
    lists = [tensors.outputs(2) for _ in range(size)]
    return group.allgather_coalesced(lists, [tensors.new(), tensors.new()])


def all_gather_into_tensor_coalesced(group, size, tensors):
    inputs = [tensors.new(), tensors.new()]
    return group.allgather_into_tensor_coalesced(tensors.outputs(2, size), inputs)


def all_gather_into_the_input_of_another_pair(group, size, tensors):
    first, second = tensors.outputs(2, size)
    inputs = [tensors.new(), second.chunk(size)[0]]
    return group.allgather_into_tensor_coalesced([first, tensors.new(size)], inputs)


def reduce_scatter_tensor_coalesced(group, size, tensors):
    inputs = [tensors.new(size), tensors.new(size)]
    options = c10d.ReduceScatterOptions()
    return group.reduce_scatter_tensor_coalesced(tensors.outputs(2), inputs, options)


def reduce_scatter_into_the_input_of_another_pair(group, size, tensors):
    (whole,) = tensors.outputs(1, size)
    outputs = [whole.chunk(size)[0], tensors.memory[: len(whole) // size]]
    options = c10d.ReduceScatterOptions()
    return group.reduce_scatter_tensor_coalesced(outputs, [tensors.new(size), whole], options)


def all_reduce_coalesced(group, size, tensors):
    return group.allreduce_coalesced(tensors.outputs(3))


def gather(group, size, tensors):
    outputs = tensors.outputs(size) if group.rank() == 0 else None
    return dist.gather(tensors.new(), outputs, 0, group)


def all_to_all(group, size, tensors):
    return dist.all_to_all(tensors.outputs(size), [tensors.new() for _ in range(size)], group)


CALLS = [
    all_gather,
    all_gather_in_place,
    all_gather_of_two,
    all_gather_coalesced,
    all_gather_into_tensor_coalesced,
    all_gather_into_the_input_of_another_pair,
    reduce_scatter_tensor_coalesced,
    reduce_scatter_into_the_input_of_another_pair,
    all_reduce_coalesced,
    gather,
    *([all_to_all] if GLOO_HAS_ALL_TO_ALL else []),
]


def memory_after(call, group, count, shift, has_strided):
    tensors = Tensors(count, shift, has_strided)
    if work := call(group, group.size(), tensors):
        work.wait()
    return tensors.memory


@pytest.fixture(params=["one host", "two hosts"])
def switched(request, monkeypatch):
    if request.param == "two hosts":
        place_on_hosts(monkeypatch, dist.get_rank(), dist.get_world_size())
    group = new_switched_group()
    yield group
    dist.barrier()
    dist.destroy_process_group(group)


@pytest.mark.parametrize("count", [4, pytest.param(100_000, marks=pytest.mark.full)])
def test_outputs_that_overlap_get_the_result_of_gloo(switched, gloo, count):
    # With the last shift, the outputs of some calls overlap only on some ranks.
    shifts = (0, count // 2, -count // 2, count * (dist.get_rank() % 2))
    different = [
        (call.__name__, shift, has_strided)
        for call in CALLS
        for shift in shifts
        for has_strided in (False, True)
        if not torch.equal(
            *(memory_after(call, each, count, shift, has_strided) for each in (switched, gloo))
        )
    ]
    assert not different, str(different)
