"""The state that a ``DistributedDataParallel`` wrapper carries from one step to the next."""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from hora.errors import UsageError

# The wrappers of an elastic job. False for those that the training function has created.
outlives_attempt: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()


def capture_wrappers(module: torch.nn.Module) -> list[dict[str, Any]]:
    """Returns the state of the wrappers in or around ``module``, including that of their hooks.

    Raises ``UsageError`` if a failure would reset the state of a hook.
    """
    for wrapper, is_kept in outlives_attempt.items():
        if not is_kept and any(is_mutable(state) for _, state in wrapper._comm_hooks):
            raise UsageError(
                "commit: cannot restore the communication hook of a DistributedDataParallel model "
                "that the training function has created. Wrap the model before that function"
            )
    return [
        {
            "syncs_buffers": wrapper.require_forward_param_sync,
            "hooks": [state.state_dict() for state in _hook_states(wrapper)],
        }
        for wrapper in _wrappers(module)
    ]


def load_wrappers(module: torch.nn.Module, saved: list[dict[str, Any]]) -> None:
    """Loads a result of ``capture_wrappers``. A restarted script may have other wrappers."""
    for wrapper, item in zip(_wrappers(module), saved, strict=False):
        wrapper.require_forward_param_sync = item["syncs_buffers"]
        if item["hooks"] and wrapper in outlives_attempt:
            # Imported here, because hora.torch supports older releases than the backend does.
            from hora.torch.distributed.default_compression import apply_compression

            apply_compression(wrapper)  # a replacement rank has not run a backward pass yet
        for state, values in zip(_hook_states(wrapper), item["hooks"], strict=False):
            state.load_state_dict(values)


def align_wrappers(module: torch.nn.Module) -> None:
    """Makes the next forward pass broadcast the buffers, as it does on a new rank."""
    for wrapper in _wrappers(module):
        wrapper.require_forward_param_sync = True


def clear_residuals(module: torch.nn.Module) -> None:
    """Discards the compression residuals, which another rank holds too."""
    for wrapper in _wrappers(module):
        for state in _hook_states(wrapper):
            if hasattr(state, "clear_residuals"):
                state.clear_residuals()


def synchronized_parameters(module: torch.nn.Module, size: int) -> list[torch.Tensor]:
    """Returns the parameters of the wrappers in or around ``module`` that span ``size`` ranks.

    A hook may leave them different, which checksums detect only on the CPU.
    """
    around = [item for item in outlives_attempt if item.module is module]
    return [
        parameter
        for wrapper in {*around, *_wrappers(module)}
        if wrapper.process_group.size() == size
        for name, parameter in wrapper.module.named_parameters()
        if name not in wrapper.parameters_to_ignore and type(parameter) is torch.nn.Parameter
        if not wrapper._comm_hooks or (parameter.is_cpu and parameter.is_contiguous())
    ]


def is_mutable(hook_state: object) -> bool:
    """Returns whether a communication hook can store values in its state object."""
    return not isinstance(hook_state, (type(None), torch.distributed.ProcessGroup, int, float, str))


def _wrappers(module: torch.nn.Module) -> list[Any]:
    around = [
        item for item, is_kept in outlives_attempt.items() if is_kept and item.module is module
    ]
    return around + [item for item in module.modules() if isinstance(item, DistributedDataParallel)]


def _hook_states(wrapper: Any) -> list[Any]:
    return [state for _, state in wrapper._comm_hooks if hasattr(state, "state_dict")]
