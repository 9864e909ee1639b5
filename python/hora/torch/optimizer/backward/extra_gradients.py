"""The gradients of a backward pass that the reducer does not handle."""

from __future__ import annotations

from functools import partial
from itertools import compress
from operator import attrgetter

import torch
from torch.nn.parameter import is_lazy
from torch.utils.hooks import RemovableHandle

from hora.process_sets import ProcessSet
from hora.torch.operations.averages import Averages, Like
from hora.torch.operations.tensors import has_aliases
from hora.torch.optimizer.reducer import carried_gradients
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.replica_check import allreduce_max


class ExtraGradients:
    """Collects two kinds of gradients, and averages them, uncompressed, after the others.

    - A nested pass can add to a gradient that is in flight. That part gets its own tensor.
    - The model may have parameters that no distributed optimizer holds. Their gradients still
      count in ``clip_grad_norm_(model.parameters())``.

    Attributes:
        other_parameters: The model's parameters that this optimizer does not hold, by name.
    """

    def __init__(self) -> None:
        self.other_parameters: dict[str, torch.Tensor] = {}
        self._hooks: list[RemovableHandle] = []
        self._in_flight: dict[torch.Tensor, torch.Tensor | None] = {}  # by parameter
        self._additions: dict[torch.Tensor, torch.Tensor] = {}  # by parameter

    def protect_in_flight(self, reducer: GradientReducer) -> None:
        """Keeps autograd from writing to a gradient in flight, until ``end_pass``."""
        if self._hooks:
            return
        for index, parameter in enumerate(reducer.parameters):
            if parameter.requires_grad and not is_lazy(parameter):
                hook = partial(self._before_accumulation, reducer, index, parameter)
                self._hooks.append(parameter.register_hook(hook))  # type: ignore[no-untyped-call]

    def end_pass(self) -> None:
        """Gives the parameters their gradients in flight back."""
        while self._hooks:
            self._hooks.pop().remove()
        self._additions = {each: each.grad for each in self._in_flight if each.grad is not None}
        while self._in_flight:
            parameter, gradient = self._in_flight.popitem()
            parameter.grad = gradient

    def discard(self) -> None:
        """Drops the additions of a pass whose reduction has failed."""
        self._additions = {}

    def are_present(self) -> bool:
        """Returns whether this rank has any such gradient."""
        return bool(self._additions or (self.other_parameters and self.without_optimizer()))

    def reduce(self, reducer: GradientReducer, process_set: ProcessSet) -> None:
        """Averages the gradients that any rank has. Collective; follows the reducer's reduction."""
        additions, self._additions = self._additions, {}
        held = dict(zip(reducer.names, reducer.parameters, strict=True))
        for parameter, mean in average_gradients(held, additions, reducer, process_set, "repeated"):
            if parameter.grad is not None:
                parameter.grad.data.add_(mean)  # a new version would look like the script's change
        others = self.without_optimizer()
        is_carried = carried_gradients.carries_any(others)
        if is_carried:  # another optimizer may have averaged some of them
            others = {key: others[key] for key in filter(carried_gradients.is_carried, others)}
        carried_gradients.release(others)
        for parameter, mean in average_gradients(
            self.other_parameters, others, reducer, process_set, "other", is_carried=is_carried
        ):
            parameter.grad = mean

    def without_optimizer(self) -> dict[torch.Tensor, torch.Tensor]:
        """Returns the gradients of the parameters that no distributed optimizer holds."""
        return {each: each.grad for each in self.unheld_parameters() if each.grad is not None}

    def unheld_parameters(self) -> list[torch.Tensor]:
        """Returns the trainable parameters that no distributed optimizer holds."""
        # Every pass runs this, so it skips the frozen and the hooked ones without Python code.
        trainable = list(filter(attrgetter("requires_grad"), self.other_parameters.values()))
        unhooked = set(map(id, trainable))
        unhooked -= GradientReducer.hooked_parameters() if trainable else set()
        return list(compress(trainable, map(unhooked.__contains__, map(id, trainable))))

    def _before_accumulation(
        self, reducer: GradientReducer, index: int, parameter: torch.Tensor, _: torch.Tensor
    ) -> None:
        with reducer.hook_lock:
            if reducer.is_sent(index) and parameter not in self._in_flight:
                self._in_flight[parameter] = parameter.grad
                parameter.grad = None


def average_gradients(
    parameters: dict[str, torch.Tensor],
    gradients: dict[torch.Tensor, torch.Tensor],
    reducer: GradientReducer,
    process_set: ProcessSet,
    kind: str,
    *,
    weight: float | None = None,
    is_carried: bool = False,
) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Returns each parameter for which any rank has a gradient, with the average. Collective."""
    if not parameters:
        return []
    names = sorted(parameters)
    prefix = f"{reducer.prefix}{kind} gradients"
    own = [gradients.get(parameters[name]) for name in names]
    are_used = allreduce_max([each is not None for each in own], process_set, prefix)
    used = [parameters[name] for name in compress(names, are_used)]
    if not used:
        return []
    weight = reducer.weight if weight is None else weight
    try:
        averages = Averages(
            prefix,
            process_set,
            list(map(_with_own_memory, compress(own, are_used))),
            list(map(Like.of_gradient, used)),
            None if weight is None else [weight] * len(used),
            factor=1.0 if is_carried else None,
            in_place=True,
        )
    except torch.cuda.OutOfMemoryError as error:
        reducer.shortage.record(error)
    # No operation has started, so the ranks need no placeholders to agree on a shortage.
    reducer.shortage.is_suspected |= any(each.is_cuda for each in used)
    reducer.shortage.raise_if_on_any_rank(reducer.prefix, has_mismatch=False)
    means = zip(used, averages.wait(), strict=True)
    return [(parameter, mean) for parameter, mean in means if mean is not None]


def _with_own_memory(gradient: torch.Tensor | None) -> torch.Tensor | None:
    is_shared = gradient is not None and not gradient.is_sparse and has_aliases(gradient)
    return gradient.clone() if gradient is not None and is_shared else gradient
