"""Between hosts, DistributedOptimizer sends gradients during the backward pass by default."""

from __future__ import annotations

import hora.torch as hvd
import pytest
from support.training import gradient_loops
from support.training import overlap_ranks as on_rank
from support.training.training_loops import COUNT, FIRST

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

pytestmark = pytest.mark.extended

RELOAD_WITH_OVERFLOW = 1982  # a seed that loads residuals in a step that lowers the loss scale
NAN_IN_TWO_LAYOUTS = 473  # a seed that converts an overflow whose layout differs between ranks


@pytest.fixture(scope="module")
def ranks():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Network(2) as network, fork_ranks(network, [2, 1]) as ranks:
        ranks.call(hvd.init)
        yield ranks


@pytest.mark.parametrize("is_weighted", [False, True])
@pytest.mark.parametrize("kind", on_rank.KINDS)
def test_gradients_are_sent_before_backward_returns(ranks, kind, is_weighted):
    """The gradients are 1, 2 and 3. With weights, only the second counts."""
    for counts, value in ranks.call(on_rank.submitted_in_backward, kind, is_weighted):
        assert counts == [4] * on_rank.STEPS
        assert value == pytest.approx(-2 * on_rank.STEPS, rel=0.01)


def test_hooks_do_not_wait_for_the_weights_of_other_ranks(ranks):
    assert ranks.call(on_rank.backward_in_turns) == pytest.approx([-2] * 3, rel=0.01)


def test_one_rank_may_reduce_before_the_step_that_selects_a_codec(ranks):
    assert ranks.call(on_rank.read_on_one_rank) == pytest.approx([-2] * 3)


def test_incomplete_accumulation_can_be_restored(ranks):
    assert ranks.call(on_rank.restore_in_accumulation) == pytest.approx([-4] * 3)


@pytest.mark.parametrize("others", ["train", "one is idle", "compare first"])
@pytest.mark.parametrize("is_weighted", [False, True])
@pytest.mark.parametrize("kind", ["plain", "groups", "fp16", "Int8"])
def test_gradients_of_a_rank_that_joins_without_a_step_stay_local(ranks, kind, is_weighted, others):
    expected = ranks.call(on_rank.join_after_backward, kind, is_weighted, others, False)
    assert expected[0] == pytest.approx(-4 if others == "one is idle" else -6, rel=0.01)
    assert ranks.call(on_rank.join_after_backward, kind, is_weighted, others, None) == expected


@pytest.mark.parametrize(
    ("joining", "expected"), [([0], [0, -2.5, -2.5]), ([1, 2], [-1, 0, 0]), ([0, 1, 2], [0] * 3)]
)
def test_ranks_may_join_after_their_first_backward_pass(ranks, joining, expected):
    assert ranks.call(on_rank.join_in_first_step, joining) == expected


@pytest.mark.cpu_bound
@pytest.mark.timeout(60 + 3 * COUNT)
def test_random_loops_behave_as_without_overlap(ranks):
    def observations(results):
        return [result.observations for result in results]

    repeating = 0
    raising = 0
    for seed in [*range(FIRST, FIRST + COUNT), RELOAD_WITH_OVERFLOW, NAN_IN_TWO_LAYOUTS]:
        print(f"seed {seed}")
        expected = ranks.call(gradient_loops.run, seed, [False] * 3)
        default = ranks.call(gradient_loops.run, seed, [None] * 3)
        assert observations(default) == observations(expected), gradient_loops.generate(seed)
        if seed % 4 == 0:  # the option may differ between the ranks
            mixed = ranks.call(gradient_loops.run, seed, [rank != seed % 3 for rank in range(3)])
            assert observations(mixed) == observations(expected), gradient_loops.generate(seed)
        repeating += default[0].submitted_bytes > expected[0].submitted_bytes
        raising += expected[0].has_raised
    print(f"of {COUNT} loops, {repeating} have repeated a reduction and {raising} have raised")
    assert repeating >= COUNT // 4
    assert COUNT - raising >= COUNT // 2  # raising an error is not the way to pass


@pytest.mark.parametrize("how", ["hook", "alias", "after a read"])
@pytest.mark.parametrize("kind", ["plain", "groups", "fp16"])
def test_change_that_no_version_counter_shows_is_applied(ranks, kind, how):
    assert ranks.call(on_rank.clip_unseen, kind, how) == [[-on_rank.STEPS]] * 3


@pytest.mark.parametrize("kind", ["plain", "fp16"])
def test_change_that_begins_in_a_later_step_is_applied(ranks, kind):
    assert ranks.call(on_rank.clip_unseen, kind, "after a read", 1) == [[-20 - 1 - 1]] * 3


def test_logging_gradients_in_steps_0_and_3_keeps_the_overlap(ranks):
    results = ranks.call(on_rank.log_gradients, [0, 3], 6)
    assert results[0][0] == [on_rank.NUMEL**0.5] * 2  # of rank 0's local gradient
    assert [counts for _, counts in results] == [[(4, 0)] * 6] * 3


def test_occasional_change_repeats_only_its_reduction(ranks):
    changed = [0, 1, 2, 3, 5, 6]
    expected = [(4, int(step in changed)) for step in range(8)]
    assert ranks.call(on_rank.change_gradients, changed, 8) == [("", expected)] * 3


def test_change_in_every_step_stops_the_overlap_with_one_notice(ranks):
    printed, counts = zip(*ranks.call(on_rank.change_gradients, range(12), 12), strict=True)
    assert counts == ([(4, 1)] * 5 + [(0, 4)] * 7,) * 3
    (notice,) = "".join(printed).splitlines()
    assert "'group0.param2'" in notice
    assert "backward_passes_per_step" in notice and "no_sync()" in notice
    assert "To regain the overlap, change gradients after optimizer.synchronize()" in notice


def test_bucket_views_keep_the_local_gradients_by_default(ranks):
    assert ranks.call(on_rank.read_bucket_views) == [(0, rank + 1) for rank in range(3)]


@pytest.mark.parametrize("kind", ["plain", "Int8"])
def test_restore_with_weights_and_an_idle_rank(ranks, kind):
    assert ranks.call(on_rank.restore_with_an_idle_rank, kind) == pytest.approx([-2] * 3, rel=0.01)


def test_user_defined_compressor_runs_once_per_gradient(ranks):
    assert ranks.call(on_rank.compress_with_state) == [4] * 3
