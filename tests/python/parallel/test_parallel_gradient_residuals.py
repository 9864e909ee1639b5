"""What codecs and PowerSGD hold back arrives once, as large as it was, whatever comes between."""

from __future__ import annotations

import math

import pytest
import torch
from hora.codecs import FP16, TopK
from hora.torch import Compression, LocalSGD, PowerSGD
from rank_values import device_type

pytestmark = [pytest.mark.any_backend, pytest.mark.any_size, pytest.mark.ranks(2)]

QUARTER = TopK(share=0.25, inside_hosts=True)
ENOUGH = 8  # steps, for all of a gradient
WAYS = [
    {"compression": QUARTER},
    {"compression": QUARTER, "overlap": True},
    {"compression": QUARTER, "groups": 1},
    {"compression": QUARTER, "algorithm": LocalSGD(every=1)},
    {"algorithm": PowerSGD()},
]


class Walk:
    """A matrix that goes down from 0 by the gradients that have arrived."""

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

    def has_come(self, way):
        torch.testing.assert_close(self.matrix.data, torch.full_like(self.matrix, -way))


@pytest.mark.parametrize("options", WAYS)
def test_other_weights(hvd, options):
    Walk(hvd, **options).step(1, 1000).step(0, 10, ENOUGH).has_come(1)


@pytest.mark.parametrize("options", WAYS)
@pytest.mark.parametrize("nonsense", [100, math.nan])
def test_a_rank_without_data(hvd, options, nonsense):
    first = (1, 5) if hvd.rank() == 0 else (nonsense, 0)
    Walk(hvd, **options).step(*first).step(1, 5).step(0, 5, ENOUGH).has_come(2)


@pytest.mark.parametrize("options", [*WAYS[:3], WAYS[-1]])
def test_a_weight_that_makes_no_sense(hvd, options):
    walk = Walk(hvd, **options).step(1, 5)
    with pytest.raises(hvd.UsageError, match="that of rank 1 is -1"):
        walk.step(100, -hvd.rank())
    walk.step(0, 5, ENOUGH).has_come(1)


@pytest.mark.parametrize(
    "options",
    [
        {"compression": Compression.fp16},
        {"compression": FP16(inside_hosts=True)},
        {"dtype": torch.half},
    ],
)
def test_more_tokens_than_16_bits_count(hvd, options):
    Walk(hvd, **options).step(1, 100_000).has_come(1)


@pytest.mark.parametrize("options", WAYS)
def test_a_scale_that_shrinks_and_grows(hvd, options):
    walk = Walk(hvd, **options)
    walk.scaler = torch.amp.GradScaler(device_type(), growth_interval=2)
    walk.step(1).step(math.inf, times=4).step(0, times=ENOUGH).has_come(1)


@pytest.mark.parametrize("options", [WAYS[0], WAYS[-1]])
def test_sums(hvd, options):
    walk = Walk(hvd, op=hvd.Sum, **options).step(1)
    walk.optimizer.flush()
    walk.step(0, times=ENOUGH + 1).has_come(hvd.size())


@pytest.mark.parametrize("options", WAYS)
def test_steps_that_are_undone(hvd, options):
    walk = Walk(hvd, **options)
    before = walk.optimizer.state_dict()
    walk.step(torch.randn(64, 64)).matrix.data.zero_()
    walk.optimizer.load_state_dict(before)
    walk.step(0).has_come(0)


def test_a_checkpoint_whose_errors_have_the_weights_in_them(hvd):
    walk = Walk(hvd, compression=QUARTER).step(1, 1024)
    state = walk.optimizer.state_dict()
    del state["hvd_errors"]["relative"]
    for error, _ in state["hvd_errors"]["errors"].values():
        error.mul_(1024)
    walk.optimizer.load_state_dict(state)
    walk.step(0, 1024, ENOUGH).has_come(1)


def test_flush_of_local_sgd(hvd):
    walk = Walk(hvd, algorithm=LocalSGD(every=4), compression=QUARTER).step(1, times=3)
    walk.optimizer.flush()
    walk.has_come(3)
    walk.step(0, times=ENOUGH).has_come(3)


def test_a_parameter_that_freezes_between_two_exchanges(hvd):
    walk = Walk(hvd, algorithm=LocalSGD(every=2)).step(2 * hvd.rank())
    walk.matrix.requires_grad_(False)
    walk.optimizer.flush()
    walk.has_come(hvd.size() - 1)
