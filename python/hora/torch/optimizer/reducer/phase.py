"""The phases of an optimizer's step. ``docs/concepts/reducer.md`` explains them."""

from __future__ import annotations

from enum import IntEnum, auto


class Phase(IntEnum):
    """What the gradients of one rank hold."""

    IDLE = auto()  # nothing, or what the last step has applied
    ZEROED = auto()  # like IDLE, but after zero_grad(), so a modification is a local gradient
    ACCUMULATING = auto()  # an incomplete local sum
    READY = auto()  # at least one complete local gradient, which a hook may have sent
    REDUCED = auto()
    SYNCHRONIZED = auto()  # like REDUCED, and the script has called synchronize()


class Event(IntEnum):
    """What can change the phase."""

    PASS = auto()  # a backward pass accumulates a gradient
    LAST_PASS = auto()  # it completes a gradient
    REDUCTION = auto()
    SYNCHRONIZE = auto()  # synchronize() returns
    STEP = auto()  # the reduced gradients are applied
    ZERO_GRAD = auto()
    FAILURE = auto()  # the reduction of a gradient fails
    DISCARD = auto()  # a vote fails, or an elastic job rolls the step back


IDLE_PHASES = frozenset({Phase.IDLE, Phase.ZEROED})
LOCAL_PHASES = frozenset({Phase.ACCUMULATING, Phase.READY})
REDUCED_PHASES = frozenset({Phase.REDUCED, Phase.SYNCHRONIZED})
_ALL = frozenset(Phase)

# For each event: the phases that it ends, and the next phase. All other phases continue.
_TRANSITIONS: dict[Event, tuple[frozenset[Phase], Phase]] = {
    Event.PASS: (_ALL - {Phase.READY}, Phase.ACCUMULATING),
    Event.LAST_PASS: (_ALL, Phase.READY),
    Event.REDUCTION: (_ALL - {Phase.SYNCHRONIZED}, Phase.REDUCED),
    Event.SYNCHRONIZE: (frozenset({Phase.REDUCED}), Phase.SYNCHRONIZED),
    Event.STEP: (REDUCED_PHASES, Phase.IDLE),
    Event.ZERO_GRAD: (_ALL - REDUCED_PHASES, Phase.ZEROED),
    Event.FAILURE: (frozenset({Phase.READY}), Phase.ACCUMULATING),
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

    def on_last_pass(self) -> None:
        """Applies the transition for the first complete gradient."""
        self.advance(Event.LAST_PASS)

    def is_due(self, skips_synchronize: bool) -> bool:
        """Returns whether this rank's gradients need a reduction before they are used.

        An idle rank may have had no data. It reduces unless it is inside ``skip_synchronize()``.
        """
        if self.phase in IDLE_PHASES:
            return not skips_synchronize
        return self.phase not in REDUCED_PHASES
