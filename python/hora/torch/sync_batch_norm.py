"""Batch normalisation over the batches of all ranks."""

from __future__ import annotations

import copyreg
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MethodType
from typing import Any

import torch
from torch.compiler import is_dynamo_compiling
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode

from hora.errors import UsageError
from hora.ops import SequenceCounter
from hora.process_sets import ProcessSet, global_process_set, rank_in_set
from hora.torch.batch_statistics import sync_normalize

__all__ = ["SyncBatchNorm", "convert_sync_batchnorm"]

# Numbers the instances in the order of their first forward pass in a group, the same on all ranks.
_numbers = SequenceCounter()


class SyncBatchNorm(_BatchNorm):
    """``torch.nn.BatchNorm*d`` with the mean and variance of the batches of all ranks together.

    Input [N, C, …] of floating point, N ≥ 0 of any size on each rank; output of the same shape and
    dtype. Every rank of ``process_set`` calls ``forward`` (and ``backward``) equally often and in
    the same order while training; in ``eval()`` nothing is exchanged. Gradients of ``weight`` and
    ``bias`` are this rank's own, for ``DistributedOptimizer`` to reduce; that of the input takes
    all ranks into account. The other arguments are those of ``torch.nn.BatchNorm2d``. It cannot be
    differentiated twice.
    """

    _group = -1  # in which it has its name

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

    def _check_input_dim(self, input: torch.Tensor) -> None:
        if input.dim() < 2 or input.shape[1] != self.num_features:
            raise UsageError(
                f"SyncBatchNorm({self.num_features}) needs input of shape [N, {self.num_features}, "
                f"…], not {list(input.shape)}"
            )

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Normalises ``input`` per channel; updates the running statistics while training."""
        if not self.training or rank_in_set(self.process_set)[1] == 1:
            return super().forward(input)
        self._check_input_dim(input)
        result, mean, variance = self._over_all_ranks(input, self.weight, self.bias, self.eps)
        if self.track_running_stats:
            assert self.num_batches_tracked is not None
            self.num_batches_tracked.add_(1)
            share = self.momentum
            if share is None:
                share = 1.0 / float(self.num_batches_tracked)
            _follow(self.running_mean, mean, share)
            _follow(self.running_var, variance, share)
        return result

    def _over_all_ranks(
        self,
        input: torch.Tensor,
        weight: torch.Tensor | None,
        bias: torch.Tensor | None,
        eps: float,
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """The normalised input, and the mean and unbiased variance of all ranks' batches."""
        if self._name is None or self._group != _numbers.reset_count:
            self._name = f"SyncBatchNorm.{_numbers.next()}"
            self._group = _numbers.reset_count
        normalise = sync_normalize
        if is_dynamo_compiling():
            from hora.torch.batch_statistics_eager import sync_normalize as normalise
        result, mean, variance, count = normalise(
            input, weight, bias, eps, self._name, self.process_set
        )
        return result, mean, variance * (count / (count - 1))


def _follow(running: torch.Tensor | None, now: torch.Tensor, share: float) -> None:
    if running is not None:
        running.lerp_(now.to(running.dtype), share)


class _OwnForward:
    """First base of a converted subclass of ``BatchNorm*d``, whose own ``forward`` it keeps.

    That may do more than normalise (an activation, say), by ``super().forward`` or by
    ``torch.nn.functional.batch_norm``: both take all ranks into account.
    """

    def forward(self, input: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
        assert isinstance(self, SyncBatchNorm)
        return _forward_given(self, super().forward, input, *args, **kwargs)  # type: ignore[misc]

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _unpickled, (type(self).__mro__[2],), self.__dict__


def _forward_given(
    module: SyncBatchNorm, forward: Callable[..., Any], *args: Any, **kwargs: Any
) -> Any:
    """A forward that is not this file's, in which ``batch_norm`` is over all ranks."""
    if not module.training or rank_in_set(module.process_set)[1] == 1:
        return forward(*args, **kwargs)
    with _BatchNormOfAllRanks(module):
        return forward(*args, **kwargs)


class _BatchNormOfAllRanks(TorchFunctionMode):
    """While it is entered, ``batch_norm`` of this module's statistics is over all ranks."""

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
        result, mean, variance = self._module._over_all_ranks(input, weight, bias, eps)
        _follow(running_mean, mean, momentum)
        _follow(running_var, variance, momentum)
        return result


_synchronized_classes: dict[type[_BatchNorm], type[SyncBatchNorm]] = {}  # one for each


def _synchronized_class(kind: type[_BatchNorm]) -> type[SyncBatchNorm]:
    if kind.__module__ == _BatchNorm.__module__:
        return SyncBatchNorm
    if kind not in _synchronized_classes:
        bases = (_OwnForward, kind, SyncBatchNorm)
        _synchronized_classes[kind] = type(f"Sync{kind.__name__}", bases, {})
    return _synchronized_classes[kind]


def _unpickled(kind: type[_BatchNorm]) -> SyncBatchNorm:
    return copyreg.__newobj__(_synchronized_class(kind))  # type: ignore[attr-defined,no-any-return]


def convert_sync_batchnorm(
    module: torch.nn.Module, process_set: ProcessSet | None = None
) -> torch.nn.Module:
    """Replaces every ``BatchNorm*d`` in a model by ``SyncBatchNorm``; returns the model.

    Parameters and buffers stay the same objects, so an optimizer may have been made before. Hooks
    and attributes stay as well, and what a subclass of ``BatchNorm*d`` does in its ``forward``. A
    module that is itself a ``BatchNorm*d`` is not changed but its replacement returned.
    """
    chosen = global_process_set if process_set is None else process_set
    return _converted(module, chosen, {})


def _converted(
    module: torch.nn.Module, process_set: ProcessSet, known: dict[int, torch.nn.Module]
) -> torch.nn.Module:
    if id(module) in known:
        return known[id(module)]
    result = module
    if isinstance(module, _BatchNorm) and not isinstance(module, SyncBatchNorm):
        result = _synchronized(module, process_set)
    known[id(module)] = result
    for name, child in list(module._modules.items()):
        if child is not None:
            setattr(result, name, _converted(child, process_set, known))
    return result


def _synchronized(module: _BatchNorm, process_set: ProcessSet) -> SyncBatchNorm:
    if any(is_lazy(value) for value in (*module.parameters(), *module.buffers())):
        raise UsageError("a lazy BatchNorm has no parameters yet; run one forward pass first")
    kind = _synchronized_class(type(module))
    result = kind.__new__(kind)
    # Hooks are in the same dictionaries, so that their handles can still remove them.
    result.__dict__.update(module.__dict__)
    for own in ("_parameters", "_buffers", "_modules"):
        result.__dict__[own] = module.__dict__[own].copy()
    result._compiled_call_impl = None  # of the old one; compile() may be called again
    for name, value in module.__dict__.items():
        if (moved := _moved(value, module, result)) is not value:
            result.__dict__[name] = moved
    if "forward" in module.__dict__:
        result.__dict__["forward"] = partial(_forward_given, result, result.forward)
    result.process_set = process_set
    result._name = None
    return result


def _moved(value: Any, module: _BatchNorm, result: SyncBatchNorm) -> Any:
    """A method that was set on the module itself, as accelerate's hooks are, for its successor."""
    if isinstance(value, MethodType) and value.__self__ is module:
        name = value.__func__.__name__
        if value.__func__ is getattr(type(module), name, None):
            return MethodType(getattr(type(result), name), result)
        return MethodType(value.__func__, result)
    if isinstance(value, partial) and any(given is module for given in value.args):
        given = [result if given is module else given for given in value.args]
        return partial(value.func, *given, **value.keywords)
    return value
