"""The counterpart of ``hora.torch.distributed.backend``, with the same three names."""

from __future__ import annotations

from typing import Any

from hora.legacy_c10d.c10d_functions import patch_torch_distributed
from hora.legacy_c10d.gloo_backend import GlooBackend
from hora.legacy_c10d.process_group import HoraProcessGroup
from hora.torch.distributed.communicator import GroupSpec

Group = HoraProcessGroup


def for_torch(group: HoraProcessGroup, options: Any) -> Any:
    """Returns the result of a backend plugin. A ``ProcessGroup`` replaces PyTorch's own."""
    patch_torch_distributed()
    return group


def construct(spec: GroupSpec, options: Any) -> Any:
    """Returns the replacement for a ``ProcessGroupGloo`` with these ``options``."""
    patch_torch_distributed()
    group = HoraProcessGroup(spec)
    group._options = options
    return GlooBackend(group)
