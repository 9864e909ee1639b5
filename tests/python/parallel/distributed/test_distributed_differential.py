"""Random programs give the same results on Gloo and hora. ``make test-differential`` runs more."""

from __future__ import annotations

import pytest
from support.distributed.process_groups import new_gloo_group, new_hora_group
from support.distributed.random_programs import differences, subgroups

pytestmark = [
    pytest.mark.cpu_only("Gloo is the reference"),
    pytest.mark.usefixtures("world"),
    pytest.mark.torch_version,
]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_random_programs_agree_with_gloo(group):
    seeds = range(1000 * group.size(), 1000 * group.size() + 60)
    with subgroups(new_gloo_group) as gloo, subgroups(new_hora_group) as hora:
        assert [message for seed in seeds for message in differences(seed, gloo, hora)] == []
