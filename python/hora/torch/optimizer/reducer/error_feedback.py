"""Checkpointing and rescaling of the residuals that lossy codecs accumulate."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from hora import _core
from hora.process_sets import ProcessSet, id_of
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.codec_policy import LossScale, scale_residuals
from hora.torch.operations.residual_guard import ResidualGuard
from hora.torch.optimizer.reducer.residual_store import ResidualStore
from hora.torch.optimizer.replica_check import allreduce_max
from hora.torch_patches import callers


def average_residuals(residuals: Sequence[torch.Tensor], process_set: ProcessSet) -> None:
    """Averages the tensors in place, unless a rank lacks some because it called ``join()``."""
    most, fewest = allreduce_max([len(residuals), -len(residuals)], process_set, None)
    for residual in residuals if most == -fewest else ():
        allreduce_(residual, process_set=process_set)


class ErrorFeedback:
    """The error-feedback residuals of one optimizer: the gradient parts not yet sent.

    The engine stores the residuals by operation name, and the first step assigns those names.
    ``sent``, the count of uncompressed warmup gradients, is also part of the state.

    An operation may have to be undone. From ``save`` until it is restored or becomes final, the
    other methods behave as if it had not started. An operation on the copy of a gradient becomes
    final when its result is delivered. With ``is_revocable``, every operation is saved, and becomes
    final only when the script applies the result. The methods ``after_*`` implement this rule.
    """

    def __init__(self, process_set: ProcessSet, sent: Counter[str], *, is_revocable: bool) -> None:
        self.is_revocable = is_revocable
        self._process_set = process_set
        self._sent = sent
        self._prefix: str | None = None
        self._loaded: dict[str, Any] = {}
        self._has_sent = False  # whether gradients that can leave residuals were sent
        self.scaler: torch.amp.GradScaler | None = None  # the last one that called the optimizer
        self.guard: ResidualGuard | None = None  # only for the codec of --compress
        self._scale: LossScale | None = None
        self._is_relative = True  # False if loaded residuals still include the mean weight
        self._is_scaled = False  # whether the residuals include the scale of ``scaler``
        self._saved: dict[str, int] = {}  # the count in ``sent`` of each saved operation
        self.store = ResidualStore(process_set)
        self._replacement: dict[str, Any] | None = None  # loaded while operations were saved

    def set_prefix(self, prefix: str) -> None:
        """Sets the prefix of the operation names and passes loaded residuals to the engine."""
        self._prefix = self.store.prefix = prefix
        loaded, self._loaded = self._loaded, {}
        if loaded:
            self._has_sent |= bool(loaded["errors"])  # they must follow the next change of scale
            fraction = loaded["ranks"] / self._process_set.size()
            for name, residuals in loaded["errors"].items():
                for index, residual in enumerate(residuals):
                    self._write(name, index, residual * fraction)
            for name, count in loaded.get("sent", {}).items():
                self._sent[f"{prefix}{name}"] = count

    def find_scaler(self, *, scales_residuals: bool = True) -> bool:
        """Returns whether a GradScaler is on the call stack, and records it in ``scaler``.

        There is no other way to learn the loss scale, which a scaler hides from its optimizer.
        ``scales_residuals`` means that the values sent, and so the residuals, include that scale.
        """
        scaler = callers.calling_scaler()
        if scaler is None:
            return False
        self.scaler = scaler
        self._is_scaled = scales_residuals
        self._track_scale()
        return True

    def rescale(self, mean_weight: float) -> None:
        """Rescales the residuals to match the gradients that are about to be sent."""
        self._has_sent = True
        self._track_scale()
        if self._scale is not None:
            self._scale.update()
        if self.guard is not None and self.guard.poll():
            scale_residuals(id_of(self._process_set), str(self._prefix), 0.0)
        if not self._is_relative:
            self._is_relative = True
            scale_residuals(id_of(self._process_set), str(self._prefix), 1 / mean_weight)

    def save(self, name: str) -> None:
        """Copies the state of an operation that is about to start, unless there is a copy."""
        self.store.save(name)
        self._saved.setdefault(name, self._sent[f"{self._prefix}{name}"])

    def restore(self, names: Iterable[str]) -> None:
        """Undoes those of the operations that were saved. They must have completed."""
        for name in self._saved.keys() & names:
            self.store.restore(name)
            self._sent[f"{self._prefix}{name}"] = self._saved.pop(name)
        if not self._saved:
            self._make_final()

    def after_delivery(self) -> None:
        """Records that the gradients have their results."""
        if not self.is_revocable:
            self._make_final()

    def after_use(self) -> None:
        """Records that the script applies the results, or replaces the residuals."""
        if self.is_revocable:
            self._make_final()

    def after_discard(self, *, on_all_ranks: bool = False) -> None:
        """Records that the results will not be applied. One rank alone must not change ``sent``."""
        if self.is_revocable and on_all_ranks:
            self.restore(list(self._saved))
        elif self.is_revocable:
            for name in self._saved:
                self.store.restore(name)
            self._make_final()

    def after_possible_discard(self, are_cleared: Callable[[], bool]) -> None:
        """Calls ``after_discard`` if the script has cleared the gradients without the optimizer.

        Later steps would otherwise apply the part of those gradients that a codec has not sent.
        """
        if self.is_revocable and self._saved and are_cleared():
            self.after_discard()

    def _make_final(self) -> None:
        """Makes the saved operations final. Their copies are reused in the next step."""
        self._saved.clear()
        self.store.drop_saved()
        if self._replacement is not None:
            replacement, self._replacement = self._replacement, None
            self.load_state_dict(replacement)

    def average(self) -> None:
        """Averages the residuals over the ranks, which preserves their sum. Collective.

        One rank's checkpoint can then resume training on any number of ranks.
        """
        residuals = list(self._residuals())
        average_residuals([residual for _, _, residual in residuals], self._process_set)
        for name, index, residual in residuals:
            self._write(name, index, residual)

    def clear(self, name: str) -> None:
        """Zeroes the residuals of one operation, whose parameter was replaced."""
        self.store.zero(name)

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's residuals; empty without compression."""
        if self._replacement is not None:
            return self._replacement
        if self._loaded:  # the engine gets these residuals in the first step
            return self._loaded
        if self._scale is not None and _core.is_initialized():
            self._scale.update()
        residuals: dict[str, list[torch.Tensor]] = {}
        for (name, _), values in self.store.read_restored():
            residuals.setdefault(name, []).append(_as_tensor(values))
        sent = {name.removeprefix(self._prefix or ""): n for name, n in self._sent.items()}
        sent = {name: count for name, count in (sent | self._saved).items() if count}
        if not residuals and not sent:
            return {}
        ranks = self._process_set.size() if residuals else 1
        state = {"ranks": ranks, "errors": residuals, "sent": sent, "relative": self._is_relative}
        return state if self.guard is None else state | {"guard": self.guard.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads a ``state_dict``, which may be another rank's if taken after ``average``."""
        if self._saved:
            self._replacement = copy.deepcopy(state)
            return
        for name, index, residual in self._residuals():
            self._write(name, index, torch.zeros_like(residual))
        self._sent.clear()
        if self.guard is not None:
            self.guard.load_state_dict(state.get("guard", {}))
        self._loaded = state
        self._scale = None
        self._is_relative = state.get("relative", not state)
        if self._prefix is not None:
            self.set_prefix(self._prefix)

    def _track_scale(self) -> None:
        if self._scale is None and self.scaler and self._is_scaled and self._has_sent:
            self._scale = LossScale(self.scaler, id_of(self._process_set), str(self._prefix))

    def _residuals(self) -> Iterator[tuple[str, int, torch.Tensor]]:
        return ((*key, _as_tensor(values)) for key, values in self.store.read())

    def _write(self, name: str, index: int, residual: torch.Tensor) -> None:
        self.store.write((name, index), residual.contiguous().numpy())


def _as_tensor(values: bytes) -> torch.Tensor:
    if not values:
        return torch.empty(0, device="cpu")  # frombuffer rejects empty buffers
    return torch.frombuffer(bytearray(values), dtype=torch.float32)
