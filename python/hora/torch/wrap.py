"""``wrap_optimizer``, the one call that distributes the training of a model."""

from __future__ import annotations

from collections.abc import Iterable
from difflib import get_close_matches
from functools import partial
from inspect import signature
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from hora import runtime
from hora.elastic.stages.replay import stages
from hora.errors import MismatchError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.objects import allgather_object, broadcast_object, broadcast_plain
from hora.torch.optimizer.backward import rounds
from hora.torch.optimizer.backward.optimizer import BackwardReducingOptimizer
from hora.torch.optimizer.backward.plain_steps import watch_steps
from hora.torch.optimizer.backward.running_statistics import RunningStatistics
from hora.torch.optimizer.backward.weak_model import WeakModel
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.parameter_names import default_names, distinct_parameters
from hora.torch.optimizer.reducer.usage_errors import DDP_CAUSE
from hora.torch.optimizer.replica_check import allreduce_max, digest_of
from hora.torch.optimizer_state import load_optimizer_state, portable_state
from hora.torch.state import broadcast_model_tensors
from hora.torch.sync_batch_norm import warn_of_local_layers
from hora.torch_patches.dynamo import never_compile

__all__ = ["wrap_optimizer"]


def wrap_optimizer(
    optimizer: torch.optim.Optimizer,
    model: nn.Module,
    *,
    average_running_stats: bool = True,
    **options: Any,
) -> DistributedOptimizer:
    """Returns an optimizer with which the ranks train like one process on all their batches.

    When ``backward()`` returns, ``.grad`` holds the average over the ranks, or None if no rank has
    used the parameter. Clipping, checks for NaN and further passes thus need no change. Only the
    passes inside ``no_sync()``, and those before the last of ``backward_passes_per_step``, leave
    local sums. ``step()`` averages these, and any gradients that the script has assigned.

    All ranks must make the same backward passes, outside ``no_sync()`` and from one thread at a
    time. A pass that raises counts too. A rank without data uses ``set_weight(0)`` or ``join()``.
    A rank whose pass reaches no parameter, as with a constant loss, contributes zeros. It gets the
    average only in ``step()`` or ``synchronize()``, for which the other ranks' passes wait.

    The call is collective. It copies the parameters, the buffers and the optimizer's state from the
    first rank of the process set. A lazy module is copied in its first forward pass, which all
    ranks must make. A process that joins an elastic job gets these values from its ``TorchState``.

    Args:
        optimizer: The optimizer to wrap. It may hold a part of the model, and further parameters.
            An earlier result of this call, for example from ``torch.load``, is returned itself. It
            keeps its state, and gets the options of this call.
        model: The module that it trains. Pass several as ``torch.nn.ModuleList([a, b])``.
        average_running_stats: Whether ``step()`` averages the running statistics of the model's
            ``BatchNorm`` and ``InstanceNorm`` layers over the ranks, with the weights of the
            gradients. With False, each rank keeps its own. Must be equal on all ranks.
        **options: The options of ``DistributedOptimizer``. ``op`` must be Average, and
            ``algorithm`` must average the gradients, as ``AllReduce`` and ``ShardedUpdate`` do.

    Raises:
        UsageError: An argument is invalid, or an option cannot keep this rule, such as
            ``step_in_backward``, ``LocalSGD`` or ``PowerSGD``.
        MismatchError: The ranks' models differ.
    """
    _check_arguments(model, options)
    runtime.rank()  # raises before init()
    named: dict[str, torch.Tensor] = dict(model.named_parameters())
    if isinstance(optimizer, BackwardReducingOptimizer):
        wrapped, optimizer = optimizer, optimizer._inner
        named |= _parameters_outside(optimizer, named.values())
        wrapped._reinitialize(named.items(), **options)
    else:
        named |= _parameters_outside(optimizer, named.values())
        wrapped = BackwardReducingOptimizer(optimizer, named.items(), **options)
    passes = wrapped._passes
    passes.model = WeakModel(model)
    if average_running_stats:
        passes.statistics = RunningStatistics.of(model)
    process_set = wrapped.process_set
    if not process_set.included():
        return wrapped
    held = set(distinct_parameters(optimizer))
    passes.extra.other_parameters = {name: p for name, p in named.items() if p not in held}
    rounds.register(passes)
    watch_steps(model, passes)
    tensors = named | dict(model.named_buffers())
    broadcast = partial(_broadcast_state, optimizer, tensors, process_set)
    # PyTorch 2.13 imports a module in its first range. In a profiled step, that import would leave
    # an event with a dangling name.
    with torch.profiler.record_function("hora::wrap_optimizer"):
        stages.run_if_together(broadcast, process_set)
    for path, module in model.named_modules():
        if any(map(is_lazy, _own_tensors(module, path).values())):
            _BroadcastOnFirstUse(module, path, process_set)
    if process_set.size() != 1 and any(isinstance(m, nn.SyncBatchNorm) for m in model.modules()):
        # The script may still convert or freeze the layers, or create the process group. The
        # generator therefore searches the model only in the first step.
        parts = passes.model.parts()
        modules = (each for path, part in parts for each in part.named_modules(prefix=path))
        passes.first_step_check = partial(warn_of_local_layers, modules)
    wrapped._step_guard.require_use(wrapped._reducer.hooked_parameters)
    return wrapped


def _check_arguments(model: object, options: dict[str, Any]) -> None:
    if not isinstance(model, nn.Module):
        raise UsageError(
            f"wrap_optimizer(optimizer, model): model is a {type(model).__name__}, not a "
            "torch.nn.Module. Pass the model itself as the second argument, or several as "
            "torch.nn.ModuleList([a, b])"
        )
    if any(isinstance(each, nn.parallel.DistributedDataParallel) for each in model.modules()):
        raise UsageError(f"wrap_optimizer: {DDP_CAUSE}")
    if "named_parameters" in options:
        raise UsageError("wrap_optimizer: the model names the parameters. Remove named_parameters")
    known = signature(BackwardReducingOptimizer).parameters.keys() - {
        "optimizer",
        "named_parameters",
    }
    known.add("average_running_stats")
    if unknown := min(options.keys() - known, default=None):
        close = get_close_matches(unknown, known, n=1)
        hint = f"Did you mean '{close[0]}'?" if close else f"Use one of: {', '.join(sorted(known))}"
        raise TypeError(f"wrap_optimizer() got an unexpected keyword argument '{unknown}'. {hint}")


def _parameters_outside(
    optimizer: torch.optim.Optimizer, of_model: Iterable[torch.Tensor]
) -> dict[str, torch.Tensor]:
    if not hasattr(optimizer, "param_groups"):
        return {}  # the constructor explains the error
    known = set(of_model)
    pairs = zip(default_names(optimizer), distinct_parameters(optimizer), strict=True)
    return {f"optimizer.{name}": parameter for name, parameter in pairs if parameter not in known}


def _broadcast_state(
    optimizer: torch.optim.Optimizer, tensors: dict[str, torch.Tensor], process_set: ProcessSet
) -> None:
    if process_set.size() == 1:
        return
    root = process_set.ranks[0]
    _require_same_names(tensors, process_set)

    def describe() -> dict[str, list[int]]:
        return {name: list(each.shape) for name, each in tensors.items() if not is_lazy(each)}

    shapes = broadcast_plain(describe, root, "the shapes", "wrap_optimizer.shapes", process_set)
    for name, shape in shapes.items():
        if is_lazy(tensor := tensors[name]):  # the root has loaded a checkpoint, for example
            tensor.materialize(tuple(shape))
    broadcast_model_tensors(((name, tensors[name]) for name in shapes), root, process_set)
    name = "wrap_optimizer.state"
    own_state = partial(portable_state, optimizer)
    try:
        state = broadcast_plain(own_state, root, "the state", name, process_set)
    except UsageError:  # on all ranks: the state has other objects than plain data and tensors
        state = broadcast_object(own_state(), root, name, process_set)
    if runtime.rank() != root:
        load_optimizer_state(optimizer, state)


def _require_same_names(tensors: dict[str, torch.Tensor], process_set: ProcessSet) -> None:
    """Raises on all ranks, because the broadcast of a tensor that some ranks lack would stall."""
    own = [
        f"'{name}'" if each.layout is torch.strided else f"'{name}' in the layout {each.layout}"
        for name, each in tensors.items()
    ]
    digest = digest_of(sorted(own))
    high, low = allreduce_max([digest, -digest], process_set, "wrap_optimizer.digest")
    if high == -low:
        return
    lists = allgather_object(own, "wrap_optimizer.names", process_set)
    name = min(set().union(*lists) - set(lists[0]).intersection(*lists))
    having = [name in names for names in lists]
    ranks = process_set.ranks
    raise MismatchError(
        f"wrap_optimizer: rank {ranks[having.index(True)]} has {name}, which rank "
        f"{ranks[having.index(False)]} lacks. Build the same model and optimizer on all ranks"
    )


def _own_tensors(module: nn.Module, path: str) -> dict[str, torch.Tensor]:
    return dict(
        [*module.named_parameters(path, recurse=False), *module.named_buffers(path, recurse=False)]
    )


class _BroadcastOnFirstUse:
    """A hook that follows the one in which a lazy module initializes itself, and then ends."""

    def __init__(self, module: nn.Module, path: str, process_set: ProcessSet) -> None:
        self._path = path
        self._process_set = process_set
        self._handle = module.register_forward_pre_hook(self)

    @never_compile
    def __call__(self, module: nn.Module, _inputs: object) -> None:
        self._handle.remove()
        process_set = self._process_set
        tensors = _own_tensors(module, self._path).items()
        broadcast = partial(broadcast_model_tensors, tensors, process_set.ranks[0], process_set)
        stages.run_if_together(broadcast, process_set)
