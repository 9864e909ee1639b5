"""Weighted averages of gradients: Σ wᵢgᵢ / Σ wᵢ.

The weights are sent in the gradient's own operation, as an extra tensor with one element per rank.
No separate collective is needed, every rank sees which weight is invalid, and a rank without a
weight causes a tensor-count mismatch at once. ``MeanWeight`` exchanges the weights in advance
for lossy encodings. A codec would round them, so its operations carry only an empty tensor.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import torch

from hora import _core
from hora.core.ops import SequenceCounter
from hora.errors import ErrorReason, HoraError, MismatchError, UsageError
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce
from hora.torch.operations.handle import Handle, wait_all
from hora.torch.operations.sparse import start_sparse
from hora.torch.operations.submission import Options, start_group_in_place
from hora.torch.optimizer.reducer.encoding import GradientEncoding, Restore
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.parameter_state import ParameterState, gradient_dtype

# An operation in flight, and the function that decodes each of its tensors afterwards.
Started = tuple[Handle[Any], list[Restore | None]]

_groups = SequenceCounter()  # its reset_count tells the groups of an elastic job apart


def start_group(
    name: str,
    tensors: Sequence[torch.Tensor],
    encodings: Sequence[GradientEncoding],
    weight: float | None,
) -> Started:
    """Starts the reduction of one sparse tensor, or of dense ones in place and with one codec."""
    if encodings[0].is_gathered(tensors[0]):
        return _gather_rows(name, tensors[0], encodings[0], weight)
    if weight is not None:
        for tensor in tensors:
            multiply(tensor, weight)
    packed = [each.pack(tensor) for each, tensor in zip(encodings, tensors, strict=True)]
    payloads = [payload for parts, _ in packed for payload in parts]
    restores = [restore for _, restore in packed]
    op_options = encodings[0].options_for(name, payloads)
    plain = encodings[0].op_options
    if weight is None:
        return start_group_in_place(name, payloads, op_options), restores
    weights = _Weights(weight, plain)
    sent_weights = weights.tensor.to(payloads[0].device)
    if op_options is not plain:  # ``weight`` is relative to the mean, so no division is needed
        return start_group_in_place(name, [*payloads, sent_weights[:0]], op_options), restores
    handle = start_group_in_place(name, [*payloads, sent_weights], op_options)

    def with_division(tensor: torch.Tensor, restore: Restore | None) -> Restore:
        def finish() -> torch.Tensor:
            handle.wait()
            return weights.divide(tensor if restore is None else restore(), sent_weights)

        return finish

    return handle, [with_division(*pair) for pair in zip(tensors, restores, strict=True)]


def _gather_rows(
    name: str, gradient: torch.Tensor, encoding: GradientEncoding, weight: float | None
) -> Started:
    gradient = gradient.coalesce()  # merges duplicate rows, so that fewer are sent
    weights = None if weight is None else _Weights(weight, encoding.op_options)
    rows = weights.append_rows(gradient) if weights else gradient
    handle = start_sparse(name, rows, encoding.op_options, encoding.process_set)
    return handle, [lambda: weights.strip_rows(handle.wait()) if weights else handle.wait()]


def start_each(
    tensors: Iterable[tuple[str, torch.Tensor]],
    encoding_of: Callable[[str], GradientEncoding],
    weight: float | None,
) -> Callable[[], None]:
    """Starts in-place reductions of named tensors. Call the result once to wait for all."""
    in_flight: list[Started] = []
    encodings: list[GradientEncoding] = []

    def finish() -> None:
        try:
            wait_all(handle for handle, _ in in_flight)
        except MismatchError as error:
            raise add_mismatch_hint(error, encodings) from None
        for _, (restore,) in in_flight:
            if restore is not None:
                restore()

    try:
        for name, tensor in tensors:
            encodings.append(encoding_of(name))
            in_flight.append(start_group(name, [tensor.detach()], encodings[-1:], weight))
    except BaseException:  # the engine writes to the tensors until their operations complete
        wait_all(handle for handle, _ in in_flight)
        raise
    return finish


class MeanWeight:
    """The exchange of the ranks' weights, which the constructor starts. Collective.

    Dividing weights by their mean preserves the magnitude of gradients. The gradients then fit in
    16 bits, and a codec's residual has the same scale in steps with different numbers of samples.
    """

    def __init__(self, prefix: str, weight: float, op_options: Options) -> None:
        self._weights = _Weights(weight, op_options)
        self._group = _groups.reset_count
        name = f"{prefix}set_weight()"
        self.handle = start_group_in_place(name, [self._weights.tensor], op_options)

    @property
    def is_lost(self) -> bool:
        """Whether the exchange belongs to an earlier group of ranks."""
        return self._group != _groups.reset_count

    def wait(self) -> float:
        """Returns the mean weight. Raises ``UsageError`` for invalid weights."""
        self.handle.wait()
        return self._weights.mean(self._weights.tensor)


class WeightFactor:
    """Owns the factor by which a reducer multiplies the gradients of a step. Not thread-safe."""

    def __init__(
        self, states: Sequence[ParameterState], op_options: Options, feedback: ErrorFeedback
    ) -> None:
        self._states = states  # shared with the reducer, which may append
        self._op_options = op_options
        self._feedback = feedback
        self._step_factor: list[float | None] = []
        self._mean: MeanWeight | None = None  # started by a hook of this step

    def factor(self, prefix: str, weight: float | None, mean: MeanWeight | None) -> float | None:
        """Returns the multiplier for this weight, or None if unweighted. May wait for peers."""
        if not self._needs_normalization():
            return weight
        if weight is None:
            self._feedback.rescale(1.0)
            return None
        value = (mean or MeanWeight(prefix, weight, self._op_options)).wait()
        self._feedback.rescale(value)
        return weight / value

    def step_factor(self, prefix: str, weight: float | None) -> float | None:
        """Returns ``factor``, computed once until ``end_step``."""
        self._step_factor = self._step_factor or [self.factor(prefix, weight, self._mean)]
        return self._step_factor[0]

    def has_step_factor(self, prefix: str, weight: float | None) -> bool:
        """Returns whether ``step_factor`` can return at once. Starts the exchange that it needs."""
        if self._step_factor or weight is None or not (self._mean or self._needs_normalization()):
            return True
        self._mean = self._mean or MeanWeight(prefix, weight, self._op_options)
        if self._mean.handle.done():
            with suppress(HoraError):  # step() raises it on all ranks
                self.step_factor(prefix, weight)
        return bool(self._step_factor)

    @property
    def is_started(self) -> bool:
        """Whether this step has a factor, or has started the exchange for it."""
        return bool(self._step_factor) or self._mean is not None

    @property
    def is_sent(self) -> bool:
        """Whether a hook has started the exchange of the weights among the present ranks."""
        return self._mean is not None and not self._mean.is_lost

    def match_exchange(self, prefix: str) -> None:
        """Takes part in an exchange that another rank has started, and that all will ignore."""
        if not self.is_sent:
            self._mean = MeanWeight(prefix, 1.0, self._op_options)

    def end_step(self) -> None:
        """Drops the factor: the next step may have another weight or loss scale."""
        mean = self._mean
        self._mean = None
        self._step_factor = []
        if mean is not None:
            with suppress(HoraError):
                mean.wait()

    def _needs_normalization(self) -> bool:
        return any(
            state.encoding.is_lossy or gradient_dtype(state.parameter) == torch.half
            for state in self._states
        )


def averaged_loss(loss: Any, weight: float | None, process_set: ProcessSet) -> Any:
    """Returns the detached mean of the ranks' losses as a tensor or number, like ``loss``.

    Any other value, such as None or a tuple of outputs, is returned unchanged.
    """
    if not hasattr(loss, "__float__"):
        return loss
    if not isinstance(loss, torch.Tensor):
        number = torch.tensor(float(loss), dtype=torch.float64, device="cpu")
        return float(averaged_loss(number, weight, process_set))
    if weight is None:
        return allreduce(loss.detach(), process_set=process_set)
    wide = loss.detach().to(torch.promote_types(loss.dtype, torch.float32))
    weighted = wide * weight if weight else torch.zeros_like(wide)
    total, weights = allreduce(
        torch.stack([weighted, torch.full_like(weighted, weight)]), process_set=process_set
    )
    return (total / weights).to(loss.dtype)


def add_mismatch_hint(error: MismatchError, encodings: Iterable[GradientEncoding]) -> MismatchError:
    """Adds a hint if weights or the pruning masks of ``encodings`` can explain the mismatch."""
    if error.reason is ErrorReason.SHAPE_MISMATCH and any(each.is_pruned for each in encodings):
        hint = (
            "These shapes encode pruning masks: the ranks have pruned this parameter in different "
            "ways. Call broadcast_parameters(model) after each pruning"
        )
    elif error.reason is ErrorReason.TENSOR_COUNT_MISMATCH:
        hint = (
            "If the optimizers are the same, some ranks have called set_weight() and others have "
            "not: call it on every rank. The same goes for pruning"
        )
    else:
        return error
    return MismatchError(f"{error} {hint}", reason=error.reason, ranks=error.ranks)


class _Weights:
    """A tensor with one weight per rank of the set; only this rank's is set before reduction."""

    def __init__(self, weight: float, op_options: Options) -> None:
        self._ranks = _core.process_sets()[op_options.process_set]
        self._index = self._ranks.index(_core.topology().rank)
        self._weight = weight
        self.tensor = torch.zeros(len(self._ranks), dtype=torch.float32, device="cpu")
        self.tensor[self._index] = weight

    def divide(self, total: torch.Tensor, averages: torch.Tensor) -> torch.Tensor:
        """Converts the average of weighted tensors into the weighted average, in place."""
        with torch.no_grad():
            return total.div_(self.mean(averages))

    def mean(self, averages: torch.Tensor) -> float:
        """Returns the mean weight from the reduced tensor; UsageError if a weight is invalid."""
        weights: list[float] = averages.tolist()
        if min(weights) >= 0 and 0 < sum(weights) < math.inf:
            return sum(weights)
        invalid = [
            f"that of rank {rank} is {weight * len(weights):g}"
            for rank, weight in zip(self._ranks, weights, strict=True)
            if not 0 <= weight < math.inf
        ]
        raise UsageError(
            f"set_weight() takes a finite number of at least 0, but {', '.join(invalid)}"
            if invalid
            else "the weights of all ranks are 0: at least one needs data in each step"
        )

    def append_rows(self, gradient: torch.Tensor) -> torch.Tensor:
        """Returns the weighted coalesced gradient with one extra row per rank, for its weight."""
        indices, values = gradient.indices(), gradient.values()
        multiply(values, self._weight)
        index = indices.new_zeros((len(indices), 1))
        index[0] = len(gradient) + self._index
        return torch.sparse_coo_tensor(
            torch.cat([indices, index], dim=1),
            torch.cat([values, values.new_full((1, *values.shape[1:]), self._weight)]),
            (len(gradient) + len(self._ranks), *gradient.shape[1:]),
            check_invariants=False,
            is_coalesced=True,
        )

    def strip_rows(self, gradient: torch.Tensor) -> torch.Tensor:
        """Returns the weighted average from a gathered gradient, without the weight rows."""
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
    """Multiplies in place."""
    with torch.no_grad():
        if weight == 0:
            tensor.zero_()  # also clears NaN, which an empty batch can produce
        elif weight != 1:
            tensor.mul_(weight)
