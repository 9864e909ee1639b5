"""The phases of an optimizer's step. ``docs/concepts/optimizer-step.md`` explains them."""

from __future__ import annotations

from enum import IntEnum, auto


class Phase(IntEnum):
    """What the gradients of one rank hold."""

    IDLE = auto()  # nothing, or what the last step has applied
    ZEROED = auto()  # like IDLE, but zeroed in place, so a modification is a local gradient
    ACCUMULATING = auto()  # an incomplete local sum
    READY = auto()  # at least one complete local gradient, which a hook may have sent
    OVERRUN = auto()  # like READY, with a backward pass too many
    REDUCED = auto()
    SYNCHRONIZED = auto()  # like REDUCED, and the script has called synchronize()
    CORRUPTED = auto()  # like REDUCED, after an overrun on any rank


class Event(IntEnum):
    """What can change the phase."""

    PASS = auto()  # a backward pass leaves a gradient incomplete
    LAST_PASS = auto()  # it completes a gradient
    EXTRA_PASS = auto()  # it adds to a complete gradient
    REDUCTION = auto()
    CORRUPTED_REDUCTION = auto()  # a reduction includes an extra pass of any rank
    SYNCHRONIZE = auto()  # synchronize() returns
    STEP = auto()  # the reduced gradients are applied
    SET_TO_NONE = auto()  # zero_grad()
    ZERO_IN_PLACE = auto()  # zero_grad(set_to_none=False)
    FAILURE = auto()  # the reduction of a gradient fails
    DISCARD = auto()  # a vote fails, or an elastic job rolls the step back


IDLE_PHASES = frozenset({Phase.IDLE, Phase.ZEROED})
PENDING_PHASES = frozenset({Phase.READY, Phase.OVERRUN})
REDUCED_PHASES = frozenset({Phase.REDUCED, Phase.SYNCHRONIZED, Phase.CORRUPTED})
_ALL = frozenset(Phase)

# For each event: the phases that it ends, and the next phase. All other phases continue.
_TRANSITIONS: dict[Event, tuple[frozenset[Phase], Phase]] = {
    Event.PASS: (_ALL - PENDING_PHASES, Phase.ACCUMULATING),
    Event.LAST_PASS: (_ALL - PENDING_PHASES, Phase.READY),
    Event.EXTRA_PASS: (_ALL, Phase.OVERRUN),
    Event.REDUCTION: (_ALL - {Phase.SYNCHRONIZED}, Phase.REDUCED),
    Event.CORRUPTED_REDUCTION: (_ALL, Phase.CORRUPTED),
    Event.SYNCHRONIZE: (frozenset({Phase.REDUCED}), Phase.SYNCHRONIZED),
    Event.STEP: (REDUCED_PHASES, Phase.IDLE),
    Event.SET_TO_NONE: (IDLE_PHASES | {Phase.ACCUMULATING}, Phase.IDLE),
    Event.ZERO_IN_PLACE: (IDLE_PHASES | {Phase.ACCUMULATING}, Phase.ZEROED),
    Event.FAILURE: (PENDING_PHASES, Phase.ACCUMULATING),
    Event.DISCARD: (_ALL, Phase.IDLE),
}


class StepPhase:
    """The phase of one optimizer, which only ``advance`` changes."""

    __slots__ = ("phase",)

    def __init__(self, phase: Phase = Phase.IDLE) -> None:
        self.phase = phase

    def advance(self, event: Event) -> None:
        """Applies the transition for ``event``."""
        ended, following = _TRANSITIONS[event]
        if self.phase in ended:
            self.phase = following

    def on_pass(self, is_last: bool) -> None:
        """Applies the transition for a backward pass."""
        self.advance(Event.LAST_PASS if is_last else Event.PASS)

    def is_due(self, skips_synchronize: bool) -> bool:
        """Returns whether this rank's gradients need a reduction before they are used.

        An idle rank may have had no data. It reduces unless it is inside ``skip_synchronize()``.
        """
        if self.phase in IDLE_PHASES:
            return not skips_synchronize
        return self.phase not in REDUCED_PHASES
