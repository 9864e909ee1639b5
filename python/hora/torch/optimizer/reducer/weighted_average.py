"""Averages in which ranks count differently: Σ wᵢgᵢ / Σ wᵢ.

The weights travel in the operation that they are for, as one more tensor with a number for each
rank. So they need no meeting of their own, everybody sees whose weight makes no sense, and a rank
that has none is refused at once, because it brings fewer tensors than the others.

Only where the size of the numbers matters do they meet before, too: see ``mean_weight``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from hora import _core
from hora.errors import ErrorReason, MismatchError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce
from hora.torch.operations.handle import Handle, wait_all
from hora.torch.operations.submission import Options, start_group_in_place
from hora.torch.optimizer.reducer.encoding import GradientForms, Restore

__all__ = [
    "Started",
    "agreed_loss",
    "explained",
    "mean_weight",
    "multiply",
    "start_each",
    "start_one",
    "start_together",
]

# An operation under way, and what is to be done for each of its tensors after it.
Started = tuple[Handle[Any], list[Restore | None]]


def start_together(
    name: str,
    tensors: Sequence[torch.Tensor],
    forms: Sequence[GradientForms],
    weight: float | None,
) -> Started:
    """Starts the reduction of dense tensors, in place and as one operation.

    They have ``forms`` of their own, and one codec.
    """
    if weight is not None:
        for tensor in tensors:
            multiply(tensor, weight)
    packed = [each.pack(tensor) for each, tensor in zip(forms, tensors, strict=True)]
    payloads = [payload for some, _ in packed for payload in some]
    restores = [restore for _, restore in packed]
    terms, plain = forms[0].terms_of(name, payloads), forms[0].terms_of(name, [])
    if weight is None:
        return start_group_in_place(name, payloads, terms), restores
    weights = _Weights(weight, plain)
    travelling = weights.tensor.to(payloads[0].device)
    if terms is plain:
        handle = start_group_in_place(name, [*payloads, travelling], terms)
        arrived = handle
    else:  # compressed, which weights do not bear: in the operation they leave an empty place
        handle = start_group_in_place(name, [*payloads, travelling[:0]], terms)
        arrived = start_group_in_place(f"{name} (weights)", [travelling], plain)

    def finished(tensor: torch.Tensor, restore: Restore | None) -> Restore:
        def finish() -> torch.Tensor:
            arrived.wait()
            return weights.divide(tensor if restore is None else restore(), travelling)

        return finish

    return handle, [finished(*pair) for pair in zip(tensors, restores, strict=True)]


def start_one(
    name: str, tensor: torch.Tensor, forms: GradientForms, weight: float | None
) -> tuple[Handle[Any], Restore | None]:
    """The same for a tensor by itself, which may be sparse."""
    if weight is None:
        return forms.start(name, tensor)
    if not forms.goes_as_rows(tensor):
        handle, (restore,) = start_together(name, [tensor], [forms], weight)
        return handle, restore
    weights = _Weights(weight, forms.terms_of("", []))
    handle, gathered = forms.start(name, weights.below(tensor))
    assert gathered is not None  # rows come back as another tensor
    return handle, lambda: weights.taken_from(gathered())


def start_each(
    tensors: Iterable[tuple[str, torch.Tensor]],
    forms_of: Callable[[str], GradientForms],
    weight: float | None,
) -> Callable[[], None]:
    """The same for named tensors, in place; what it returns waits for the end of all, once."""
    under_way: list[tuple[Handle[Any], Restore | None]] = []

    def finish() -> None:
        try:
            wait_all(handle for handle, _ in under_way)
        except MismatchError as problem:
            raise explained(problem) from None
        for _, restore in under_way:
            if restore is not None:
                restore()

    try:
        for name, tensor in tensors:
            under_way.append(start_one(name, tensor.detach(), forms_of(name), weight))
    except BaseException:  # the engine works in the tensors' memory: nobody else may before it ends
        wait_all(handle for handle, _ in under_way)
        raise
    return finish


def mean_weight(prefix: str, weight: float, terms: Options) -> float:
    """That of all ranks, which this waits for. Raises UsageError on all for what makes no sense.

    Divided by it, weights keep gradients as large as they are. So they fit into 16 bits, and what a
    codec holds back counts the same in a step with more samples or fewer.
    """
    weights = _Weights(weight, terms)
    start_group_in_place(f"{prefix}set_weight()", [weights.tensor], terms, blocking=True).wait()
    return weights.mean(weights.tensor)


def agreed_loss(loss: Any, weight: float | None, process_set: ProcessSet) -> Any:
    """The mean of the ranks' losses, detached, in the form it came: tensor, number or None."""
    if loss is None:
        return None
    if not isinstance(loss, torch.Tensor):
        number = torch.tensor(float(loss), dtype=torch.float64, device="cpu")
        return float(agreed_loss(number, weight, process_set))
    if weight is None:
        return allreduce(loss.detach(), process_set=process_set)
    wide = loss.detach().to(torch.promote_types(loss.dtype, torch.float32))
    weighted = wide * weight if weight else torch.zeros_like(wide)
    total, weights = allreduce(
        torch.stack([weighted, torch.full_like(weighted, weight)]), process_set=process_set
    )
    return (total / weights).to(loss.dtype)


def explained(problem: MismatchError) -> MismatchError:
    """Returns the error with a hint if different weights or pruning masks can have caused it."""
    if problem.reason is ErrorReason.SHAPE_MISMATCH:
        hint = (
            "If the model is pruned, the shapes encode its masks, and the ranks have pruned this "
            "parameter in different ways. Call broadcast_parameters(model) after each pruning"
        )
    elif problem.reason is ErrorReason.TENSOR_COUNT_MISMATCH:
        hint = (
            "If the optimizers are the same, some ranks have called set_weight() and others have "
            "not: call it on every rank. The same goes for pruning"
        )
    else:
        return problem
    return MismatchError(f"{problem} {hint}", reason=problem.reason, ranks=problem.ranks)


class _Weights:
    """Those of all ranks, in the order of the process set; until they have met, this rank's."""

    def __init__(self, weight: float, terms: Options) -> None:
        self._ranks = _core.process_sets()[terms.process_set]
        self._place = self._ranks.index(_core.topology().rank)
        self._weight = weight
        self.tensor = torch.zeros(len(self._ranks), dtype=torch.float32, device="cpu")
        self.tensor[self._place] = weight

    def divide(self, total: torch.Tensor, averages: torch.Tensor) -> torch.Tensor:
        """Makes an average of weighted tensors the weighted average."""
        with torch.no_grad():
            return total.div_(self.mean(averages))

    def mean(self, averages: torch.Tensor) -> float:
        """Of the weights that have met."""
        weights: list[float] = averages.tolist()
        if min(weights) >= 0 and 0 < sum(weights) < math.inf:
            return sum(weights)
        wrong = [
            f"that of rank {rank} is {weight * len(weights):g}"
            for rank, weight in zip(self._ranks, weights, strict=True)
            if not 0 <= weight < math.inf
        ]
        raise UsageError(
            f"set_weight() takes a number from 0 on, but {', '.join(wrong)}"
            if wrong
            else "the weights of all ranks are 0: at least one needs data in each step"
        )

    def below(self, gradient: torch.Tensor) -> torch.Tensor:
        """A sparse gradient with a row more for each rank, of which each fills its own."""
        gradient = gradient.coalesce()
        indices, values = gradient.indices(), gradient.values()
        multiply(values, self._weight)
        index = indices.new_zeros((len(indices), 1))
        index[0] = len(gradient) + self._place
        return torch.sparse_coo_tensor(
            torch.cat([indices, index], dim=1),
            torch.cat([values, values.new_full((1, *values.shape[1:]), self._weight)]),
            (len(gradient) + len(self._ranks), *gradient.shape[1:]),
            check_invariants=False,
            is_coalesced=True,
        )

    def taken_from(self, gradient: torch.Tensor) -> torch.Tensor:
        """The weighted average, without those rows, which are the last."""
        count = len(self._ranks)
        indices, values = gradient.indices(), gradient.values()
        return torch.sparse_coo_tensor(
            indices[:, :-count],
            self.divide(values[:-count], values[-count:].reshape(count, -1)[:, 0]),
            (len(gradient) - count, *gradient.shape[1:]),
            check_invariants=False,
            is_coalesced=True,
        )


def multiply(tensor: torch.Tensor, weight: float) -> None:
    """In place."""
    with torch.no_grad():
        if weight == 0:
            tensor.zero_()  # also where the loss of no data was no number
        elif weight != 1:
            tensor.mul_(weight)
