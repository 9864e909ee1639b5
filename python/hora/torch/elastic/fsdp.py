"""Recovery of FSDP2 models and other state that consists of ``DTensor`` shards."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from hora.errors import UsageError


def is_dtensor(value: object) -> bool:
    """Returns whether ``value`` is a ``DTensor``, without the slow import of that class."""
    module = sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(value, module.DTensor)


def is_sharded(value: object) -> bool:
    """Returns whether ``value`` is a ``DTensor``, or a module or an optimizer that has one."""
    if isinstance(value, torch.nn.Module):
        return any(_fsdp_states([value])) or any(map(is_dtensor, value.parameters()))
    if isinstance(value, torch.optim.Optimizer):
        return any(is_dtensor(item) for group in value.param_groups for item in group["params"])
    return is_dtensor(value)


def reject_unrecoverable(values: Iterable[object]) -> None:
    """Raises ``UsageError`` if this PyTorch cannot reset the FSDP2 modules among ``values``."""
    if not all(hasattr(state, "_reset_iter_state") for state in _fsdp_states(values)):
        raise UsageError(
            f"hvd.elastic.run: FSDP2 in PyTorch {torch.__version__} cannot continue after an "
            "interrupted step. Install PyTorch 2.13 or newer, or start the job without --min-np"
        )


def abandon_step(values: Iterable[object]) -> None:
    """Discards the interrupted forward or backward pass of the FSDP2 modules among ``values``."""
    states = list(_fsdp_states(values))
    for group in (group for state in states for group in state._fsdp_param_groups):
        group._all_gather_result = None  # the reset would wait for it and raise its error
        for parameter in group.fsdp_params:
            parameter.unsharded_accumulated_grad = None
            if hasattr(parameter, "_unsharded_param"):
                parameter._unsharded_param.grad = None
    for state in states:
        if state._is_root:
            state._reset_iter_state()


def _fsdp_states(values: Iterable[object]) -> Iterator[Any]:
    for value in values:
        for module in value.modules() if isinstance(value, torch.nn.Module) else ():
            if (get_state := getattr(type(module), "_get_fsdp_state", None)) is not None:
                yield get_state(module)
