"""Horovod's ``_DistributedOptimizer``. Some libraries copy its methods into their own subclass.

    methods = dict(_DistributedOptimizer.__dict__)   # a library may add its own methods
    kind = type(inner.__class__.__name__, (inner.__class__,), methods)
    optimizer = kind(inner.param_groups, model.named_parameters())

Most such libraries override ``_allreduce_grad_async`` or ``synchronize``. Scripts use
``hvd.DistributedOptimizer``, a separate class that is faster and has more features. A few libraries
monkey-patch ``_DistributedOptimizer`` itself, usually ``_register_hooks``. ``DistributedOptimizer``
detects that and builds the subclass shown above instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from inspect import signature
from typing import Any

import torch

import hora.torch as hvd
from hora.errors import UsageError

__all__ = ["DistributedOptimizer", "_DistributedOptimizer"]


class _DistributedOptimizer(torch.optim.Optimizer):
    """Reduces each gradient with ``_allreduce_grad_async`` as soon as backward has computed it.

    ``step`` waits for all reductions. ``groups`` is ignored, because the engine fuses tensors.
    """

    def __init__(  # noqa: PLR0917 - Horovod's signature
        self,
        params: Any,
        named_parameters: Iterable[tuple[str, torch.Tensor]] | None = None,
        compression: type[hvd.Compressor] = hvd.Compression.none,
        backward_passes_per_step: int = 1,
        op: int = hvd.Average,
        gradient_predivide_factor: float = 1.0,
        groups: Any = None,
        sparse_as_dense: bool = False,
        process_set: hvd.ProcessSet = hvd.global_process_set,
    ) -> None:
        if isinstance(self, _DistributedOptimizer):
            _base(self).__init__(params, {})
        else:
            _base(self).__init__(params)
        parameters = [p for group in self.param_groups for p in group["params"]]
        names = named_parameters or ((f"allreduce.noname.{i}", p) for i, p in enumerate(parameters))
        self._parameter_names = {parameter: name for name, parameter in names}
        self._compression = compression
        self.backward_passes_per_step = backward_passes_per_step
        self.op = op
        self.gradient_predivide_factor = gradient_predivide_factor
        self._groups = groups
        self.sparse_as_dense = sparse_as_dense
        self.process_set = process_set
        self._allreduce_delay = dict.fromkeys(parameters, backward_passes_per_step)
        self._handles: dict[torch.Tensor, tuple[Any, Any]] = {}
        self._requires_update: set[torch.Tensor] = set()
        self._grad_accs: list[Any] = []  # For hooks that libraries register.
        self._synchronized = False
        self._should_synchronize = True
        if hvd.size() > 1 and process_set.included():
            self._register_hooks()

    def load_state_dict(self, *args: Any, **kwargs: Any) -> Any:
        """Loads the base optimizer's state, and starts a new step."""
        while self._handles:
            _, (handle, _) = self._handles.popitem()
            hvd.synchronize(handle)  # the next step reuses its name
        self._allreduce_delay = dict.fromkeys(self._allreduce_delay, self.backward_passes_per_step)
        self._synchronized = False
        return _base(self).load_state_dict(*args, **kwargs)

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Sets the number of backward passes to accumulate before each reduction."""
        self.backward_passes_per_step = passes
        self._allreduce_delay = dict.fromkeys(self._allreduce_delay, passes)

    def _register_hooks(self) -> None:
        for parameter in self._allreduce_delay:
            if parameter.requires_grad:
                self._requires_update.add(parameter)
                parameter.register_post_accumulate_grad_hook(self._make_hook(parameter))

    def _make_hook(self, p: torch.Tensor) -> Callable[..., None]:
        def hook(*_: Any) -> None:
            if p in self._handles:
                raise UsageError(
                    f"the gradient of '{self._parameter_names.get(p)}' was computed more than "
                    f"backward_passes_per_step={self.backward_passes_per_step} times before step()"
                )
            self._allreduce_delay[p] -= 1
            if self._allreduce_delay[p] == 0:
                self._handles[p] = self._allreduce_grad_async(p)

        return hook

    def _allreduce_grad_async(self, p: torch.Tensor) -> tuple[Any, Any]:
        """Starts the reduction of ``p.grad``. Returns the handle and the compression context."""
        assert p.grad is not None
        gradient = p.grad.to_dense() if self.sparse_as_dense and p.grad.is_sparse else p.grad
        payload, context = self._compression.compress(gradient)
        factor = self.gradient_predivide_factor if self.op == hvd.Average else 1.0
        handle = hvd.allreduce_async_(
            payload,
            name=self._parameter_names.get(p),
            op=self.op,
            prescale_factor=1.0 / factor,
            postscale_factor=factor,
            process_set=self.process_set,
        )
        return handle, context

    def synchronize(self) -> None:
        """Waits for all reductions. A missing gradient is reduced as zeros."""
        for parameter in self._requires_update - self._handles.keys():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            self._handles[parameter] = self._allreduce_grad_async(parameter)
        for parameter, (handle, context) in self._handles.items():
            parameter.grad = self._compression.decompress(hvd.synchronize(handle), context)
            self._allreduce_delay[parameter] = self.backward_passes_per_step
        self._handles.clear()
        self._synchronized = True

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Makes ``step`` use the gradients without calling ``synchronize``."""
        self._should_synchronize = False
        try:
            yield
        finally:
            self._should_synchronize = True

    def step(self, *args: Any, **kwargs: Any) -> Any:
        """Calls ``synchronize``, then the base optimizer's ``step``."""
        if self._should_synchronize and hvd.size() > 1:
            self.synchronize()
        self._synchronized = False
        return _base(self).step(*args, **kwargs)

    def zero_grad(self, *args: Any, **kwargs: Any) -> Any:
        """Clears the gradients. Raises UsageError while reductions are in flight."""
        if self._handles:
            raise UsageError("zero_grad() was called after backward() but before step()")
        return _base(self).zero_grad(*args, **kwargs)


def _base(optimizer: Any) -> Any:
    """Returns ``super()``, both for a class with copied methods and for a regular subclass."""
    is_subclass = isinstance(optimizer, _DistributedOptimizer)
    return super(_DistributedOptimizer if is_subclass else type(optimizer), optimizer)


_METHODS = {name: value for name, value in vars(_DistributedOptimizer).items() if callable(value)}
del _METHODS["step"]  # PyTorch replaces it with a profiling wrapper.


class _DetectMonkeyPatch(type):
    def __call__(cls, optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
        methods = dict(vars(_DistributedOptimizer))
        if all(methods.get(name) is method for name, method in _METHODS.items()):
            return hvd.DistributedOptimizer(optimizer, *args, **kwargs)
        kind = type(type(optimizer).__name__, (type(optimizer),), methods)
        arguments = signature(hvd.DistributedOptimizer).bind(optimizer, *args, **kwargs).arguments
        supported = signature(_DistributedOptimizer).parameters.keys() & arguments.keys()
        return kind(optimizer.param_groups, **{name: arguments[name] for name in supported})

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, hvd.DistributedOptimizer)


class DistributedOptimizer(hvd.DistributedOptimizer, metaclass=_DetectMonkeyPatch):
    """``hora.torch.DistributedOptimizer``, unless ``_DistributedOptimizer`` was monkey-patched."""
