"""Decides which gradients are sent during the backward pass."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from hora import _core
from hora.config.env_vars import get_value
from hora.process_sets import spans_hosts
from hora.torch.optimizer.reducer.encoding import GradientEncoding
from hora.torch.optimizer.reducer.parameter_state import ParameterState

# After this many consecutive reductions with a repetition, the hooks stop sending copies.
MAX_REPETITIONS = 5


class OverlapPolicy:
    """Selects what each hook sends. The ranks need not agree.

    Attributes:
        requested: The ``overlap`` argument; None selects the default. ``update`` applies it.
        is_enabled: Whether any hook may send its gradient.
    """

    def __init__(
        self,
        requested: bool | None,
        encoding: GradientEncoding,
        *,
        has_views: bool,
        has_listener: bool,
        owns_gradients: bool,
    ) -> None:
        """With any of these flags, CPU gradients are reduced in place, like those on a GPU."""
        self.requested = requested
        self.is_enabled = has_listener
        self._encoding = encoding
        self._owns_gradients = has_listener or owns_gradients  # the script sees no local gradient
        self._is_in_place = has_views or self._owns_gradients
        self._repetitions = 0

    def update(self, states: Sequence[ParameterState]) -> None:
        """Applies the request, or the default for the present hosts and devices.

        On one host, the transfer would compete with the backward pass for cores and memory.
        """
        if self.requested is not None or not _core.is_initialized():
            self.is_enabled = bool(self.requested)
            return
        has_gpu = any(state.parameter.is_cuda for state in states)
        self.is_enabled = has_gpu or spans_hosts(self._encoding.op_options.process_set)

    def is_in_place(self, state: ParameterState) -> bool:
        """Returns whether overlap would reduce the gradient itself. Equal on all ranks."""
        return self._is_in_place or state.parameter.is_cuda

    def overlap_of(self, state: ParameterState) -> _core.Overlap:
        """Returns what the parameter's hook sends."""
        if not self.is_enabled:
            return _core.Overlap.NONE
        if self._owns_gradients or state.parameter.is_cuda:
            return _core.Overlap.IN_PLACE
        if self._is_in_place:  # this takes the local gradient from the script, so it is no default
            return _core.Overlap.IN_PLACE if self.requested else _core.Overlap.NONE
        return _core.Overlap.COPY if self.may_send_copies else _core.Overlap.NONE

    @property
    def may_send_copies(self) -> bool:
        """Whether the hooks of CPU parameters, including those added later, send copies."""
        if not self.is_enabled or self._is_in_place or self._repetitions >= MAX_REPETITIONS:
            return False
        return self._encoding.is_repeatable or bool(self.requested)

    def count_success(self) -> None:
        """Counts a reduction without a repetition."""
        if self._repetitions < MAX_REPETITIONS:
            self._repetitions = 0

    def count_repetition(self, name: str) -> bool:
        """Counts a repetition that the parameter has caused. Returns whether overlap stops now."""
        self._repetitions += 1
        if self._repetitions != MAX_REPETITIONS:
            return False
        # This is no Python warning, because a script's warnings must not depend on overlap.
        is_quiet = get_value("HORA_LOG_LEVEL", os.environ) in ("error", "off")
        if self._encoding.process_set.rank() == 0 and not is_quiet:
            sys.stderr.write(
                "hora: DistributedOptimizer no longer sends gradients during the backward pass, "
                f"because they have changed after they were sent in {MAX_REPETITIONS} consecutive "
                f"steps, last that of '{name}'. The results stay the same. To regain the overlap, "
                "change gradients after optimizer.synchronize(), or in a hook from "
                "parameter.register_hook(). If a step follows several backward passes, set "
                "backward_passes_per_step, or put all but the last into optimizer.no_sync(). Pass "
                "overlap=False to hide this notice\n"
            )
        return True
