"""Finds the reduced gradients that a script has discarded before a step could apply them."""

from __future__ import annotations

from itertools import compress, islice, repeat
from operator import attrgetter, is_not
from typing import NamedTuple

import torch

from hora.torch.optimizer.reducer.gradient_memory import are_all_cleared, find_cleared
from hora.torch.optimizer.reducer.phase import REDUCED_PHASES, StepPhase
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters, weak_callback

_SAMPLE_NUMEL = 64
_gradient_of = attrgetter("parameter.grad")
_is_on_cpu = attrgetter("parameter.is_cpu")


class Results(NamedTuple):
    """Parameter indices. A gradient is in neither set if there is none, or if that is unknown."""

    kept: frozenset[int] = frozenset()
    discarded: frozenset[int] = frozenset()


class KeptResults:
    """Tracks the results of one rank's last reduction, until a step or the next reduction.

    A result holds a share of every rank's gradient. Reducing it again is therefore right only if
    all ranks have kept it, or none. To discard a result is to free, replace or zero it.
    """

    def __init__(self, parameters: TrackedParameters, step: StepPhase) -> None:
        self._parameters = parameters
        self._step = step
        self._recorded: Results | None = None  # set once the gradients hold something else
        self._nonzero: frozenset[int] = frozenset()  # some results that are not all zeros
        self._inspected_pass: int | None = None  # autograd's ID of a backward pass

    @property
    def are_discarded(self) -> bool:
        """Whether the script is known to have discarded all results."""
        return self._recorded is not None and not self._recorded.kept

    @property
    def are_accumulated(self) -> bool:
        """Whether a backward pass has followed a result that the script had kept."""
        return self._recorded is not None and bool(self._recorded.kept)

    def may_be_discarded(self) -> bool:
        """Returns False if the script has discarded no result since a pass. Waits for no GPU."""
        if self._recorded is None:
            return self._step.phase in REDUCED_PHASES
        if self._recorded.discarded or self._parameters.records.freed():
            return True
        return bool(self._find_cleared(None))

    def forget(self) -> None:
        """Ends the tracking of the present results."""
        self._recorded = None
        self._parameters.records.watch([])
        self._nonzero = frozenset()
        self._watch_passes(False)

    def sample(self) -> None:
        """Finds two results on the CPU with a nonzero value, whose zeroing the values will show.

        One would not do, because a backward pass may add to it before the next hook looks.
        """
        states = self._parameters.states[::-1]
        have_gradients = map(is_not, map(_gradient_of, states), repeat(None))
        candidates = filter(_is_on_cpu, compress(states, have_gradients))
        nonzero = (state.index for state in candidates if _begins_nonzero(state.parameter.grad))
        self._nonzero = frozenset(islice(nonzero, 2))

    def on_zero_grad(self) -> None:
        """Records that the optimizer discards all gradients."""
        if self._recorded is not None or self._step.phase in REDUCED_PHASES:
            self._recorded = Results(discarded=frozenset(range(len(self._parameters.states))))
            self._parameters.records.watch([])

    def on_first_pass(self, index: int) -> None:
        """Records the results when a backward pass has accumulated its first gradient."""
        if self._recorded is not None or self._step.phase not in REDUCED_PHASES:
            return
        self._recorded = self._inspect(index)
        settings = self._parameters.settings
        if not settings.has_views and settings.on_gradient is None:  # these replace gradients
            self._parameters.records.watch(list(self._recorded.kept))
        self._watch_passes(self.are_accumulated and not self._has_two_threads())

    def find(self) -> Results:
        """Returns what the script has done with the results. May read all gradients."""
        if self._recorded is None and self._step.phase not in REDUCED_PHASES:
            return Results()
        if cleared := self._find_cleared(None):
            return Results(discarded=cleared)
        if self._recorded is not None:
            freed = frozenset(self._parameters.records.freed())
            return Results(self._recorded.kept - freed, self._recorded.discarded | freed)
        kept, discarded = self._inspect(None)
        # It makes no difference whether a rank keeps zeros.
        return Results(kept - find_cleared({i: self._gradient(i) for i in kept}), discarded)

    def _has_two_threads(self) -> bool:
        """Returns whether autograd may add to one further gradient while a hook is running."""
        return len(set(map(_is_on_cpu, self._parameters.states))) > 1

    def _watch_passes(self, is_enabled: bool) -> None:
        settings = self._parameters.settings
        if is_enabled or settings.on_every_pass is not None:
            settings.on_every_pass = weak_callback(self._on_pass) if is_enabled else None
            self._parameters.configure()

    def _on_pass(self, index: int) -> None:
        """Detects that the script has zeroed the gradients since an earlier pass."""
        current_pass = torch._C._current_graph_task_id()
        if current_pass == self._inspected_pass:  # each inspection may wait for a GPU
            return
        self._inspected_pass = current_pass
        if self.are_accumulated and (cleared := self._find_cleared(index)):
            self._recorded = Results(discarded=cleared)
            self._parameters.records.watch([])

    def _find_cleared(self, accumulated: int | None) -> frozenset[int]:
        """Returns the sampled results if all gradients but ``accumulated`` are zeros now.

        The values also show a write through ``.data``. The search stops at the first other value.
        """
        sampled = self._nonzero - {accumulated}
        others = (
            state for state in reversed(self._parameters.states) if state.index != accumulated
        )
        if sampled and are_all_cleared(state.parameter.grad for state in others):
            return sampled
        return frozenset()

    def _inspect(self, accumulated: int | None) -> Results:
        """Compares the gradients with the results. A pass has added to ``accumulated``."""
        present = self._parameters.records.present()  # first, so that a new gradient is a change
        changes = dict(self._parameters.records.changes(accumulated))
        kept = set(present) - changes.keys()
        discarded = set(compress(changes, changes.values()))
        changed = (changes.keys() - discarded).intersection(present)
        modified = {index: self._gradient(index) for index in changed if index != accumulated}
        if len(present) == 1:  # no other gradient shows whether it was zeroed or clipped
            discarded |= changed - modified.keys()
        cleared = find_cleared(modified)
        nonzero = modified.keys() - cleared
        if accumulated is not None and len(nonzero) == 1 and self._has_two_threads():
            nonzero = set()
        return Results(frozenset(kept | nonzero), frozenset(discarded | cleared))

    def _gradient(self, index: int) -> torch.Tensor:
        gradient = self._parameters.states[index].parameter.grad
        assert gradient is not None
        return gradient


def _begins_nonzero(gradient: torch.Tensor | None) -> bool:
    """Returns whether a dense CPU gradient has a nonzero value among its first elements."""
    if type(gradient) is not torch.Tensor or not gradient.is_cpu or gradient.numel() == 0:
        return False
    if gradient.layout is not torch.strided:
        return False
    length, stride = (gradient.size(-1), gradient.stride(-1)) if gradient.dim() else (1, 1)
    return any(gradient.as_strided((min(length, _SAMPLE_NUMEL),), (stride,)).tolist())
