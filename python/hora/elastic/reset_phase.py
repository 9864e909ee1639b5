"""When the reset callbacks are due. ``docs/concepts/recovery.md`` explains their order."""

from __future__ import annotations

from enum import Enum, auto


class Phase(Enum):
    """What the reset callbacks of one process have done in its current group."""

    IDLE = auto()  # they do not have to run
    DUE = auto()  # they run before the next sync, which may belong to a later call
    RAN_EARLY = auto()  # they have run while new processes may have been in their setup code
    RAN_EARLY_COLLECTIVE = auto()  # like RAN_EARLY, and they have run a collective


class Event(Enum):
    """What can change the phase."""

    NEW_GROUP = auto()
    EARLY_RUN = auto()  # the callbacks return before all ranks have reached the elastic call
    EARLY_COLLECTIVE_RUN = auto()  # like EARLY_RUN, and they have run a collective
    SKIP = auto()  # the call loads its recorded final state, which replaces the callbacks' effect
    SYNC = auto()  # the state's sync() returns
    ERROR = auto()  # an exception leaves the elastic call


# For each event: the next phase of each phase that it ends. All other phases continue.
_TRANSITIONS: dict[Event, dict[Phase, Phase]] = {
    Event.NEW_GROUP: dict.fromkeys(Phase, Phase.DUE),
    Event.EARLY_RUN: dict.fromkeys(Phase, Phase.RAN_EARLY),
    Event.EARLY_COLLECTIVE_RUN: dict.fromkeys(Phase, Phase.RAN_EARLY_COLLECTIVE),
    # A rank cannot run the collectives of its callbacks again alone.
    Event.SKIP: {Phase.RAN_EARLY: Phase.DUE, Phase.RAN_EARLY_COLLECTIVE: Phase.IDLE},
    Event.SYNC: dict.fromkeys(Phase, Phase.IDLE),
    Event.ERROR: dict.fromkeys(Phase, Phase.IDLE),
}


class ResetPhase:
    """The phase of the reset callbacks, which only ``advance`` changes. Main thread only."""

    def __init__(self, phase: Phase = Phase.IDLE) -> None:
        self.phase = phase

    def advance(self, event: Event) -> None:
        """Applies the transition for ``event``."""
        self.phase = _TRANSITIONS[event].get(self.phase, self.phase)
