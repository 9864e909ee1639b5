"""Recovery of ``DistributedDataParallel`` models on an elastic process group.

DDP rearranges its buckets after the first step, in the order in which the gradients arrived. A
replacement rank would start with another layout than the other ranks, and the layout affects the
order of summation. In an elastic job, the buckets therefore always follow the parameters in
reverse order, and every rank creates a new reducer after a failure.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.nn.parallel.distributed import DistributedDataParallel

from hora.errors import UsageError
from hora.membership.size_options import size_options
from hora.torch.distributed.default_compression import plan_compression
from hora.torch.elastic.distributed import ddp_state
from hora.torch.elastic.distributed.elastic_group import elastic_backend_of
from hora.torch_patches.elastic_ddp import patch_ddp_constructor


class _ReducerArguments(NamedTuple):
    """The parameters that were trainable when the model was wrapped, and their metadata."""

    parameters: list[torch.Tensor]
    expect_sparse: list[bool]
    names: dict[int, str]  # by index

    def reversed(self) -> _ReducerArguments:
        last = len(self.parameters) - 1
        names = {last - index: name for index, name in self.names.items()}
        return _ReducerArguments(self.parameters[::-1], self.expect_sparse[::-1], names)


# The models in order of creation. They are typed as Any because this module uses DDP's internals.
_models: weakref.WeakKeyDictionary[Any, _ReducerArguments] = weakref.WeakKeyDictionary()
_c10d: Any = torch._C._distributed_c10d
_create_reducer: Any = DistributedDataParallel._ddp_init_helper


def patch_constructor() -> None:
    """Makes DDP's constructor work in a replacement rank. Other process groups are unaffected."""
    patch_ddp_constructor(_optional_in_setup, _init_reducer)


def _optional_in_setup(collective: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(collective)
    def call(*args: Any, **kwargs: Any) -> Any:
        group = inspect.signature(collective).bind(*args, **kwargs).arguments["process_group"]
        if backend := elastic_backend_of(group):
            return backend.run_optional(lambda: collective(*args, **kwargs))
        return collective(*args, **kwargs)

    return call


def _init_reducer(
    model: Any,
    parameters: list[torch.Tensor],
    expect_sparse: list[bool],
    names: dict[int, str],
    static_graph: bool,
) -> None:
    """Creates the model's reducer, with a fixed bucket layout if its process group is elastic."""
    arguments = _ReducerArguments(parameters, expect_sparse, names)
    if elastic_backend_of(model.process_group) is None:
        _create_reducer(model, *arguments, static_graph)
        return
    _models[model] = arguments
    if not ddp_state.outlives_attempt.setdefault(model, _is_in_setup()):
        plan_compression(model, "no commit can restore a model of the training function")
    if model.find_unused_parameters and not static_graph:  # DDP never rearranges these buckets
        _create_reducer(model, *arguments, static_graph)
        return
    _create_reducer(model, *arguments.reversed(), static_graph)
    if static_graph:
        model.reducer._set_static_graph()
    # A reducer rearranges its buckets only once. Do that here, without communication.
    local_group = _LocalGroup(0, 1)
    model.reducer._update_process_group(local_group)
    model.reducer._push_all_rebuilt_params()
    model.reducer._rebuild_buckets()
    model.reducer._update_process_group(model.process_group)


def _is_in_setup() -> bool:
    return bool(getattr(elastic_backend_of(dist.group.WORLD), "is_in_setup", False))


class _LocalGroup(_c10d.ProcessGroup):  # type: ignore[misc]
    """A group of this rank alone, for the reducer's broadcast of its bucket layout."""

    def broadcast(self, tensors: Any, *_: Any, **__: Any) -> Any:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(tensors)
        return _c10d._create_work_from_future(future)


def stop_reducers() -> None:
    """Detaches the reducers from autograd, so that an interrupted reducer stays inactive."""
    for model in _models:
        model._remove_autograd_hooks()


def rebuild_reducers() -> None:
    """Gives each model a new reducer, so that all ranks are in the same state."""
    for model, arguments in list(_models.items()):
        hook_name = model._get_ddp_logging_data().get("comm_hook")
        model._remove_autograd_hooks()
        frozen = [parameter for parameter in arguments.parameters if not parameter.requires_grad]
        for parameter in frozen:  # a reducer accepts only trainable parameters
            parameter.requires_grad_(True)
        _init_reducer(model, *arguments, model.static_graph)
        for parameter in frozen:
            parameter.requires_grad_(False)
        model.require_forward_param_sync = True
        model._static_graph_delay_allreduce_enqueued = False
        if getattr(model, "require_manual_backward_finalization", False):  # from PyTorch 2.16
            model.require_manual_backward_finalization = True  # the setter tells the new reducer
        hooks, model._comm_hooks = model._comm_hooks, []
        for hook, state in hooks:
            model.register_comm_hook(state, hook)
        for builtin in _c10d.BuiltinCommHookType.__members__.values():
            if str(builtin) == hook_name:
                model._register_builtin_comm_hook(builtin)


def reject_unrecoverable() -> None:
    """Raises ``UsageError`` if a model uses a feature whose state a new reducer would lose."""
    for model, arguments in _models.items():
        features = {
            "mixed_precision": model.mixed_precision is not None,
            "delay_all_reduce_named_params": bool(model._delay_all_reduce_params),
            "an optimizer that runs in the backward pass": any(
                hasattr(parameter, "_in_backward_optimizers") for parameter in arguments.parameters
            ),
        }
        for hook, state in model._comm_hooks:
            feature = f"the communication hook {hook.__name__}, whose state has no state_dict"
            features[feature] = ddp_state.is_mutable(state) and not hasattr(state, "state_dict")
        if used := [feature for feature, is_used in features.items() if is_used]:
            raise UsageError(
                f"hvd.elastic.run: cannot recover a DistributedDataParallel model with {used[0]}. "
                f"Remove that option, or start the job without {size_options().minimum}"
            )
