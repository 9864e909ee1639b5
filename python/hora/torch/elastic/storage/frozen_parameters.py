"""Finds the frozen parameters that have not changed, which a commit need not copy again."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from hora import _core
from hora.torch.operations.tensors import bytes_of


class Unchanged(NamedTuple):
    """The frozen parameters that have not changed since the previous commit."""

    tensors: dict[str, dict[str, torch.Tensor]]  # by module and state_dict key
    checksums: dict[int, int]  # by the id of the parameter
    digest: int  # covers the names, the shapes and the values


class FrozenParameters:
    """Tracks the checksums of the frozen CPU parameters from one commit to the next.

    ``requires_grad=False`` does not prevent changes, such as those of a moving average, and a
    change through ``.data`` is visible only in the values. Not thread-safe.
    """

    def __init__(self) -> None:
        self._checksums: dict[tuple[str, str], int] = {}  # by module and key

    def find_unchanged(self, objects: Mapping[str, Any]) -> Unchanged:
        """Reads the frozen parameters of the modules among ``objects``."""
        tensors: dict[str, dict[str, torch.Tensor]] = {}
        checksums = {}
        described = []
        previous, self._checksums = self._checksums, {}
        for name, module in sorted(objects.items()):
            if not isinstance(module, torch.nn.Module):
                continue
            for key, item in module.named_parameters(remove_duplicate=False):
                if item.requires_grad or (checksum := _checksum(item)) is None:
                    continue
                self._checksums[name, key] = checksum
                if previous.get((name, key), checksum) != checksum:
                    continue
                tensors.setdefault(name, {})[key] = item
                checksums[id(item)] = checksum
                described.append((name, key, item.dtype, item.shape, checksum))
        return Unchanged(tensors, checksums, zlib.crc32(repr(described).encode()))


def split_unchanged(
    data: dict[str, Any], unchanged: Unchanged
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns a captured state with None in place of the unchanged parameters, and those."""
    rest = dict(data)
    found = {}
    for name, tensors in unchanged.tensors.items():
        state = data[name]  # a state_dict hook may have renamed or replaced a parameter
        keys = [
            key
            for key, item in tensors.items()
            if isinstance(state.get(key), torch.Tensor) and state[key].is_set_to(item)
        ]
        rest[name] = state | dict.fromkeys(keys)
        found[name] = {key: state[key] for key in keys}
    return rest, found


def _checksum(parameter: torch.Tensor) -> int | None:
    """Returns the checksum of the values, or None unless they are a dense range of CPU memory."""
    if type(parameter) is not torch.nn.Parameter or parameter.layout is not torch.strided:
        return None
    if not parameter.is_cpu or parameter.is_quantized or not parameter.numel():
        return None
    if not parameter.is_contiguous():
        parameter = parameter.permute(parameter.dim_order())
    if not parameter.is_contiguous():
        return None
    return _core.checksum([bytes_of(parameter)])
