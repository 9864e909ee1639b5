"""The transitions that decide when the reset callbacks run."""

import pytest
from hora.elastic.reset_phase import Event, Phase, ResetPhase

pytestmark = pytest.mark.torch_independent


def phase_after(events: str, start: Phase = Phase.IDLE) -> Phase:
    callbacks = ResetPhase(start)
    for name in events.split():
        callbacks.advance(Event[name])
    return callbacks.phase


def test_callbacks_are_not_due_in_the_first_group():
    assert ResetPhase().phase is Phase.IDLE
    assert phase_after("SKIP SKIP") is Phase.IDLE


@pytest.mark.parametrize("start", Phase)
def test_each_new_group_makes_the_callbacks_due(start):
    assert phase_after("NEW_GROUP", start) is Phase.DUE


@pytest.mark.parametrize("start", Phase)
@pytest.mark.parametrize("event", ["SYNC", "ERROR"])
def test_later_calls_do_not_run_the_callbacks_after_a_sync_or_an_error(start, event):
    assert phase_after(event, start) is Phase.IDLE
    assert phase_after(f"{event} SKIP", start) is Phase.IDLE


def test_callbacks_that_have_run_early_do_not_run_again_before_the_sync():
    assert phase_after("NEW_GROUP EARLY_RUN") is Phase.RAN_EARLY
    assert phase_after("NEW_GROUP EARLY_COLLECTIVE_RUN") is Phase.RAN_EARLY_COLLECTIVE


def test_callbacks_stay_due_during_skipped_calls():
    assert phase_after("NEW_GROUP SKIP SKIP") is Phase.DUE


def test_skipped_call_makes_early_callbacks_due_again_unless_they_have_run_a_collective():
    assert phase_after("NEW_GROUP EARLY_RUN SKIP") is Phase.DUE
    assert phase_after("NEW_GROUP EARLY_COLLECTIVE_RUN SKIP") is Phase.IDLE


def test_collective_in_an_earlier_group_does_not_prevent_the_repetition():
    assert phase_after("NEW_GROUP EARLY_COLLECTIVE_RUN NEW_GROUP EARLY_RUN SKIP") is Phase.DUE
