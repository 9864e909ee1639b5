"""Records each step, and then undoes its change of the parameters."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hora.cli.verify.records import MANUAL, Reason, Sketch, Stage, Summary
from hora.cli.verify.worker.models import depends_on_mode
from hora.cli.verify.worker.parameters import perturb
from hora.cli.verify.worker.session import Session, patch
from hora.cli.verify.worker.sketches import byte_count, checksum, named_tensors, sketch

# The numbers of backward passes without a step after which the run ends.
_MAX_PASSES = 2000
_MAX_PASSES_WITHOUT_OPTIMIZER = 100
_CONSTANT_LOSS = (
    "\n\nThe loss has no gradient. Pass with_grad=True to each loader.gather, loader.sum or "
    "loader.mean whose result enters the loss."
)

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


def install(session: Session) -> None:
    """Registers the hooks of modules and optimizers, and patches what has no hook."""
    recorder = _Recorder(session)
    register_optimizer_step_pre_hook(recorder.before_step)
    register_optimizer_step_post_hook(recorder.after_step)
    patch(Optimizer, "__init__")(recorder.create_optimizer)
    patch(torch.autograd, "backward")(recorder.backward)
    patch(nn.Module, "zero_grad")(recorder.zero_grad)
    patch(nn.Module, "__call__")(recorder.call_module)
    patch(nn.utils, "clip_grad_norm_")(recorder.clip)
    for name in ("__init__", "__setstate__"):  # the latter creates a copy
        patch(nn.Module, name)(recorder.create_module)


class _Recorder:
    """The hooks, and the replacements of the patched functions, which get the replaced one first.

    A script without an optimizer updates the parameters itself. Its step lasts from a backward pass
    to the next ``zero_grad`` of the model.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._has_optimizer = False
        self._passes = 0  # the backward passes of this step
        self._depth = 0  # the running steps, because one optimizer may call another
        self._saved: dict[torch.Tensor, torch.Tensor] = {}  # the values before the step
        self._stepped: set[str] = set()  # the names of the parameters that had a step
        self._names: list[str] = []  # of the parameters of this step
        self._modes: dict[int, bool] = {}  # those of Step.layer_modes, by the id of the layer
        self._before_forward: dict[torch.Tensor, Sketch] | None = None  # of the first step

    def create_module(
        self, original: Callable[..., None], module: nn.Module, /, *args: Any, **kwargs: Any
    ) -> None:
        original(module, *args, **kwargs)
        self._session.models.add(module)

    def create_optimizer(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        original(*args, **kwargs)
        if not self._session.task.has_manual_steps:
            self._has_optimizer = self._session.is_training = True

    def call_module(
        self, original: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any
    ) -> Any:
        session = self._session
        is_outermost = not (session.forward_depth or session.is_suspended or session.trial)
        is_recorded, name = is_outermost and torch.is_grad_enabled(), type(module).__name__
        if is_outermost and session.is_training and self._before_forward is None:
            self._before_forward = {each: sketch(each) for each in session.models.tensors()}
        if is_recorded:
            session.step.inputs.add(checksum((args, kwargs)))
            session.measure(Stage.INPUT, dict(enumerate(args)) | kwargs, name)
        if depends_on_mode(module) and not session.is_suspended:
            self._modes[id(module)] = module.training or self._modes.get(id(module), False)
        session.forward_depth += 1
        try:
            output = original(module, *args, **kwargs)
        finally:
            session.forward_depth -= 1
        if is_recorded:
            session.measure(Stage.OUTPUT, output, name)
        return output

    def backward(
        self, original: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any
    ) -> None:
        session = self._session
        session.is_training = True
        session.step.inputs.add(checksum(tensors))
        roots = (each for _, each in named_tensors(tensors) if each.numel() == 1)
        session.step.losses += [each.item() for each in roots]
        if not self._has_optimizer and not self._saved:
            self._save(each for each in session.models.tensors() if each.requires_grad)
        self._passes += 1
        if self._passes > (_MAX_PASSES if self._has_optimizer else _MAX_PASSES_WITHOUT_OPTIMIZER):
            session.end(
                Reason.FAILURE,
                f"It made {self._passes - 1} backward passes without a step. hora verify needs the "
                "step() of a torch.optim.Optimizer, or else a model.zero_grad() after each update. "
                "A GradScaler skips the steps whose gradients are not finite.",
            )
        is_constant = isinstance(tensors, torch.Tensor) and not tensors.requires_grad
        is_wrapped = any(batch.is_wrapped for batch in session.batches)
        session.hint = _CONSTANT_LOSS if is_constant and is_wrapped else ""
        original(tensors, *args, **kwargs)

    def clip(
        self, original: Callable[..., torch.Tensor], *args: Any, **kwargs: Any
    ) -> torch.Tensor:
        norm = original(*args, **kwargs)
        self._session.step.clipped_norms.append(float(norm))
        return norm

    def zero_grad(
        self, original: Callable[..., None], module: nn.Module, *args: Any, **kwargs: Any
    ) -> None:
        if self._saved and not self._has_optimizer:
            parameters: list[torch.Tensor] = [x for x in module.parameters() if not is_lazy(x)]
            self._record_start(MANUAL, parameters)
            self._record_gradients(parameters)
            self._finish(parameters)
        original(module, *args, **kwargs)

    def before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Arguments | None:
        self._depth += 1
        if self._depth > 1:
            return None
        parameters = _parameters_of(optimizer)
        self._save(parameters)
        self._record_start(type(optimizer).__name__, parameters)
        rates = (group.get("lr") for group in optimizer.param_groups)
        self._session.step.learning_rates = [float(each) for each in rates if each is not None]
        closure = kwargs.get("closure", args[1] if args[1:] else None)
        # GradScaler lets a fused optimizer unscale the gradients.
        scale = getattr(optimizer, "grad_scale", None)
        self._record_gradients(parameters, 1.0 if scale is None else float(scale))
        if not callable(closure):
            return None
        calls = 0

        def evaluate(*more: Any, **options: Any) -> Any:
            nonlocal calls
            loss = closure(*more, **options)
            calls += 1
            if calls == 1:  # LBFGS changes the parameters before its further calls
                self._record_gradients(parameters)
            return loss

        if "closure" in kwargs:
            return args, kwargs | {"closure": evaluate}
        return (args[0], evaluate, *args[2:]), kwargs

    def after_step(self, optimizer: Optimizer, _args: Any, _kwargs: Any) -> None:
        self._depth -= 1
        if self._depth == 0:
            self._finish(_parameters_of(optimizer))

    def _save(self, parameters: Iterable[torch.Tensor]) -> None:
        self._saved = {each: each.detach().clone() for each in parameters if each.requires_grad}

    def _record_start(self, optimizer: str, parameters: list[torch.Tensor]) -> None:
        session, step = self._session, self._session.step
        if session.steps == 0:
            gc.collect()  # a discarded model may still exist on only some ranks
        tensors = session.models.tensors()
        self._names = [tensors.get(x, f"parameter {index}") for index, x in enumerate(parameters)]
        step.optimizer, step.has_16_bits = optimizer, session.has_16_bits()
        if not self._stepped.issuperset(self._names):
            self._stepped.update(self._names)
            values = (self._saved.get(each, each) for each in parameters)
            step.initial = list(map(_summary, self._names, values))
        if session.steps == 0:
            held = set(parameters)
            summaries = {x: _summary(name, self._saved.get(x, x)) for x, name in tensors.items()}
            step.others = [summary for x, summary in summaries.items() if x not in held]
            before, self._before_forward = self._before_forward, {}
            step.changed = {
                name
                for x, (name, _, values) in summaries.items()
                if before and not (x in before and (before[x] == values).all())
            }

    def _record_gradients(self, parameters: list[torch.Tensor], scale: float = 1.0) -> None:
        gradients = (each.grad for each in parameters if each.grad is not None)
        values = [x.coalesce().values() if x.is_sparse else x for x in gradients]
        self._session.step.gradient_bytes = byte_count(values)
        self._session.step.gradients = [
            Summary(
                name, tuple(each.shape), None if each.grad is None else sketch(each.grad) / scale
            )
            for name, each in zip(self._names, parameters, strict=True)
        ]

    def _finish(self, parameters: list[torch.Tensor]) -> None:
        session = self._session
        named = zip(parameters, self._names, strict=True)
        changing = [(each, name) for each, name in named if each in self._saved]
        changing += [
            x for x in session.models.tensors().items() if not isinstance(x[0], nn.Parameter)
        ]
        if session.task.size > 1:  # only the ranks compare these
            session.step.updated = [_summary(name, each) for each, name in changing]
        for parameter, value in self._saved.items():
            parameter.data.copy_(value)
        for index, parameter in enumerate(parameters):
            if parameter in self._saved and parameter not in session.perturbed:
                session.perturbed[parameter] = f"{session.steps}.{index}"
                perturb(parameter, (session.steps, index))
        modes, names = self._modes, session.models.layer_names() if self._modes else {}
        session.step.layer_modes = {name: modes[key] for key, name in names.items() if key in modes}
        self._saved, self._passes, self._modes = {}, 0, {}
        session.finish_step()


def _parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [x for group in optimizer.param_groups for x in group["params"] if not is_lazy(x)]


def _summary(name: str, tensor: torch.Tensor) -> Summary:
    return Summary(name, tuple(tensor.shape), sketch(tensor))
