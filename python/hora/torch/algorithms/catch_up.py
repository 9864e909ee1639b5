"""Realignment of a strategy on ranks that have taken different numbers of steps."""

from __future__ import annotations

import io

import torch

from hora.core.ops import ReduceOp
from hora.process_sets import ProcessSet, rank_in_set
from hora.torch.operations.allreduces import allreduce_
from hora.torch.optimizer.replica_check import allreduce_max
from hora.torch.optimizer.strategy import Strategy


def adopt_leader(strategy: Strategy, steps: int, process_set: ProcessSet) -> None:
    """Loads the parameters and the strategy's state of the rank with the most ``steps``.

    Does nothing if all ranks have the same step count. Collective. The data is sent in an
    allreduce, because a broadcast fails if a rank has called ``join()``.
    """
    name = f"{strategy.reducer.prefix}after join()"
    rank, size = rank_in_set(process_set)
    leader, fewest = allreduce_max([steps * size + rank, -steps], process_set, name)
    if leader // size == -fewest:
        return
    parameters = {key: p.detach() for p, key in strategy.reducer.names_by_parameter.items()}
    file = io.BytesIO()
    if leader % size == rank:
        torch.save((parameters, strategy.state_dict()), file)
    (length,) = allreduce_max([file.tell()], process_set, name)
    data = bytearray(file.getvalue().ljust(length, b"\0"))
    payload = torch.frombuffer(data, dtype=torch.uint8)
    allreduce_(payload, name=name, op=ReduceOp.MAX, process_set=process_set)
    values, state = torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)
    for key, parameter in parameters.items():
        parameter.copy_(values[key])
    strategy.load_state_dict(state)
