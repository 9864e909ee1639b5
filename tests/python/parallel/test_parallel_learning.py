"""What networks have learnt when ranks exchange less than every gradient: handwritten digits.

Ten networks are trained at once, from ten seeds, as one with a further dimension: sums over ranks
and steps of SGD are the same for each number, so this is ten trainings for the time of two.
"""

from __future__ import annotations

import functools
import math
import time
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

import numpy
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

pytestmark = [pytest.mark.any_backend, pytest.mark.ranks(4)]

SEEDS, STEPS, BATCH, TESTED = 10, 300, 32, 450
SIZES = 64, 128, 64, 10


class Networks(nn.Module):
    """``SEEDS`` networks of three layers; ``apart``: each has matrices of its own."""

    def __init__(self, apart):
        super().__init__()
        torch.manual_seed(1)
        layers = list(pairwise(SIZES))
        bounds = [fan_in**-0.5 for fan_in, _ in layers]
        weights = [
            torch.empty(SEEDS, *layer).uniform_(-bound, bound)
            for layer, bound in zip(layers, bounds, strict=True)
        ]
        self.weights = nn.ModuleList(
            nn.ParameterList(map(torch.clone, layer if apart else [layer])) for layer in weights
        )
        self.biases = nn.ParameterList(
            torch.empty(SEEDS, 1, layer[1]).uniform_(-bound, bound)
            for layer, bound in zip(layers, bounds, strict=True)
        )

    def forward(self, pixels):
        for layer, bias in zip(self.weights, self.biases, strict=True):
            weight = layer[0] if len(layer) == 1 else torch.stack(list(layer))
            pixels = torch.baddbmm(bias, pixels.relu(), weight)
        return pixels


@functools.cache
def digits():
    """Pixels and labels; of scikit-learn, whose import takes longer than the training."""
    found = find_spec("sklearn")
    if found is None or found.origin is None:
        pytest.skip("scikit-learn brings the data")
    path = Path(found.origin).parent / "datasets" / "data" / "digits.csv.gz"
    rows = torch.from_numpy(numpy.loadtxt(path, delimiter=",", dtype=numpy.float32))
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[:, :-1] / 16, rows[:, -1].long()


def with_momentum(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def adam(parameters):
    return torch.optim.Adam(parameters, lr=3e-3)


def accuracy(hvd, algorithm=None, codec=None, make_optimizer=with_momentum, slowness=1):
    """In percent, of the mean over the seeds; on images that were not trained on."""
    pixels, labels = digits()
    model = Networks(apart=isinstance(algorithm, hvd.PowerSGD))
    # In one group, gradients are rounded alike in every run.
    options = {"compression": codec, "groups": 1} if codec else {"algorithm": algorithm}
    optimizer = hvd.DistributedOptimizer(
        make_optimizer(model.parameters()), model.named_parameters(), **options
    )
    generator = torch.Generator().manual_seed(hvd.rank())
    for _ in range(STEPS):
        began = time.perf_counter()
        chosen = torch.randint(TESTED, len(labels), (SEEDS, BATCH), generator=generator)
        optimizer.zero_grad()
        scores = model(pixels[chosen]).flatten(0, 1)
        (SEEDS * cross_entropy(scores, labels[chosen].flatten())).backward()
        optimizer.step()
        time.sleep((slowness - 1) * (time.perf_counter() - began))
    optimizer.flush()
    with torch.no_grad():
        found = model(pixels[:TESTED].expand(SEEDS, -1, -1)).argmax(-1)
    percent = 100 * (found == labels[:TESTED]).float().mean().item()
    hvd.print_rank0(f"digits: {percent:.2f} % by {type(algorithm or codec).__name__}")
    return percent


def test_local_sgd(hvd):
    assert accuracy(hvd, hvd.LocalSGD(every=16)) >= 96.0


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("servers")
def test_beside_all_gradients(hvd):
    """How much worse a way may be than sending every gradient, in points."""
    in_step = accuracy(hvd, hvd.AllReduce())
    assert in_step >= 96.0
    ways = {hvd.LocalSGD(every=4): 0.8, hvd.LocalSGD(every=16): 0.8, hvd.Gossip("exp2"): 0.4}
    ways[hvd.PowerSGD(rank=2)] = 0.4
    for way, worse in ways.items():
        assert accuracy(hvd, way) >= in_step - worse, way
    free = hvd.ParameterServer(staleness=math.inf)
    assert accuracy(hvd, free, slowness=4 if hvd.rank() == 1 else 1) >= in_step - 0.5
    all_of_it = {"inside_hosts": True, "min_numel": 1}
    codecs = {
        hvd.BF16(**all_of_it): 0.3,
        hvd.Int8(**all_of_it): 0.3,
        hvd.Int4(**all_of_it): 0.3,
        hvd.TopK(share=0.01, **all_of_it): 0.7,
        hvd.OneBit(**all_of_it): 2.5,
    }
    for codec, worse in codecs.items():
        assert accuracy(hvd, codec=codec) >= in_step - worse, codec


@pytest.mark.slow
def test_signs_with_adam(hvd):
    signs = hvd.OneBit(warmup=STEPS // 10, inside_hosts=True)
    exact = accuracy(hvd, hvd.AllReduce(), make_optimizer=adam)
    assert accuracy(hvd, codec=signs, make_optimizer=adam) >= exact - 0.9
