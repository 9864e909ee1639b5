"""Changes by the script with which a sharded update would differ from an ordinary step."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping

import torch

from hora import _core
from hora.torch.optimizer.aliases import find_overlap, state_tensors
from hora.torch.optimizer.parameter_names import parameters_of


def describe_overlap(
    optimizer: torch.optim.Optimizer, sharded: list[torch.Tensor], names: Mapping[torch.Tensor, str]
) -> str:
    """Names a sharded tensor and another tensor of the step in the same memory; "" if none.

    An ordinary step updates such memory twice, in the order of the parameters.
    """
    known = set(sharded)
    updated = [p for p in parameters_of(optimizer) if p.grad is not None]
    replicated = [p for p in updated if p not in known]
    gradients = [p.grad for p in updated if p.grad is not None]
    others = replicated + state_tensors(optimizer, replicated) + gradients
    pair = find_overlap(sharded + state_tensors(optimizer, sharded), others)
    if pair is None:
        return ""
    roles = []
    for parameter in sharded + replicated:
        name = f"parameter '{names[parameter]}'"
        roles += [(parameter, name), (parameter.grad, f"the gradient of {name}")]
        state = optimizer.state.get(parameter, {})
        roles += [(value, f"state '{key}' of {name}") for key, value in state.items()]
    first, second, *_ = (role for value, role in roles if value is pair[0] or value is pair[1])
    return f"{first} shares memory with {second}"


def checksum_of(values: Iterable[object]) -> int:
    """Returns the sum, modulo 2**32, of the CRCs of tensors and plain data. Ignores other types."""
    tensors, total = [], 0
    for value in values:
        if isinstance(value, torch.Tensor):
            if value.layout is torch.strided:
                plain = value if type(value) is torch.Tensor else value.as_subclass(torch.Tensor)
                tensors.append(plain.contiguous())
        elif isinstance(value, (bool, int, float, str)):
            total += zlib.crc32(repr(value).encode())
        elif isinstance(value, (dict, list, tuple)):
            total += checksum_of(value.values() if isinstance(value, dict) else value)
    return (total + _core.checksum(tensors)) % (1 << 32)
