"""Batch normalization with statistics over all ranks."""

from __future__ import annotations

import copy
import copyreg
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from types import MethodType
from typing import Any

import torch
from torch.compiler import is_dynamo_compiling
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode
from typing_extensions import TypeVar

from hora._internal.script_warnings import warn
from hora.core.ops import SequenceCounter
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set, rank_in_set
from hora.torch.batch_norm_scope import gets_part, register_copy, register_layer
from hora.torch.batch_statistics import sync_normalize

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
    mode there is no communication. The other arguments are those of ``torch.nn.BatchNorm2d``.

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
        super().__init__(num_features, eps, momentum, affine, track_running_stats, device, dtype)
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

    def _synchronizes(self) -> bool:
        return self.training and rank_in_set(self.process_set)[1] > 1 and gets_part(self)

    def _check_input_dim(self, input: torch.Tensor) -> None:
        if input.dim() < 2 or input.shape[1] != self.num_features:
            raise UsageError(
                f"SyncBatchNorm({self.num_features}) needs input of shape [N, {self.num_features}, "
                f"…], not {list(input.shape)}"
            )

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Normalizes ``input`` per channel. Updates the running statistics in training mode."""
        if not self._synchronizes():
            return super().forward(input)
        self._check_input_dim(input)
        result, mean, variance = self._sync_batch_norm(input, self.weight, self.bias, self.eps)
        if self.track_running_stats:
            assert self.num_batches_tracked is not None
            self.num_batches_tracked.add_(1)
            factor: float | torch.Tensor | None = self.momentum
            if factor is None:
                factor = self.num_batches_tracked.double().reciprocal()
            _update_running_stat(self.running_mean, mean, factor)
            _update_running_stat(self.running_var, variance, factor)
        return result

    def _sync_batch_norm(
        self,
        input: torch.Tensor,
        weight: torch.Tensor | None,
        bias: torch.Tensor | None,
        eps: float,
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Returns the normalized input and the mean and unbiased variance over all ranks."""
        name = self._name if self._group == _counter.reset_count else None
        is_new, name = name is None, name or f"SyncBatchNorm.{_counter.peek()}"
        normalize = sync_normalize
        if is_dynamo_compiling():
            from hora.torch.batch_statistics_eager import sync_normalize as normalize
        result, mean, variance, count = normalize(input, weight, bias, eps, name, self.process_set)
        if is_new:  # only now, because an error may have kept another rank from reaching the layer
            self._name, self._group = name, _counter.reset_count
            _counter.next()
        return result, mean, variance * (count / (count - 1).clamp(min=1))


def _update_running_stat(
    running: torch.Tensor | None, current: torch.Tensor, factor: float | torch.Tensor
) -> None:
    if running is not None:
        running.lerp_(current.to(running.dtype), factor)


class _CustomForwardMixin:
    """First base class of a converted ``BatchNorm*d`` subclass, which keeps its own ``forward``.

    That ``forward`` may do more, such as apply an activation. Its normalization is synchronized
    whether it calls ``super().forward`` or ``torch.nn.functional.batch_norm``.
    """

    def forward(self, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        assert isinstance(self, SyncBatchNorm)
        return _forward_given(self, super().forward, input, *args, **kwargs)  # type: ignore[misc]

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _unpickled, (type(self).__mro__[2],), self.__dict__


def _forward_given(
    module: SyncBatchNorm, forward: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """Calls a custom ``forward`` with ``batch_norm`` synchronized. Pickles refer to this name."""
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
        result, mean, variance = self._module._sync_batch_norm(input, weight, bias, eps)
        _update_running_stat(running_mean, mean, momentum)
        _update_running_stat(running_var, variance, momentum)
        return result


@cache
def _synchronized_class(kind: type) -> type[SyncBatchNorm]:
    if kind.__module__ == _BatchNorm.__module__:
        return SyncBatchNorm
    return type(f"Sync{kind.__name__}", (_CustomForwardMixin, kind, SyncBatchNorm), {})


def _unpickled(kind: type) -> SyncBatchNorm:
    return copyreg.__newobj__(_synchronized_class(kind))  # type: ignore[attr-defined,no-any-return]


def convert_sync_batchnorm(
    module: torch.nn.Module, process_set: ProcessSet | None = None
) -> Model | Any:
    """Replaces every ``BatchNorm*d`` in a model with ``SyncBatchNorm``.

    Parameters and buffers remain the same objects, so an existing optimizer stays valid. Hooks,
    attributes and the ``forward`` of a ``BatchNorm*d`` subclass are preserved.

    Args:
        module: The model, which is modified in place.
        process_set: The ranks that share statistics. Defaults to all ranks.

    Returns:
        ``module``, or its replacement if ``module`` is itself a ``BatchNorm*d``.
    """
    chosen = global_process_set if process_set is None else process_set
    return _convert_tree(module, chosen, {})


def warn_of_local_layers(named_modules: Iterable[tuple[str, torch.nn.Module]]) -> None:
    """Warns if a model trains a ``torch.nn.SyncBatchNorm`` without a process group."""
    dist = torch.distributed
    has_group = dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1
    for name, layer in () if has_group else named_modules:
        if isinstance(layer, torch.nn.SyncBatchNorm) and layer.training:
            warn(
                f"wrap_optimizer: {repr(name) if name else 'the model'} is a "
                "torch.nn.SyncBatchNorm, but torch.distributed has no process group with the other "
                "ranks, so each rank normalizes its own batch. Call "
                "model = hvd.convert_sync_batchnorm(model) before training",
                RuntimeWarning,
            )
            return


def _convert_tree(
    module: torch.nn.Module, process_set: ProcessSet, converted: dict[int, torch.nn.Module]
) -> torch.nn.Module:
    if id(module) in converted:
        return converted[id(module)]
    result = module
    if isinstance(module, _BatchNorm) and not isinstance(module, SyncBatchNorm):
        result = _convert_layer(module, process_set)
    converted[id(module)] = result
    for name, child in list(module._modules.items()):
        if child is not None:
            setattr(result, name, _convert_tree(child, process_set, converted))
    return result


def _convert_layer(module: _BatchNorm, process_set: ProcessSet) -> SyncBatchNorm:
    if any(is_lazy(value) for value in (*module.parameters(), *module.buffers())):
        raise UsageError("a lazy BatchNorm has no parameters yet; run one forward pass first")
    original: type = type(module)
    kind = _synchronized_class(original)
    result = kind.__new__(kind)
    # The hook dictionaries are shared with the original, so existing handles can remove hooks.
    result.__dict__.update(module.__dict__)
    for attribute in ("_parameters", "_buffers", "_modules"):
        result.__dict__[attribute] = module.__dict__[attribute].copy()
    result._compiled_call_impl = None  # bound to the original; the user may compile() again
    for name, value in module.__dict__.items():
        if (rebound := _rebind(value, module, result)) is not value:
            result.__dict__[name] = rebound
    if "forward" in module.__dict__:
        result.__dict__["forward"] = partial(_forward_given, result, result.forward)
    result.process_set = process_set
    result._name = None
    register_layer(result, module)
    return result


def _rebind(value: Any, module: _BatchNorm, result: SyncBatchNorm) -> Any:
    """Rebinds a method set on ``module`` itself, such as an accelerate hook, to ``result``."""
    if isinstance(value, MethodType) and value.__self__ is module:
        name = value.__func__.__name__
        if value.__func__ is getattr(type(module), name, None):
            return MethodType(getattr(type(result), name), result)
        return MethodType(value.__func__, result)
    if isinstance(value, partial) and any(arg is module for arg in value.args):
        args = [result if arg is module else arg for arg in value.args]
        return partial(value.func, *args, **value.keywords)
    return value
