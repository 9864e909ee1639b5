"""Weighted averages of gradients: Σ wᵢgᵢ / Σ wᵢ.

The ranks exchange their weights once per step, on the host; see ``MeanWeight``. A rank multiplies
its gradients by its weight, and divides their average by the mean weight. Lossy encodings instead
wait for the mean, and divide the weight by it. A weighted operation has an additional empty tensor,
so that a rank without a weight causes a mismatch and no stall.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from operator import attrgetter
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
from hora.torch.operations.tensor_lists import divide_all, multiply_all
from hora.torch.optimizer.reducer.carried_gradients import carries_any
from hora.torch.optimizer.reducer.encoding import GradientEncoding, Restore, pack_all
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.parameter_state import gradient_dtypes
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters

# An operation in flight, and the function that decodes each of its tensors afterwards.
Started = tuple[Handle[Any], list[Restore | None]]

_groups = SequenceCounter()  # its reset_count tells the groups of an elastic job apart


def start_group(
    name: str,
    tensors: Sequence[torch.Tensor],
    encodings: Sequence[GradientEncoding],
    factor: float | None,
    *,
    op_options: Options | None = None,
    digest: int | None = None,
) -> Started:
    """Starts the reduction of one sparse tensor, or of dense ones in place and with one codec.

    The tensors are first multiplied by ``factor``, unless it is None. A ``digest`` is sent as the
    shape of an empty tensor, so that the operation fails unless all ranks have the same one.
    By default, the first encoding selects the ``op_options``.
    """
    if encodings[0].is_gathered(tensors[0]):
        return _gather_rows(name, tensors[0], encodings[0], factor)
    if factor is not None:
        multiply_all(tensors, factor)
    payloads, restores = pack_all(tensors, encodings)
    if op_options is None:
        op_options = encodings[0].options_for(name, payloads)
    if factor is not None:
        payloads = [*payloads, payloads[-1].new_empty(0)]
    if digest is not None:
        payloads = [*payloads, payloads[-1].new_empty(0, digest)]
    return start_group_in_place(name, payloads, op_options), restores


def _gather_rows(
    name: str, gradient: torch.Tensor, encoding: GradientEncoding, factor: float | None
) -> Started:
    gradient = gradient.coalesce()  # merges duplicate rows, so that fewer are sent
    if factor is not None:
        multiply_all([gradient.values()], factor)
    handle = start_sparse(
        name,
        gradient,
        encoding.op_options,
        encoding.process_set,
        checks_indices=not gradient.is_cuda,
    )
    return handle, [handle.wait]


def start_each(
    tensors: Iterable[tuple[str, torch.Tensor]],
    encoding_of: Callable[[str], GradientEncoding],
    factor: float | None,
    *,
    weight: float | None = None,
) -> Callable[[], None]:
    """Starts in-place reductions of named tensors. Call the result once to wait for all.

    With a ``weight``, the results are divided by the mean of the ranks' weights.
    """
    in_flight: list[Started] = []
    encodings: list[GradientEncoding] = []
    operands: list[torch.Tensor] = []
    mean: MeanWeight | None = None

    def finish() -> None:
        try:
            wait_all(handle for handle, _ in in_flight)
        except MismatchError as error:
            raise add_mismatch_hint(error, encodings) from None
        for _, (restore,) in in_flight:
            if restore is not None:
                restore()
        if mean is not None:
            divide_all(operands, mean.wait())

    try:
        for name, tensor in tensors:
            encodings.append(encoding_of(name))
            operands.append(tensor.detach())
            if weight is not None and mean is None:
                mean = MeanWeight(f"{name}.", weight, encodings[0].op_options)
            in_flight.append(start_group(name, operands[-1:], encodings[-1:], factor))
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
        self._ranks = _core.process_sets()[op_options.process_set]
        # Each rank has its own element, so that every rank can name an invalid weight.
        self._weights = torch.zeros(len(self._ranks), dtype=torch.float32, device="cpu")
        self._weights[self._ranks.index(_core.topology().rank)] = weight
        self._group = _groups.reset_count
        self.handle = start_group_in_place(f"{prefix}set_weight()", [self._weights], op_options)

    @property
    def is_lost(self) -> bool:
        """Whether the exchange belongs to an earlier group of ranks."""
        return self._group != _groups.reset_count

    def wait(self) -> float:
        """Returns the mean weight. Raises ``UsageError`` for invalid weights."""
        self.handle.wait()
        shares: list[float] = self._weights.tolist()  # each weight divided by the number of ranks
        if min(shares) >= 0 and 0 < sum(shares) < math.inf:
            return sum(shares)
        invalid = [
            f"that of rank {rank} is {share * len(shares):g}"
            for rank, share in zip(self._ranks, shares, strict=True)
            if not 0 <= share < math.inf
        ]
        raise UsageError(
            f"set_weight() takes a finite number of at least 0, but {', '.join(invalid)}"
            if invalid
            else "the weights of all ranks are 0: at least one needs data in each step"
        )


class WeightFactor:
    """Owns the factor by which a reducer multiplies the gradients of a step. Not thread-safe."""

    def __init__(
        self, parameters: TrackedParameters, op_options: Options, feedback: ErrorFeedback
    ) -> None:
        self._parameters = parameters
        self._op_options = op_options
        self._feedback = feedback
        self._step_factor: list[float | None] = []
        self._divides = False  # the step's factor is the weight itself
        self._mean: MeanWeight | None = None  # the exchange of this step

    def multiplier(self, weight: float | None) -> float | None:
        """Returns the weight, or 1 if the rank carries gradients despite the weight 0."""
        return 1.0 if weight == 0 and carries_any(self._parameters.parameters) else weight

    def factor_of_tensors(
        self, prefix: str, weight: float | None
    ) -> tuple[float | None, float | None]:
        """Returns the ``factor`` and ``weight`` of ``start_each``. May wait for peers."""
        if not self._needs_normalization():
            return weight, weight
        mean = None if weight is None else MeanWeight(prefix, weight, self._op_options)
        return self._normalize(weight, mean), None

    def step_factor(self, prefix: str, weight: float | None) -> float | None:
        """Returns the multiplier until ``end_step``, or None if unweighted. May wait for peers."""
        if not self._step_factor:
            self._start_exchange(prefix, weight)
            self._divides = not self._needs_normalization()
            factor = self.multiplier(weight)
            self._step_factor = [factor if self._divides else self._normalize(factor, self._mean)]
            self._parameters.sender.set_factor(self._step_factor[0])
        return self._step_factor[0]

    def has_step_factor(self, prefix: str, weight: float | None) -> bool:
        """Returns whether ``step_factor`` can return at once. Starts the exchange that it needs."""
        if self._step_factor or weight is None or not (self._mean or self._needs_normalization()):
            return True
        self._start_exchange(prefix, weight)
        if self._mean is not None and self._mean.handle.done():
            with suppress(HoraError):  # step() raises it on all ranks
                self.step_factor(prefix, weight)
        return bool(self._step_factor)

    def divisor(self) -> float | None:
        """Returns the number by which the results of this step must be divided, if any. Blocks."""
        return self._mean.wait() if self._divides and self._mean is not None else None

    @property
    def is_started(self) -> bool:
        """Whether this step has a factor, or has started the exchange for it."""
        return bool(self._step_factor) or self._mean is not None

    @property
    def is_sent(self) -> bool:
        """Whether this step has started the exchange of the weights among the present ranks."""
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
        self._parameters.sender.set_factor(None)
        if mean is not None:
            with suppress(HoraError):
                mean.wait()

    def _start_exchange(self, prefix: str, weight: float | None) -> None:
        if weight is not None and self._mean is None:
            self._mean = MeanWeight(prefix, weight, self._op_options)

    def _normalize(self, weight: float | None, mean: MeanWeight | None) -> float | None:
        value = 1.0 if weight is None or mean is None else mean.wait()
        # Reading the loss scale waits for the GPU.
        if self._parameters.states[0].encoding.may_use_codec:
            self._feedback.rescale(value)
        return None if weight is None else weight / value

    def _needs_normalization(self) -> bool:
        encodings = set(map(attrgetter("encoding"), self._parameters.states))
        is_lossy = any(each.is_lossy for each in encodings)
        return is_lossy or torch.half in gradient_dtypes(self._parameters.parameters)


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


def add_mismatch_hint(
    error: MismatchError, encodings: Iterable[GradientEncoding], *, has_frozen: bool = False
) -> MismatchError:
    """Adds a hint if weights, pruning masks or frozen parameters can explain the mismatch."""
    if error.reason is ErrorReason.SHAPE_MISMATCH and any(each.is_pruned for each in encodings):
        hint = (
            "These shapes encode pruning masks: the ranks have pruned this parameter in different "
            "ways. Call broadcast_parameters(model) after each pruning"
        )
    elif error.reason is ErrorReason.SHAPE_MISMATCH and has_frozen:
        hint = (
            "The ranks may have frozen different members of this group: set requires_grad in the "
            "same way on all ranks"
        )
    elif error.reason is ErrorReason.TENSOR_COUNT_MISMATCH:
        hint = (
            "If the optimizers are the same, some ranks have called set_weight() and others have "
            "not: call it on every rank. The same goes for pruning. If a loss may be a constant, "
            "call optimizer.synchronize() after each backward()"
        )
    else:
        return error
    return MismatchError(f"{error} {hint}", reason=error.reason, ranks=error.ranks)
