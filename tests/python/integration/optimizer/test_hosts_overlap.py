"""Between hosts, DistributedOptimizer sends gradients during the backward pass by default."""

from __future__ import annotations

import hora.torch as hvd
import overlap_ranks as on_rank
import pytest

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks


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


@pytest.mark.parametrize("how", ["read", "data", "in place", "assign"])
@pytest.mark.parametrize("kind", ["plain", "groups", "Int8", "ShardedUpdate"])
def test_script_that_accesses_gradients_behaves_as_without_overlap(ranks, kind, how):
    results = ranks.call(on_rank.access, kind, how, None)
    assert results == ranks.call(on_rank.access, kind, how, False)
    is_rejected = kind in ("plain", "ShardedUpdate") and how in ("in place", "assign")
    assert all(isinstance(result, str) == is_rejected for result in results)


@pytest.mark.parametrize("how", ["hook", "alias", "after a read"])
@pytest.mark.parametrize("kind", ["plain", "groups", "fp16"])
def test_change_that_no_version_counter_shows_is_applied(ranks, kind, how):
    assert ranks.call(on_rank.clip_unseen, kind, how) == [[-on_rank.STEPS]] * 3


@pytest.mark.parametrize("kind", ["plain", "fp16"])
def test_change_after_a_read_in_a_later_step_is_an_error(ranks, kind):
    for error in ranks.call(on_rank.clip_unseen, kind, "after a read", 1):
        assert "was changed between backward() and step()" in error


def test_first_access_in_a_later_step_is_reported(ranks):
    for error in ranks.call(on_rank.access, "plain", "data", None, 1):
        assert "was changed between backward() and step()" in error
    (warning,) = ranks.call(on_rank.access, "plain", "read", None, 1)[1][2]
    assert "accessed during their reduction" in warning
