"""Accuracy on handwritten digits when ranks exchange less than every gradient.

Ten networks with ten seeds are trained as one batched model. Reductions and SGD are elementwise,
so this gives ten runs in the time of two.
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

pytestmark = [pytest.mark.ranks(4), pytest.mark.cpu_only("the data set is on the CPU")]

SEEDS = 10
STEPS = 300
BATCH = 32
TEST_SIZE = 450
SIZES = 64, 128, 64, 10


class Networks(nn.Module):
    """``SEEDS`` three-layer networks. With ``separate``, each has its own weight tensors."""

    def __init__(self, separate):
        super().__init__()
        torch.manual_seed(1)
        layers = list(pairwise(SIZES))
        bounds = [fan_in**-0.5 for fan_in, _ in layers]
        weights = [
            torch.empty(SEEDS, *layer).uniform_(-bound, bound)
            for layer, bound in zip(layers, bounds, strict=True)
        ]
        self.weights = nn.ModuleList(
            nn.ParameterList(map(torch.clone, layer if separate else [layer])) for layer in weights
        )
        self.biases = nn.ParameterList(
            torch.empty(SEEDS, 1, layer[1]).uniform_(-bound, bound)
            for layer, bound in zip(layers, bounds, strict=True)
        )

    @torch.no_grad()
    def use_he_initialization(self):
        """Converts the initial values, which are those of ``nn.Linear``, to He initialization."""
        for weight in self.weights.parameters():
            weight.mul_(math.sqrt(6))
        for bias in self.biases:
            bias.zero_()

    def forward(self, pixels):
        for layer, bias in zip(self.weights, self.biases, strict=True):
            weight = layer[0] if len(layer) == 1 else torch.stack(list(layer))
            pixels = torch.baddbmm(bias, pixels.relu(), weight)
        return pixels


@functools.cache
def digits():
    """Returns pixels and labels. Reads scikit-learn's file directly, as the import is slow."""
    found = find_spec("sklearn")
    if found is None or found.origin is None:
        pytest.skip("the data set requires scikit-learn")
    path = Path(found.origin).parent / "datasets" / "data" / "digits.csv.gz"
    rows = torch.from_numpy(numpy.loadtxt(path, delimiter=",", dtype=numpy.float32))
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    return rows[:, :-1] / 16, rows[:, -1].long()


def with_momentum(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def adam(parameters):
    return torch.optim.Adam(parameters, lr=3e-3)


def accuracy(
    hvd, algorithm=None, codec=None, make_optimizer=with_momentum, slowdown=1, he_init=False
):
    """Returns the test accuracy in percent, averaged over the seeds."""
    pixels, labels = digits()
    model = Networks(separate=isinstance(algorithm, hvd.PowerSGD))
    if he_init:
        model.use_he_initialization()
    # A single group makes the quantization the same in every run.
    options = {"compression": codec, "groups": 1} if codec else {"algorithm": algorithm}
    optimizer = hvd.DistributedOptimizer(
        make_optimizer(model.parameters()), model.named_parameters(), **options
    )
    generator = torch.Generator().manual_seed(hvd.rank())
    for _ in range(STEPS):
        began = time.perf_counter()
        chosen = torch.randint(TEST_SIZE, len(labels), (SEEDS, BATCH), generator=generator)
        optimizer.zero_grad()
        scores = model(pixels[chosen]).flatten(0, 1)
        (SEEDS * cross_entropy(scores, labels[chosen].flatten())).backward()
        optimizer.step()
        time.sleep((slowdown - 1) * (time.perf_counter() - began))
    optimizer.flush()
    with torch.no_grad():
        found = model(pixels[:TEST_SIZE].expand(SEEDS, -1, -1)).argmax(-1)
    percent = 100 * (found == labels[:TEST_SIZE]).float().mean().item()
    hvd.print_rank0(f"digits: {percent:.2f} % by {type(algorithm or codec).__name__}")
    return percent


def test_local_sgd_reaches_96_percent(hvd):
    assert accuracy(hvd, hvd.LocalSGD(every=16)) >= 96.0


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("servers")
def test_accuracy_is_close_to_allreduce(hvd):
    """Each method has a limit for its loss of accuracy, in percentage points."""
    baseline = accuracy(hvd, hvd.AllReduce())
    assert baseline >= 96.0
    algorithms = {hvd.LocalSGD(every=4): 0.8, hvd.LocalSGD(every=16): 0.8, hvd.Gossip("exp2"): 0.4}
    algorithms[hvd.PowerSGD(rank=2)] = 0.4
    for algorithm, max_drop in algorithms.items():
        assert accuracy(hvd, algorithm) >= baseline - max_drop, algorithm
    asynchronous = hvd.ParameterServer(staleness=math.inf)
    assert accuracy(hvd, asynchronous, slowdown=4 if hvd.rank() == 1 else 1) >= baseline - 0.5
    always = {"inside_hosts": True, "min_numel": 1}
    codecs = {
        hvd.BF16(**always): 0.3,
        hvd.Int8(**always): 0.3,
        hvd.Int4(**always): 0.3,
        hvd.OneBit(**always): 2.5,
    }
    for codec, max_drop in codecs.items():
        assert accuracy(hvd, codec=codec) >= baseline - max_drop, codec


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_top_k_is_close_to_allreduce_only_with_error_feedback(hvd):
    """With the smaller initial weights of ``nn.Linear``, top-k loses 0.3 to 1.5 points.

    That result depends on the processor's rounding, so this test uses He initialization.
    """
    baseline = accuracy(hvd, hvd.AllReduce(), he_init=True)
    assert baseline >= 96.0
    top_k = functools.partial(hvd.TopK, share=0.01, inside_hosts=True, min_numel=1)
    assert accuracy(hvd, codec=top_k(), he_init=True) >= baseline - 0.7
    assert accuracy(hvd, codec=top_k(feedback=False), he_init=True) < baseline - 0.7


@pytest.mark.slow
def test_one_bit_with_adam_is_close_to_allreduce(hvd):
    signs = hvd.OneBit(warmup=STEPS // 10, inside_hosts=True)
    exact = accuracy(hvd, hvd.AllReduce(), make_optimizer=adam)
    assert accuracy(hvd, codec=signs, make_optimizer=adam) >= exact - 0.9
