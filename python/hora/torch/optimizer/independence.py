"""A test of the declaration that an optimizer updates each parameter independently.

The test trains copies of the optimizer on a few small parameters: once on all of them, and once on
each half. It can refute the declaration, but cannot prove it.
"""

from __future__ import annotations

import copy
import warnings
from collections import defaultdict
from collections.abc import Callable, Collection
from typing import Any

import torch
from torch import optim
from torch.utils._python_dispatch import TorchDispatchMode

from hora.torch.optimizer.aliases import find_overlap, state_tensors
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.step_hooks import without_step_hooks

# The scale of the gradients in each step. Clipping acts only on large ones, and some optimizers
# start to combine parameters only after a few steps.
_SCALES = (1.0, 0.01, 100.0) * 4
_MIN_LEARNING_RATE = 1e-3  # at the start of a warm-up, rounding would hide the updates
_MAX_ELEMENTS = 1 << 22  # of a parameter in the test


def combines_parameters(optimizer: optim.Optimizer) -> bool:
    """Returns whether the update of a parameter was found to depend on other parameters.

    A step that fails without the other parameters counts as dependent, and so does one that calls
    a collective of ``torch.distributed``. An optimizer that cannot be copied is not tested. Changes
    neither the optimizer nor PyTorch's random numbers.
    """
    sample = _smallest_parameters(optimizer)

    def differs_in_halves() -> bool:
        whole, _ = _train_copy(optimizer, sample, range(len(sample)))
        halves = (_train_copy(optimizer, sample, range(i, len(sample), 2)) for i in (0, 1))
        return not all(
            torch.allclose(values, whole[index], rtol=0, atol=0, equal_nan=True)
            for half, _ in halves
            for index, values in half.items()
        )

    return len(sample) > 1 and _run_test(optimizer, sample, differs_in_halves)


def creates_aliases(optimizer: optim.Optimizer) -> bool:
    """Returns whether the step was found to leave state that overlaps a parameter or other state.

    Has the same limits as ``combines_parameters``.
    """
    sample = _smallest_parameters(optimizer)

    def has_overlap() -> bool:
        _, other = _train_copy(optimizer, sample, range(len(sample)))
        parameters = parameters_of(other)
        return find_overlap(state_tensors(other, parameters), parameters) is not None

    return bool(sample) and _run_test(optimizer, sample, has_overlap)


def _run_test(
    optimizer: optim.Optimizer, sample: list[torch.Tensor], test: Callable[[], bool]
) -> bool:
    """Returns ``test()``; True if it raises, and False if the optimizer cannot be copied."""
    try:
        _copy_with(optimizer, {})
    except (TypeError, RuntimeError, copy.Error):  # it holds a lock or a process group, for example
        return False
    gpus = {parameter.device for parameter in sample if parameter.is_cuda}
    try:
        with without_step_hooks(optimizer), torch.random.fork_rng(gpus), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return test()
    except Exception:
        return True


class _WithoutCollectives(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Raises at a collective, which would pair different parameters in a sharded step."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise RuntimeError(f"the step calls {func}")
        return func(*args, **(kwargs or {}))


def _smallest_parameters(optimizer: optim.Optimizer) -> list[torch.Tensor]:
    """Returns the two smallest trainable parameters of each group and number of dimensions."""
    kinds = defaultdict(list)
    for index, group in enumerate(optimizer.param_groups):
        for parameter in sorted(group["params"], key=torch.numel):
            if parameter.requires_grad and 0 < parameter.numel() <= _MAX_ELEMENTS:
                kinds[index, parameter.dim()].append(parameter)
    return [parameter for parameters in kinds.values() for parameter in parameters[:2]]


@torch.no_grad()
def _train_copy(
    optimizer: optim.Optimizer, sample: list[torch.Tensor], indices: Collection[int]
) -> tuple[dict[int, torch.Tensor], optim.Optimizer]:
    """Trains copies of some parameters of ``sample``. Returns them by index, and the optimizer."""
    copies = {index: torch.nn.Parameter(sample[index].detach().clone()) for index in indices}
    for index, parameter in copies.items():
        vars(parameter).update(vars(sample[index]))
    other = _copy_with(optimizer, {sample[index]: each for index, each in copies.items()})
    for step, scale in enumerate(_SCALES):
        for index, parameter in copies.items():
            torch.default_generator.manual_seed(step * len(sample) + index)
            parameter.grad = torch.randn_like(parameter, device="cpu").to(parameter.device) * scale
        with _WithoutCollectives():  # type: ignore[no-untyped-call]
            other.step()
    return dict(copies), other


def _copy_with(
    optimizer: optim.Optimizer, copies: dict[torch.Tensor, torch.nn.Parameter]
) -> optim.Optimizer:
    """Returns a copy of the optimizer that has only the values of ``copies`` as parameters."""
    other = object.__new__(type(optimizer))
    # The other parameters become tensors without memory, wherever the optimizer refers to them.
    memo: dict[int, object] = {
        id(parameter): copies.get(parameter, torch.empty_like(parameter, device="meta"))
        for parameter in parameters_of(optimizer)
    }
    memo[id(optimizer)] = other
    fields = {name: {} if name.endswith("_hooks") else v for name, v in vars(optimizer).items()}
    fields.pop("step", None)  # a wrapper around the step of the original
    fields["state"] = defaultdict(
        dict, {k: v for k, v in optimizer.state.items() if k in copies or id(k) not in memo}
    )
    vars(other).update(copy.deepcopy(fields, memo))
    for group in other.param_groups:
        kept = [index for index, parameter in enumerate(group["params"]) if not parameter.is_meta]
        for key in group.keys() & {"params", "param_names"}:
            group[key] = [group[key][index] for index in kept]
        if isinstance(group.get("lr"), float):
            group["lr"] = max(group["lr"], _MIN_LEARNING_RATE)
    return other
