"""Codecs converge on a problem with a known optimum, because error feedback keeps residuals."""

from __future__ import annotations

import pytest
import torch
from support.training.ridge import Ridge
from torch import nn

pytestmark = pytest.mark.ranks(4)

ALWAYS = {"inside_hosts": True, "min_numel": 1}


def excess(hvd, rate=1.0, **options):
    """Returns the excess loss after 300 steps of size ``rate`` / smoothness."""
    ridge = Ridge(hvd.size())
    weight = nn.Parameter(torch.zeros(len(ridge.best), 1))
    sgd = torch.optim.SGD([weight], lr=rate / ridge.smoothness)
    optimizer = hvd.DistributedOptimizer(sgd, **options)
    for _ in range(300):
        weight.grad = ridge.gradient(hvd.rank(), weight.detach())
        optimizer.step()
    optimizer.flush()
    return ridge.excess(weight.detach())


def test_uncompressed_gradients_converge(hvd):
    assert excess(hvd) <= 1e-8


@pytest.mark.parametrize(
    ("codec", "options", "rate", "limit"),
    [("Int8", {}, 1, 1e-6), ("Int4", {}, 1, 1e-4), ("TopK", {"share": 0.1}, 0.1, 2e-4)],
)
def test_error_feedback_reduces_the_excess_loss_tenfold(hvd, codec, options, rate, limit):
    with_feedback, without_feedback = (
        excess(hvd, rate, compression=getattr(hvd, codec)(feedback=feedback, **options, **ALWAYS))
        for feedback in (True, False)
    )
    assert with_feedback <= limit
    assert with_feedback <= without_feedback / 10


@pytest.mark.parametrize("codec", ["Int8", "Int4"])
def test_gossip_with_delta_compression_converges(hvd, codec):
    compression = getattr(hvd, codec)(**ALWAYS)
    assert excess(hvd, algorithm=hvd.Gossip("full"), compression=compression) <= 1e-8
