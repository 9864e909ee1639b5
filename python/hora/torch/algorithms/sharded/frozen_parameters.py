"""Frozen parameters that the ranks of a host store once."""

from __future__ import annotations

import json
from collections.abc import Mapping

import torch
from torch.nn.parameter import is_lazy

from hora.torch.algorithms.sharded.host_group import HostGroup
from hora.torch.algorithms.sharded.shared_tensor import HostMemory, is_shareable
from hora.torch.operations.tensors import bytes_of


class FrozenParameters:
    """Maps the frozen parameters that are equal on the ranks of a host to one copy.

    No rank writes that copy, so each rank keeps its own values, whatever the others do.
    """

    def __init__(self) -> None:
        self._memory: HostMemory | None = None
        self._signature: list[object] = []

    def have_changed(self, named: Mapping[str, torch.Tensor], generation: int) -> bool:
        """Returns whether ``share`` has not seen these parameters in their current form."""
        return self._signature != _signature(_candidates(named), generation)

    def share(self, host: HostGroup, named: Mapping[str, torch.Tensor], generation: int) -> None:
        """Shares the frozen ones among some parameters. Collective."""
        own = {f"{name} {p.shape} {p.stride()} {p.dtype}": p for name, p in _candidates(named)}
        lists = [set(json.loads(data)) for data in host.gather(json.dumps(list(own)).encode())]
        keys = sorted(set.intersection(*lists)) if host.size > 1 else []
        parameters = [own[key] for key in keys]
        memory, shared = host.allocate([torch.empty_like(p, device="meta") for p in parameters])
        pairs = list(zip(parameters, shared, strict=True))
        for parameter, each in pairs if host.index == 0 else ():
            each.tensor.copy_(parameter)
        host.barrier()
        for parameter, each in pairs:
            if torch.equal(bytes_of(parameter), bytes_of(each.tensor)):
                each.map_into(parameter)
        previous, self._memory = self._memory, memory
        if previous is not None:
            previous.detach_mappings()
        self._signature = _signature(_candidates(named), generation)


def _candidates(named: Mapping[str, torch.Tensor]) -> list[tuple[str, torch.Tensor]]:
    frozen = ((name, p) for name, p in named.items() if not (p.requires_grad or is_lazy(p)))
    return [(name, p) for name, p in frozen if is_shareable(p) and not p.is_inference()]


def _signature(candidates: list[tuple[str, torch.Tensor]], generation: int) -> list[object]:
    return [(name, p.data_ptr(), p._version, generation) for name, p in candidates]
