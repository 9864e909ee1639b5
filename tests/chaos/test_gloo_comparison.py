"""A small case of the comparison with Gloo that ``make chaos`` runs."""

from __future__ import annotations

import gloo_comparison
import pytest
from disturbances import KINDS, MAX_SECONDS, Disturbance
from gloo_comparison import Case

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]


def test_thirty_cases_cover_every_disturbance_and_size():
    cases = [Case.draw(seed) for seed in range(30)]
    faults = [fault for case in cases for fault in case.disturbances.values()]
    assert {fault.kind for fault in faults} == set(KINDS)
    assert max(fault.seconds for fault in faults) == MAX_SECONDS
    assert {len(case.ranks_per_host) for case in cases} == {4, 5, 6, 7, 8}


def test_job_survives_an_outage_as_on_gloo():
    if reason := gloo_comparison.unavailable_reason():
        pytest.skip(reason)
    case = Case((1, 1), 0, {1: Disturbance("link down", "h2", seconds=4.5)})
    assert gloo_comparison.compare(case) == (gloo_comparison.PASSED, "")
