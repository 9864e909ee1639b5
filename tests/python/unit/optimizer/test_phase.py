"""Every transition between the phases of an optimizer's step."""

from __future__ import annotations

import pytest
from hora.torch.optimizer.reducer.phase import Event, Phase, StepPhase

# Each phase is abbreviated to four letters. A dot means that the phase continues.
HEADER, *ROWS = map(
    str.split,
    """event     IDLE ZERO ACCU READ REDU SYNC
    PASS         ACCU ACCU .    .    ACCU ACCU
    LAST_PASS    READ READ READ .    READ READ
    REDUCTION    REDU REDU REDU REDU .    .
    SYNCHRONIZE  .    .    .    .    SYNC .
    STEP         .    .    .    .    IDLE IDLE
    ZERO_GRAD    ZERO .    ZERO ZERO .    .
    FAILURE      .    .    .    ACCU .    .
    DISCARD      .    IDLE IDLE IDLE IDLE IDLE""".splitlines(),
)
TABLE = {row[0]: dict(zip(HEADER, row, strict=True)) for row in ROWS}


@pytest.mark.parametrize("event", Event, ids=lambda event: event.name)
def test_event_leads_to_the_phase_in_the_table(event):
    for phase in Phase:
        step = StepPhase(phase)
        step.advance(event)
        actual = "." if step.phase is phase else step.phase.name[:4]
        assert actual == TABLE[event.name][phase.name[:4]], phase.name


@pytest.mark.parametrize("skips_synchronize", [False, True])
def test_idle_rank_is_due_unless_it_skips_synchronize(skips_synchronize):
    local = {Phase.ACCUMULATING, Phase.READY}
    due = {phase for phase in Phase if StepPhase(phase).is_due(skips_synchronize)}
    assert due == (local if skips_synchronize else local | {Phase.IDLE, Phase.ZEROED})
