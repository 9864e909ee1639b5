"""Wrapper subclasses, expanded tensors, and process sets whose Python object was collected."""

from __future__ import annotations

import gc

import pytest
import torch
from hora.errors import UsageError


class Eighths(torch.Tensor):
    """A wrapper subclass around fixed-point integers, like those of quantization libraries."""

    @staticmethod
    def __new__(cls, numbers):
        return torch.Tensor._make_wrapper_subclass(cls, numbers.shape, dtype=torch.float32)

    def __init__(self, numbers):
        self.numbers = numbers

    def __repr__(self):
        return "Eighths()"

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        if function is torch.ops.aten.detach.default:
            return cls(args[0].numbers)
        raise NotImplementedError(function)


@pytest.mark.parametrize("call", ["allreduce", "allreduce_", "allgather", "broadcast_"])
def test_wrapper_subclasses_are_rejected(hvd, call):
    rest = (0,) if call == "broadcast_" else ()
    with pytest.raises(UsageError, match="class Eighths have no memory of their own"):
        getattr(hvd, call)(Eighths(torch.ones(3, dtype=torch.int8)), *rest)


def test_wrapper_subclass_in_optimizer_state_fails_on_every_rank(hvd):
    weight = torch.nn.Parameter(torch.ones(3))
    optimizer = torch.optim.SGD([weight], lr=0.1, momentum=0.9)
    if hvd.rank() == 0:
        optimizer.state[weight]["momentum_buffer"] = Eighths(torch.ones(3, dtype=torch.int8))
    with pytest.raises(UsageError, match=r"momentum_buffer.*class Eighths"):
        hvd.broadcast_optimizer_state(optimizer, 0)


def test_expanded_buffers_are_broadcast(hvd):
    model = torch.nn.Module()
    model.register_buffer("positions", (torch.arange(3) + hvd.rank()).expand(2, 3))
    hvd.broadcast_parameters(model)
    assert model.positions.tolist() == [[0, 1, 2]] * 2
    assert model.positions.stride() == (0, 1)


def test_set_stays_registered_after_its_object_is_collected(hvd):
    hvd.add_process_set([0])
    gc.collect()
    same = hvd.ProcessSet([0])
    if hvd.rank() == 0:
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum, process_set=same).item() == 1
    assert hvd.remove_process_set(hvd.ProcessSet([0]))
    if hvd.rank() == 0:
        with pytest.raises(UsageError, match="call hvd"):
            hvd.allreduce(torch.ones(1), process_set=same)
