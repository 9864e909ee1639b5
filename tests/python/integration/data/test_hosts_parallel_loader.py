"""Between hosts, ``parallel_loader`` has the batches and the weights of one process."""

from __future__ import annotations

import hora.torch as hvd
import pytest
from support.training import lone_passes, parallel_loading

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]


@pytest.fixture(scope="module")
def network():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Network(2) as network:
        yield network


def test_random_loaders_equal_one_process(network):
    with fork_ranks(network, [2, 1]) as ranks:
        ranks.call(hvd.init)
        for seed in range(25):
            ranks.call(parallel_loading.check_seed, seed)
        for seed in range(10):
            ranks.call(parallel_loading.check_training, seed)
        ranks.call(parallel_loading.check_noise)
        ranks.call(parallel_loading.check_damaged_sample, 7)


@pytest.mark.parametrize("other_call", ["next_step", "shutdown"])
def test_error_of_a_loader_that_only_rank_0_reads_names_the_cause(network, other_call):
    with fork_ranks(network, [1, 1], {"HORA_STALL_ABORT_SECONDS": "3"}) as ranks:
        message = ranks.call(lone_passes.error_of_parallel_loader_on_rank_0, other_call)[0]
    assert "use the loader that you passed to parallel_loader" in message
