"""What compression has yet to send of an optimizer's gradients, as a part of checkpoints."""

from __future__ import annotations

import sys
import traceback
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch

from hora import _core
from hora.process_sets import ProcessSet, id_of
from hora.torch.operations.allreduces import allreduce
from hora.torch.operations.codec_policy import LossScale, scale_residuals

__all__ = ["CompressionErrors"]

_MOST_CALLERS = 6  # trainers put objects of their own between a scaler and its optimizer


class CompressionErrors:
    """The errors of all ranks together are what is missing from the sums so far.

    The engine keeps them under the names of the operations, which an optimizer has from its first
    step on. How many gradients went uncompressed at first, ``sent``, is also part of the state.
    """

    def __init__(self, process_set: ProcessSet, sent: Counter[str]) -> None:
        self._process_set = process_set
        self._sent = sent
        self._prefix: str | None = None
        self._loaded: dict[str, Any] = {}
        self._has_sent = False  # gradients that may leave errors
        self._scale: LossScale | None = None
        self._is_relative = True  # or, as in older checkpoints, multiplied by the mean weight

    def begin(self, prefix: str) -> None:
        """Operations have names that begin so from now on."""
        self._prefix = prefix
        loaded, self._loaded = self._loaded, {}
        if loaded:
            share = loaded["ranks"] / self._process_set.size()
            for name, errors in loaded["errors"].items():
                for place, error in enumerate(errors):
                    self._put(name, place, error * share)
            for name, count in loaded.get("sent", {}).items():
                self._sent[f"{prefix}{name}"] = count

    def follow_scaler(self) -> None:
        """Finds the GradScaler among the callers: it does not tell optimizers its next scale."""
        if self._scale is not None or not self._has_sent:
            return
        for frame, _ in islice(traceback.walk_stack(sys._getframe()), _MOST_CALLERS):
            if isinstance(scaler := frame.f_locals.get("self"), torch.amp.GradScaler):
                self._scale = LossScale(scaler, id_of(self._process_set), str(self._prefix))
                return

    def adapt(self, mean_weight: float) -> None:
        """Gives them the unit of the gradients that are about to be sent."""
        self._has_sent = True
        if self._scale is not None:
            self._scale.follow()
        if not self._is_relative:
            self._is_relative = True
            scale_residuals(id_of(self._process_set), str(self._prefix), 1 / mean_weight)

    def share(self) -> None:
        """Gives every rank as much as the others; what is missing in all stays the same.

        So the checkpoint of one rank is enough for any number of them. Collective.
        """
        for name, place, error in self._all():
            self._put(name, place, allreduce(error, process_set=self._process_set))

    def forget(self, name: str) -> None:
        """Another parameter has this name from now on."""
        for known, place, error in self._all(name):
            if known == name:
                self._put(name, place, torch.zeros_like(error))

    def state_dict(self) -> dict[str, Any]:
        """This rank's; nothing where gradients go uncompressed."""
        if self._scale is not None and _core.is_initialized():
            self._scale.follow()
        errors: dict[str, list[torch.Tensor]] = {}
        for name, _, error in self._all():
            errors.setdefault(name, []).append(error)
        if not errors and not self._sent:
            return {}
        sent = {name.removeprefix(self._prefix or ""): n for name, n in self._sent.items()}
        ranks = self._process_set.size() if errors else 1
        return {"ranks": ranks, "errors": errors, "sent": sent, "relative": self._is_relative}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes up what ``state_dict`` gave on any rank, after ``share``."""
        for name, place, error in self._all():
            self._put(name, place, torch.zeros_like(error))
        self._sent.clear()
        self._loaded, self._scale = state, None
        self._is_relative = state.get("relative", not state)
        if self._prefix is not None:
            self.begin(self._prefix)

    def _all(self, beginning: str = "") -> Iterator[tuple[str, int, torch.Tensor]]:
        if self._prefix is None or not _core.is_initialized() or not self._process_set.included():
            return
        number = id_of(self._process_set)
        for name, place, values in _core.compression_errors(number, self._prefix + beginning):
            error = torch.empty(0)  # an operation may have tensors without numbers
            if values:
                error = torch.frombuffer(bytearray(values), dtype=torch.float32)
            yield name.removeprefix(self._prefix), place, error

    def _put(self, name: str, place: int, error: torch.Tensor) -> None:
        values, full_name = error.contiguous().numpy(), f"{self._prefix}{name}"
        _core.set_compression_errors(id_of(self._process_set), full_name, place, values)
