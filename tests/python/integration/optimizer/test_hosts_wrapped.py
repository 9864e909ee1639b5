"""Between hosts, wrap_optimizer overlaps without copies, and matches one process."""

from __future__ import annotations

import hora.torch as hvd
import pytest
from support.package import manual
from support.training import wrapped_loops
from support.training import wrapped_ranks as on_rank
from support.training.training_loops import COUNT

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

pytestmark = pytest.mark.extended

EPOCHS = 3


@pytest.fixture(scope="module")
def network():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Network(4) as network:
        yield network


@pytest.fixture(scope="module")
def four(network):
    with fork_ranks(network, [1] * 4, timeout_s=900) as ranks:
        ranks.call(hvd.init)
        yield ranks


@pytest.fixture(scope="module")
def expected(four):
    (weights,) = four.call_on([0], on_rank.train_gpt, False, EPOCHS)
    return [pytest.approx(weights, abs=1e-7)] * 4


@pytest.mark.timeout(930)
@pytest.mark.parametrize("backend", [None, pytest.param("hora", marks=pytest.mark.slow)])
def test_gpt_ends_with_the_weights_of_one_process(four, expected, backend):
    assert four.call(on_rank.train_gpt, True, EPOCHS, None, backend) == expected


def test_gpt_resumes_with_the_recipe_of_the_manual(four, expected, tmp_path):
    (recipe,) = (block.text for block in manual.python() if '"loader": loader}' in block.text)
    checkpoint = str(tmp_path / "checkpoint.pt"), recipe
    assert four.call(on_rank.train_gpt, True, 1, checkpoint) != expected
    assert four.call(on_rank.train_gpt, True, EPOCHS, checkpoint) == expected
    assert four.call(on_rank.train_gpt, True, 0, checkpoint) == expected  # only loads the file


def test_divided_model_on_a_stream_equals_one_process(four):
    for found, expected in four.call(on_rank.train_on_stream):
        assert found == pytest.approx(expected)


def test_gradients_are_sent_during_the_pass(four):
    assert four.call(on_rank.submitted_before_last_layer) == [4] * 4


@pytest.mark.parametrize("library", ["wrap_optimizer", "DistributedOptimizer"])
def test_small_gradients_share_batches(four, library):
    """Each rank ends a batch at most every 50 ms, and after its pass. The votes need two more."""
    for batches, seconds in four.call(on_rank.batches_of_small_gradients, library):
        assert batches <= 4 * (seconds // 0.05 + 1) + 2


@pytest.mark.cpu_bound
@pytest.mark.timeout(60 + COUNT)
def test_random_loops_on_two_hosts_equal_one_process(network):
    with fork_ranks(network, [2, 1], timeout_s=30 + COUNT) as ranks:
        ranks.call(hvd.init)
        ranks.call(wrapped_loops.check_seeds, COUNT // 10)


def test_peak_memory_is_below_that_of_ddp_and_of_distributed_optimizer(network):
    peaks = {}
    for library in ("wrap_optimizer", "DistributedOptimizer", "DDP"):
        with fork_ranks(network, [1, 1]) as ranks:
            peaks[library] = max(ranks.call(on_rank.peak_growth_mib, library, 16))
    print(f"MiB beyond the 64 MiB of the weights: {peaks}")
    assert peaks.pop("wrap_optimizer") + 24 < min(peaks.values())


@pytest.mark.parametrize("other_call", ["barrier", "shutdown"])
def test_error_of_a_pass_on_one_rank_names_no_sync(network, other_call):
    with fork_ranks(network, [1, 1], {"HORA_STALL_ABORT_SECONDS": "4"}) as ranks:
        assert "no_sync()" in ranks.call(on_rank.error_of_a_lone_pass, other_call)[0]
