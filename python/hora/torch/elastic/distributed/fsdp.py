"""Recovery of FSDP2 models, and of other state that consists of ``DTensor`` shards.

A commit stores each rank's own shards, and never sends them to a rank with another number.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from hora.core.plain_data import leaves
from hora.errors import UsageError
from hora.membership.size_options import size_options
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch_patches.private_names import require

_DTENSOR_MODULE = "torch.distributed.tensor"
_FIELDS = ("dim", "split_factor", "reduce_op")  # the constructor arguments of the placements


class Layout(NamedTuple):
    """Plain data that describes how a ``DTensor`` is distributed."""

    mesh: str
    placements: list[list[Any]]  # the name of the class and its arguments, by mesh dimension
    shape: list[int]


def uses_dtensors() -> bool:
    """Returns whether the script has imported ``DTensor``, which is too slow to import here."""
    return _DTENSOR_MODULE in sys.modules


def is_dtensor(value: object) -> bool:
    """Returns whether ``value`` is a ``DTensor``."""
    return uses_dtensors() and isinstance(value, sys.modules[_DTENSOR_MODULE].DTensor)


def has_shards(value: object) -> bool:
    """Returns whether a container, module or optimizer holds a ``DTensor`` or an FSDP2 module."""
    return any(True for _ in _dtensors(value))


def find_meshes(value: object) -> dict[str, Any]:
    """Returns the device meshes that ``has_shards`` finds, by their description."""
    return {_describe(tensor.device_mesh): tensor.device_mesh for tensor in _dtensors(value)}


def find_layouts(value: object) -> list[Layout]:
    """Returns the distinct layouts of the tensors that ``has_shards`` finds."""
    return list({repr(layout): layout for layout in map(_layout, _dtensors(value))}.values())


def split_dtensor(tensor: Any) -> list[Any]:
    """Returns this rank's shard and the plain data that describes the whole tensor."""
    return [tensor.detach().to_local(), *_layout(tensor), tensor.stride()]


def _layout(tensor: Any) -> Layout:
    placements = [
        [type(item).__name__, {key: getattr(item, key) for key in _FIELDS if hasattr(item, key)}]
        for item in tensor.placements
    ]
    return Layout(_describe(tensor.device_mesh), placements, list(tensor.shape))


def make_dtensor(parts: list[Any], meshes: Mapping[str, Any]) -> torch.Tensor:
    """Reverses ``split_dtensor``, given the result of ``find_meshes``. Does not communicate."""
    from torch.distributed.tensor import DTensor, placement_types

    local, mesh, described, shape, stride = parts
    if mesh not in meshes:
        raise UsageError(
            f"the stored state contains a DTensor on the device mesh {mesh}, but the model is "
            f"sharded over {' and '.join(meshes) or 'no mesh'}. Shard it as before"
        )
    placements = []
    for name, fields in described:
        kind = getattr(placement_types, name)
        assert issubclass(kind, placement_types.Placement)
        placements.append(kind(**fields))
    return DTensor.from_local(
        local, meshes[mesh], placements, shape=torch.Size(shape), stride=stride
    )


def reject_unreduced_gradients(module: torch.nn.Module) -> None:
    """Raises ``UsageError`` if FSDP2 holds gradients outside the sharded parameters."""
    for parameter in _fsdp_parameters(module):
        whole = getattr(parameter, "_unsharded_param", None)
        gradients = parameter.unsharded_accumulated_grad, getattr(whole, "grad", None)
        if any(gradient is not None for gradient in gradients):
            raise UsageError(
                "commit: FSDP2 holds gradients that it has not reduced. Commit after a backward "
                "pass with set_requires_gradient_sync(True)"
            )


def reject_unrecoverable(value: object) -> None:
    """Raises ``UsageError`` if this PyTorch cannot reset the FSDP2 modules in ``value``."""
    if not any(_fsdp_states(value)):
        return
    if torch.__version__ < "2.13":
        raise UsageError(
            f"hvd.elastic.run: FSDP2 in PyTorch {torch.__version__} cannot continue after an "
            "interrupted step. Install PyTorch 2.13 or newer, or start the job without "
            f"{size_options().minimum}"
        )
    require("elastic_fsdp")


def abandon_step(value: object) -> None:
    """Discards the interrupted forward or backward pass of the FSDP2 modules in ``value``."""
    for group in _fsdp_groups(value):
        group._all_gather_result = None  # the reset would wait for it and raise its error
    for parameter in _fsdp_parameters(value):
        if "unsharded_accumulated_grad" in vars(parameter):  # a property from PyTorch 2.16 on
            parameter.unsharded_accumulated_grad = None
        if hasattr(parameter, "_unsharded_param"):
            parameter._unsharded_param.grad = None
    for state in _fsdp_states(value):
        if state._is_root:
            state._reset_iter_state()


@functools.lru_cache
def _describe(mesh: Any) -> str:
    return f"{mesh.mesh.tolist()} {mesh.mesh_dim_names or ''}".strip()


def _dtensors(value: object) -> Iterator[Any]:
    """Yields each ``DTensor``. FSDP2 may have gathered a module's parameters."""
    for _, leaf in leaves(value) if uses_dtensors() else ():
        tensors = [leaf]
        if isinstance(leaf, torch.nn.Module):
            tensors = [*leaf.parameters(), *(item.sharded_param for item in _fsdp_parameters(leaf))]
        elif isinstance(leaf, torch.optim.Optimizer):
            tensors = parameters_of(leaf)
        yield from filter(is_dtensor, tensors)


def _fsdp_states(value: object) -> Iterator[Any]:
    for _, leaf in leaves(value) if uses_dtensors() else ():
        for module in leaf.modules() if isinstance(leaf, torch.nn.Module) else ():
            if get_state := getattr(type(module), "_get_fsdp_state", None):
                yield get_state(module)


def _fsdp_groups(value: object) -> Iterator[Any]:
    for state in _fsdp_states(value):
        if hasattr(state, "_fsdp_param_groups"):
            yield from state._fsdp_param_groups
        elif state._fsdp_param_group is not None:  # older versions have at most one group
            yield state._fsdp_param_group


def _fsdp_parameters(value: object) -> Iterator[Any]:
    return (parameter for group in _fsdp_groups(value) for parameter in group.fsdp_params)
