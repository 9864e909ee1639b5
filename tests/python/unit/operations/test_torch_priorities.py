"""Every operation passes its priority on to the engine."""

from __future__ import annotations

import pytest
import torch

BLOCKING = ["allreduce", "allgather", "reducescatter"]
BLOCKING += [f"grouped_{name}" for name in BLOCKING] + ["broadcast", "alltoall"]
CALLS = BLOCKING + [f"{name}_async" for name in BLOCKING]
CALLS += [f"{name}_" for name in CALLS if "allreduce" in name or "broadcast" in name]


@pytest.mark.parametrize("name", ["n", None])
@pytest.mark.parametrize("call", CALLS)
def test_priority_reaches_the_engine(engine, hvd, call, name):
    operand = [torch.ones(2)] if "grouped" in call else torch.ones(2)
    root = {"root_rank": 0} if "broadcast" in call else {}
    for priority in ({"priority": 7}, {}):
        result = getattr(hvd, call)(operand, name=name, **root, **priority)
        if "async" in call:
            result.wait()
    assert [call.priority for call in engine.calls] == [7, 0]


def test_backward_uses_the_priority_of_the_forward_operation(engine, hvd):
    rows = torch.ones(2, requires_grad=True)
    for operation in (hvd.allreduce, hvd.allgather, hvd.alltoall, hvd.reducescatter):
        operation(rows, priority=3).sum().backward()
    hvd.broadcast(rows, 0, priority=3).sum().backward()
    assert {call.priority for call in engine.calls} == {3}
    assert len(engine.calls) == 10
