"""The rule of shares="auto", on tables of times and in a seeded simulation."""

from __future__ import annotations

import math

import numpy as np
import pytest
from hora.torch.divided.balancing.shares import MAX_SHARE, MIN_SHARE, AutoShares

pytestmark = pytest.mark.torch_independent


class Job:
    """Ranks whose step takes ``slowdown * (fixed + part)``, where an equal part is about 1."""

    def __init__(self, ranks, *, fixed=0.1, noise=0.0, lag=0, seed=0):
        self.rule = AutoShares(ranks)
        self.fixed, self.noise = fixed, noise
        self.random = np.random.default_rng(seed)
        self.pending = [None] * lag

    def run(self, slowdowns, steps):
        """Returns the number of changes of the shares. Rank 0 saves a checkpoint every 17 steps."""
        changes = 0
        for step in range(steps):
            loads = self.rule.shares
            seconds = self.seconds(slowdowns, batch_cost=self.random.lognormal(0, 0.15))
            seconds *= self.random.lognormal(0, self.noise, len(loads))
            seconds[0] += 10 * (step % 17 == 0)
            self.pending.append((seconds, loads))
            if measurement := self.pending.pop(0):
                self.rule.record(*measurement)
            changes += self.rule.shares != loads
        return changes

    def seconds(self, slowdowns, batch_cost=1.0):
        parts = batch_cost * len(slowdowns) * np.array(self.rule.shares)
        return np.array(slowdowns) * (self.fixed + parts)

    def excess(self, slowdowns):
        """Returns the fraction by which a step takes longer than with the best shares."""
        best_s = len(slowdowns) * (1 + self.fixed) / sum(1 / each for each in slowdowns)
        return self.seconds(slowdowns).max() / best_s - 1


def shares_after(table):
    rule = AutoShares(len(table[0]))
    for seconds in table:
        rule.record(seconds, rule.shares)
    return rule.shares


@pytest.mark.parametrize(
    "table",
    [
        [[1, 1], [5, 5], [0.2, 0.2], [9, 9]] * 20,
        [[1, 1], [30, 1], [1, 1], [1, 1]] * 20,
        [[1, 1]] * 20 + [[1, 30]] * 2 + [[1, 1]] * 20,
        [[1, 1.05]] * 80,
        [[1, 0], [1, math.nan], [1, math.inf], [1, -1]] * 5,
    ],
    ids=["batch costs", "checkpoints", "two outliers", "small difference", "invalid times"],
)
def test_shares_stay_equal(table):
    assert shares_after(table) == (0.5, 0.5)


def test_three_slow_steps_change_the_shares_to_the_same_bits_on_every_processor():
    table = [[1.0, 3.1, 1.02], [2.0, 5.9, 1.98], [0.5, 1.5, 0.5]]
    assert shares_after(table[:2]) == (1 / 3,) * 3
    assert shares_after(table) == (0.44285714285714284, 0.11428571428571428, 0.44285714285714284)


def test_time_that_a_larger_load_explains_changes_nothing():
    rule = AutoShares(2)
    for _ in range(80):
        rule.record([1.1 + 0.2, 1.1 - 0.2], [0.6, 0.4])
        rule.record([1.0, 0.1], [1.0, 0.0])
    assert rule.shares == (0.5, 0.5)


@pytest.mark.parametrize("slowdowns", [[1, 3], [3, 1], [1, 1, 1, 3], [1, 1.5, 2, 1, 1]], ids=str)
@pytest.mark.parametrize("fixed", [0.0, 0.1, 0.2])
def test_shares_settle_within_ten_steps_and_then_stay(slowdowns, fixed):
    for seed in range(3):
        job = Job(len(slowdowns), fixed=fixed, noise=0.02, seed=seed)
        job.run(slowdowns, 10)
        assert job.excess(slowdowns) < 0.05, seed
        job.run(slowdowns, 90)
        assert job.run(slowdowns, 100) == 0, seed
        assert job.excess(slowdowns) < 0.05, seed


@pytest.mark.parametrize(("noise", "lag"), [(0.0, 0), (0.1, 0), (0.03, 2)])
def test_shares_follow_a_neighbor_that_comes_and_goes(noise, lag):
    job = Job(2, noise=noise, lag=lag)
    for slowdowns in [1, 3], [3, 1], [1, 2]:
        job.run([1, 1], 20)
        assert job.rule.shares == (0.5, 0.5)
        job.run(slowdowns, 40)
        assert job.excess(slowdowns) < 0.1


@pytest.mark.parametrize(("ranks", "steps", "seeds"), [(2, 1000, 1), (3, 12, 100), (300, 100, 1)])
def test_noise_leaves_equal_ranks_equal(ranks, steps, seeds):
    for seed in range(seeds):
        assert Job(ranks, noise=0.2, seed=seed).run([1] * ranks, steps) == 0, seed


def test_one_slow_rank_leaves_the_other_ranks_equal():
    job = Job(100, noise=0.1)
    job.run([1] * 99 + [3], 40)
    assert len(set(job.rule.shares[:99])) == 1
    assert job.rule.shares[99] < job.rule.shares[0] / 3


@pytest.mark.parametrize("slowdowns", [[1, 1000], [1] + [50] * 7, [1, 9, 9, 9, 900]], ids=str)
def test_shares_stay_within_the_limits_and_recover(slowdowns):
    ranks = len(slowdowns)
    job = Job(ranks)
    job.run(slowdowns, 40)
    shares = ranks * np.array(job.rule.shares)
    assert shares.sum() == pytest.approx(ranks)
    assert shares.min() > MIN_SHARE - 1e-9 and shares.max() < MAX_SHARE + 1e-9
    assert shares[0] > 1.8
    assert job.run(slowdowns, 80) == 0
    job.run([1] * ranks, 20)
    assert job.rule.shares == (1 / ranks,) * ranks


def test_one_rank_keeps_the_whole_batch():
    assert shares_after([[1], [2], [3], [9]] * 3) == (1.0,)
