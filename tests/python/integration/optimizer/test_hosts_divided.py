"""Between hosts, divided calls have the results and gradients of one process."""

from __future__ import annotations

import hora.torch as hvd
import pytest
from support.training import divided_programs

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]


@pytest.fixture(scope="module")
def ranks():
    """Two ranks on one host, and one on another."""
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Network(2) as network, fork_ranks(network, [2, 1]) as ranks:
        ranks.call(hvd.init)
        yield ranks


def test_random_functions_containers_and_dimensions(ranks):
    for seed in range(40):
        ranks.call(divided_programs.check_seed, seed)


def test_random_lengths_shares_and_pieces(ranks):
    for seed in range(15):
        ranks.call(divided_programs.check_padded_seed, seed)


def test_error_on_one_rank_raises_on_all_hosts(ranks):
    for failing_rank in range(3):
        ranks.call(divided_programs.check_error_on_one_rank, failing_rank)
