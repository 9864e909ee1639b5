"""Residuals of codecs and PowerSGD are applied exactly once, at their original scale."""

from __future__ import annotations

import math

import pytest
import torch
from hora.codecs import FP16, TopK
from hora.torch import Compression, LocalSGD, PowerSGD
from support.operations.rank_values import device_type

pytestmark = pytest.mark.ranks(2)

QUARTER = TopK(share=0.25, inside_hosts=True)
DRAIN_STEPS = 8  # enough steps to send a whole gradient
OPTIONS = [
    {"compression": QUARTER},
    {"compression": QUARTER, "overlap": True},
    {"compression": QUARTER, "groups": 1},
    {"compression": QUARTER, "algorithm": LocalSGD(every=1)},
    {"algorithm": PowerSGD()},
]


class Accumulator:
    """A matrix that starts at 0, so that its negated value is the sum of the applied gradients."""

    def __init__(self, hvd, dtype=None, **options):
        self.matrix = torch.nn.Parameter(torch.zeros(64, 64, dtype=dtype))
        self.optimizer = hvd.DistributedOptimizer(torch.optim.SGD([self.matrix], lr=1.0), **options)
        self.scaler = torch.amp.GradScaler(device_type(), enabled=False)

    def step(self, gradient, weight=None, times=1):
        for _ in range(times):
            if weight is not None:
                self.optimizer.set_weight(weight)
            self.optimizer.zero_grad()
            self.scaler.scale((self.matrix * gradient).sum()).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
        return self

    def assert_applied(self, total):
        torch.testing.assert_close(self.matrix.data, torch.full_like(self.matrix, -total))


@pytest.mark.parametrize("options", OPTIONS)
def test_residuals_survive_a_change_of_weight(hvd, options):
    Accumulator(hvd, **options).step(1, 1000).step(0, 10, DRAIN_STEPS).assert_applied(1)


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("ignored", [100, math.nan])
def test_rank_with_zero_weight_adds_no_residual(hvd, options, ignored):
    first = (1, 5) if hvd.rank() == 0 else (ignored, 0)
    Accumulator(hvd, **options).step(*first).step(1, 5).step(0, 5, DRAIN_STEPS).assert_applied(2)


@pytest.mark.parametrize("options", [*OPTIONS[:3], OPTIONS[-1]])
def test_step_with_invalid_weight_adds_no_residual(hvd, options):
    accumulator = Accumulator(hvd, **options).step(1, 5)
    with pytest.raises(hvd.UsageError, match="that of rank 1 is -1"):
        accumulator.step(100, -hvd.rank())
    accumulator.step(0, 5, DRAIN_STEPS).assert_applied(1)


@pytest.mark.parametrize(
    "options",
    [
        {"compression": Compression.fp16},
        {"compression": FP16(inside_hosts=True)},
        {"dtype": torch.half},
    ],
)
def test_large_weights_do_not_overflow_16_bits(hvd, options):
    Accumulator(hvd, **options).step(1, 100_000).assert_applied(1)


@pytest.mark.parametrize("options", OPTIONS)
def test_residuals_follow_the_loss_scale(hvd, options):
    accumulator = Accumulator(hvd, **options)
    accumulator.scaler = torch.amp.GradScaler(device_type(), growth_interval=2)
    accumulator.step(1).step(math.inf, times=4).step(0, times=DRAIN_STEPS).assert_applied(1)


@pytest.mark.parametrize("options", [OPTIONS[0], OPTIONS[-1]])
def test_flush_preserves_residuals_with_sum(hvd, options):
    accumulator = Accumulator(hvd, op=hvd.Sum, **options).step(1)
    accumulator.optimizer.flush()
    accumulator.step(0, times=DRAIN_STEPS + 1).assert_applied(hvd.size())


@pytest.mark.parametrize("options", OPTIONS)
def test_load_state_dict_discards_later_residuals(hvd, options):
    accumulator = Accumulator(hvd, **options)
    before = accumulator.optimizer.state_dict()
    accumulator.step(torch.randn(64, 64)).matrix.data.zero_()
    accumulator.optimizer.load_state_dict(before)
    accumulator.step(0).assert_applied(0)


def test_older_checkpoint_with_weighted_residuals_loads(hvd):
    accumulator = Accumulator(hvd, compression=QUARTER).step(1, 1024)
    state = accumulator.optimizer.state_dict()
    del state["hvd_errors"]["relative"]
    for residual, _ in state["hvd_errors"]["errors"].values():
        residual.mul_(1024)
    accumulator.optimizer.load_state_dict(state)
    accumulator.step(0, 1024, DRAIN_STEPS).assert_applied(1)


def test_local_sgd_flush_applies_each_update_once(hvd):
    accumulator = Accumulator(hvd, algorithm=LocalSGD(every=4), compression=QUARTER).step(
        1, times=3
    )
    accumulator.optimizer.flush()
    accumulator.assert_applied(3)
    accumulator.step(0, times=DRAIN_STEPS).assert_applied(3)


def test_flush_averages_a_parameter_frozen_since_the_last_exchange(hvd):
    accumulator = Accumulator(hvd, algorithm=LocalSGD(every=2)).step(2 * hvd.rank())
    accumulator.matrix.requires_grad_(False)
    accumulator.optimizer.flush()
    accumulator.assert_applied(hvd.size() - 1)
