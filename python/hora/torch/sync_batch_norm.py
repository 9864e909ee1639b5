"""Batch normalization with statistics over all ranks."""

from __future__ import annotations

import copy
import copyreg
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from types import MethodType
from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode
from typing_extensions import TypeVar

from hora import runtime
from hora._internal.script_warnings import warn
from hora.core.ops import SequenceCounter
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set, rank_in_set
from hora.torch.batch_norm_scope import evaluates_part, gets_part, register_copy, register_layer
from hora.torch.batch_statistics import Layer, RunningBuffers, sync_normalize
from hora.torch_patches.dynamo import compile_only_inlined, never_compile

__all__ = ["SyncBatchNorm", "convert_sync_batchnorm"]

# Type checkers infer this from the variable that gets the result, which may be the model's own.
# mypy does so only in a union. The type does not follow the argument, so that a new variable can
# later hold any other module.
Model = TypeVar("Model", bound=torch.nn.Module, default=torch.nn.Module)

# Instances are numbered in the order of their first forward pass, which is the same on all ranks.
_counter = SequenceCounter("SyncBatchNorm")


class SyncBatchNorm(_BatchNorm):
    """``torch.nn.BatchNorm*d`` with the mean and variance computed over the batches of all ranks.

    The input is a floating-point tensor of shape ``[N, C, …]``, where ``N`` may differ between
    ranks and may be 0. The output has the same shape and dtype. In training mode, all ranks of
    ``process_set`` must run the same forward and backward passes in the same order. In ``eval()``
    mode, only a layer without running statistics communicates: in a divided call, and in a loop
    over ``wrap_loader`` under ``no_grad``. The other arguments are those of ``BatchNorm2d``.

    The input gradient accounts for all ranks. The gradients of ``weight`` and ``bias`` are local,
    for ``DistributedOptimizer`` to reduce. A second derivative through the synchronized statistics
    raises ``UsageError``.

    In a module of ``data_parallel``, or once it has trained in a divided call, the layer acts as
    plain ``BatchNorm`` outside calls, where each rank has the whole batch. It still synchronizes
    while the script uses the batches of ``wrap_loader`` or of a distributed sampler.

    On the batches of ``wrap_loader``, the layer uses the rank weights, and omits a sample that a
    rank only repeats. Its outputs and gradients are thus those of one process, with any parts. It
    does not use the weights of ``set_weight``.
    """

    _group = -1  # the counter's reset count when _name was assigned

    def __init__(  # noqa: PLR0917 - the order of torch.nn.BatchNorm2d
        self,
        num_features: int,
        eps: float = 1e-5,
        momentum: float | None = 0.1,
        affine: bool = True,
        track_running_stats: bool = True,
        process_set: ProcessSet = global_process_set,
        device: Any = None,
        dtype: Any = None,
    ) -> None:
        arguments = num_features, eps, momentum, affine, track_running_stats
        super().__init__(*arguments, device=device, dtype=dtype)
        self.process_set = process_set
        self._name: str | None = None
        register_layer(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        register_layer(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> SyncBatchNorm:
        result = memo[id(self)] = type(self).__new__(type(self))
        state = torch.nn.Module.__getstate__(self)  # type: ignore[no-untyped-call]
        result.__setstate__(copy.deepcopy(state, memo))
        register_copy(result, self)
        return result

    @compile_only_inlined
    def _may_synchronize(self) -> bool:
        """Returns whether the batch has to be normalized, on several ranks. Breaks no graph."""
        lacks_statistics = self.running_mean is None and self.running_var is None
        return (self.training or lacks_statistics) and runtime.size() > 1

    def _synchronizes(self) -> bool:
        if not (self.training or evaluates_part()) or rank_in_set(self.process_set)[1] == 1:
            return False
        return not self.training or gets_part(self)

    @compile_only_inlined
    def _check_input_dim(self, input: torch.Tensor) -> None:
        if input.dim() < 2 or input.shape[1] != self.num_features:
            raise UsageError(
                f"SyncBatchNorm({self.num_features}) needs input of shape [N, {self.num_features}, "
                f"…], not {list(input.shape)}"
            )

    @compile_only_inlined
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Normalizes ``input`` per channel. Updates the running statistics in training mode."""
        if self._may_synchronize():
            return self._forward_on_several_ranks(input)
        return _BatchNorm.forward(self, input)  # super() may be PyTorch's synchronized layer

    @never_compile
    def _forward_on_several_ranks(self, input: torch.Tensor) -> torch.Tensor:
        if not self._synchronizes():
            return _BatchNorm.forward(self, input)
        self._check_input_dim(input)
        running, batches = RunningBuffers(None, None, 0.0), None
        if self.training and self.track_running_stats:
            batches = self.num_batches_tracked
            momentum: float | torch.Tensor | None = self.momentum
            if momentum is None:
                momentum = 0.0 if batches is None else (batches + 1).double().reciprocal()
            running = RunningBuffers(self.running_mean, self.running_var, momentum)
        result = self._sync_batch_norm(input, self.weight, self.bias, self.eps, running)
        if batches is not None:
            batches.add_(1)
        return result

    def _sync_batch_norm(
        self,
        input: torch.Tensor,
        weight: torch.Tensor | None,
        bias: torch.Tensor | None,
        eps: float,
        running: RunningBuffers,
    ) -> torch.Tensor:
        """Normalizes with the statistics of all ranks, and updates ``running``. Collective."""
        name = self._name if self._group == _counter.reset_count else None
        is_new, name = name is None, name or f"SyncBatchNorm.{_counter.peek()}"
        result = sync_normalize(input, weight, bias, Layer(name, self.process_set, eps, running))
        if is_new:  # only now, because an error may have kept another rank from reaching the layer
            self._name, self._group = name, _counter.reset_count
            _counter.next()
        return result


# Scripts find their layers with isinstance, for example to freeze them. Pickles refer to the names.
class SyncBatchNorm1d(SyncBatchNorm, torch.nn.BatchNorm1d):
    """A converted ``BatchNorm1d``."""


class SyncBatchNorm2d(SyncBatchNorm, torch.nn.BatchNorm2d):
    """A converted ``BatchNorm2d``."""


class SyncBatchNorm3d(SyncBatchNorm, torch.nn.BatchNorm3d):
    """A converted ``BatchNorm3d``."""


class ConvertedSyncBatchNorm(SyncBatchNorm, torch.nn.SyncBatchNorm):
    """A converted ``torch.nn.SyncBatchNorm``."""


_CONVERTED_CLASSES: dict[type, type[SyncBatchNorm]] = {
    each.__bases__[1]: each
    for each in (SyncBatchNorm1d, SyncBatchNorm2d, SyncBatchNorm3d, ConvertedSyncBatchNorm)
}


class _CustomForwardMixin:
    """First base class of a converted ``BatchNorm*d`` subclass, which keeps its own ``forward``.

    That ``forward`` may do more, such as apply an activation. Its normalization is synchronized
    whether it calls ``super().forward`` or ``torch.nn.functional.batch_norm``.
    """

    @compile_only_inlined
    def forward(self, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        assert isinstance(self, SyncBatchNorm)
        return _forward_given(self, super().forward, input, *args, **kwargs)  # type: ignore[misc]

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _unpickled, (type(self).__mro__[2],), self.__dict__


@compile_only_inlined
def _forward_given(
    module: SyncBatchNorm, forward: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Calls a custom ``forward`` with ``batch_norm`` synchronized. Pickles refer to this name."""
    if module._may_synchronize():
        return _forward_given_on_several_ranks(module, forward, *args, **kwargs)
    return forward(*args, **kwargs)


@never_compile
def _forward_given_on_several_ranks(
    module: SyncBatchNorm, forward: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    if not module._synchronizes():
        return forward(*args, **kwargs)
    with _SyncBatchNormMode(module):
        return forward(*args, **kwargs)


class _SyncBatchNormMode(TorchFunctionMode):
    """A mode in which ``batch_norm`` in training computes its statistics over all ranks."""

    def __init__(self, module: SyncBatchNorm) -> None:
        super().__init__()
        self._module = module

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if function is torch.nn.functional.batch_norm:
            return self._batch_norm(*args, **(kwargs or {}))
        return function(*args, **(kwargs or {}))

    def _batch_norm(  # noqa: PLR0917 - the order of torch's batch_norm
        self,
        input: torch.Tensor,
        running_mean: torch.Tensor | None,
        running_var: torch.Tensor | None,
        weight: torch.Tensor | None = None,
        bias: torch.Tensor | None = None,
        training: bool = False,
        momentum: float = 0.1,
        eps: float = 1e-5,
    ) -> torch.Tensor:
        if not training:
            return torch.nn.functional.batch_norm(
                input, running_mean, running_var, weight, bias, training, momentum, eps
            )
        running = RunningBuffers(running_mean, running_var, momentum)
        return self._module._sync_batch_norm(input, weight, bias, eps, running)


@cache
def _synchronized_class(kind: type) -> type[SyncBatchNorm]:
    if kind.__module__ == _BatchNorm.__module__:
        return _CONVERTED_CLASSES.get(kind, SyncBatchNorm)
    return type(f"Sync{kind.__name__}", (_CustomForwardMixin, kind, SyncBatchNorm), {})


def _unpickled(kind: type) -> SyncBatchNorm:
    return copyreg.__newobj__(_synchronized_class(kind))  # type: ignore[attr-defined,no-any-return]


def convert_sync_batchnorm(
    module: torch.nn.Module, process_set: ProcessSet | None = None
) -> Model | Any:
    """Turns every ``BatchNorm*d`` in a model into a ``SyncBatchNorm``.

    Each layer remains the same object, and an instance of its class. It keeps its parameters,
    buffers, hooks and attributes, and the ``forward`` of a subclass.

    Args:
        module: The model or layer, which is modified in place.
        process_set: The ranks that share statistics. Defaults to all ranks.

    Returns:
        ``module``.
    """
    for layer in torch.nn.Module.modules(module):
        if isinstance(layer, _BatchNorm) and not isinstance(layer, SyncBatchNorm):
            _convert_layer(layer, global_process_set if process_set is None else process_set)
    return module


def warn_of_local_layers(named_modules: Iterable[tuple[str, torch.nn.Module]]) -> None:
    """Warns if a model trains a ``torch.nn.SyncBatchNorm`` without a process group."""
    dist = torch.distributed
    has_group = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
    for name, layer in () if has_group else named_modules:
        is_converted = isinstance(layer, SyncBatchNorm)
        if isinstance(layer, torch.nn.SyncBatchNorm) and layer.training and not is_converted:
            warn(
                f"wrap_optimizer: {repr(name) if name else 'the model'} is a "
                "torch.nn.SyncBatchNorm, but torch.distributed has no process group with the other "
                "ranks, so each rank normalizes its own batch. Call "
                "model = hvd.convert_sync_batchnorm(model) before training",
                RuntimeWarning,
            )
            return


def _convert_layer(layer: _BatchNorm, process_set: ProcessSet) -> None:
    if any(is_lazy(value) for value in (*layer.parameters(), *layer.buffers())):
        raise UsageError("a lazy BatchNorm has no parameters yet; run one forward pass first")
    original: type = type(layer)
    replaced = MethodType(type(layer).forward, layer)
    layer.__class__ = _synchronized_class(original)
    assert isinstance(layer, SyncBatchNorm)
    attributes = layer.__dict__
    for name, value in attributes.items():
        # A hook, such as one of Accelerate, stores the method that it replaces.
        if isinstance(value, MethodType) and value == replaced:
            attributes[name] = MethodType(type(layer).forward, layer)
    if "forward" in attributes:
        attributes["forward"] = partial(_forward_given, layer, layer.forward)
    layer.process_set = process_set
    layer._name = None
    register_layer(layer)
