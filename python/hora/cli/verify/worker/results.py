"""Records how the script uses the results of the whole batch, such as those of ``gather``."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from hora.cli.verify.records import Result
from hora.cli.verify.worker.session import Session, patch
from hora.cli.verify.worker.sketches import named_tensors, sketch
from hora.torch.loader.wrapped_loader import WrappedLoader


def install(session: Session) -> None:
    """Patches the calls that combine the ranks' results."""
    numbers = itertools.count()  # the calls are collective, so the ranks count alike

    def combine(call: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        results = original(*args, **kwargs)
        if torch.is_grad_enabled():
            _watch(session, call, next(numbers), (args[1:], kwargs), results)
        return results

    for name in ("gather", "mean", "sum"):
        patch(WrappedLoader, name)(partial(combine, f"loader.{name}"))


def _watch(session: Session, call: str, number: int, sources: Any, results: Any) -> None:
    """Records the gradients that will reach the results, or that the call has dropped them."""

    def record(result: Result, gradient: torch.Tensor | None) -> None:
        if gradient is not None:
            gradients = session.step.result_gradients
            gradients[result] = gradients.get(result, 0) + sketch(gradient)

    tensors = {name: each for name, each in named_tensors(results) if each.requires_grad}
    for name, tensor in tensors.items():
        hook = partial(record, Result(call, number, name))
        tensor.register_hook(hook)  # type: ignore[no-untyped-call]
    if tensors:
        session.has_results = True
    elif any(each.requires_grad for _, each in named_tensors(sources)):
        session.step.detaching_calls.add(call)
