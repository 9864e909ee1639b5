"""Every combination of algorithm, compression and scenario trains or raises a clear error."""

from __future__ import annotations

import re

import pytest
import torch
from hora.errors import UsageError
from torch import nn
from torch.nn.utils import prune

STEPS = 4


def algorithms(hvd):
    return {
        "AllReduce": {},
        "LocalSGD": {"algorithm": hvd.LocalSGD(every=2)},
        "Gossip": {"algorithm": hvd.Gossip()},
        "ParameterServer": {"algorithm": hvd.ParameterServer()},
        "PowerSGD": {"algorithm": hvd.PowerSGD(rank=1, min_rate=1)},
        "ShardedUpdate": {"algorithm": hvd.ShardedUpdate()},
        "Adasum": {"op": hvd.Adasum},
        "step_in_backward": {"step_in_backward": True},
    }


def compressions(hvd, model):
    always = {"min_numel": 1, "inside_hosts": True}
    return {
        "none": {},
        "fp16": {"compression": hvd.Compression.fp16},
        "Int8": {"compression": hvd.Int8(**always)},
        "TopK": {"compression": hvd.TopK(share=0.3, **always)},
        "by name": {"compression": {"^1": hvd.OneBit(**always), "^2": hvd.Int4(**always)}},
        "auto": {"compression": "auto"},
        "pruned": {"pruned": model},
    }


SCENARIOS = (
    "micro-batches",
    "mixed precision",
    "uneven data",
    "sparse",
    "shared memory",
    "process set",
)

# The expected error, by algorithm and either compression or scenario.
REJECTED = {
    ("Gossip", "fp16"): "Gossip sends parameters and supports only",
    ("Gossip", "TopK"): "Gossip sends parameters and supports only",
    ("Gossip", "by name"): "Gossip sends parameters and supports only",
    ("Gossip", "uneven data"): "Gossip does not support set_weight",
    ("Gossip", "shared memory"): "gradient_as_bucket_view are not supported",
    ("LocalSGD", "shared memory"): "gradient_as_bucket_view are not supported",
    ("ParameterServer", "fp16"): "ParameterServer compresses only with codecs",
    ("ParameterServer", "shared memory"): "gradient_as_bucket_view are not supported",
    ("PowerSGD", "shared memory"): "gradient_as_bucket_view are not supported",
    ("Adasum", "Int8"): "only an allreduce by sum or average",
    ("Adasum", "TopK"): "only an allreduce by sum or average",
    ("Adasum", "by name"): "only an allreduce by sum or average",
    ("Adasum", "uneven data"): "set_weight\\(\\) requires op=Average",
    ("Adasum", "shared memory"): "gradient_as_bucket_view are not supported",
    ("step_in_backward", "mixed precision"): "GradScaler needs all gradients",
    ("step_in_backward", "shared memory"): "combined with groups or gradient_as_bucket_view",
}


def model_for(scenario):
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.EmbeddingBag(12, 8, sparse=scenario == "sparse"), nn.Linear(8, 9), nn.Linear(9, 3)
    )
    prune.l1_unstructured(model[1], "weight", 0.5)
    return model


def train(hvd, scenario, model, optimizer):
    passes = 2 if scenario == "micro-batches" else 1
    scaler = torch.amp.GradScaler("cpu", enabled=scenario == "mixed precision", init_scale=64.0)
    for step in range(STEPS):
        optimizer.zero_grad()
        if scenario == "uneven data":
            optimizer.set_weight(hvd.rank() if step == 2 else 1 + hvd.rank())
        for backward_pass in range(passes):
            tokens = torch.arange(6).view(2, 3) + (step + backward_pass + 5 * hvd.rank()) % 6
            loss = (model(tokens) - 1).square().mean()
            if scenario == "mixed precision" and step == 1 and hvd.rank() == hvd.size() - 1:
                loss = loss * float("inf")
            scaler.scale(loss).backward()
        if scenario == "mixed precision":
            scaler.step(optimizer)
            scaler.update()
        else:
            optimizer.step()
    optimizer.flush()


def run_combination(hvd, algorithm, compression, scenario, last_rank_set):
    """Trains with the combination and returns the error message, or "" on success."""
    model = model_for(scenario)
    options = algorithms(hvd)[algorithm] | compressions(hvd, model)[compression]
    if scenario == "micro-batches":
        options["backward_passes_per_step"] = 2
    if scenario == "shared memory":
        options["gradient_as_bucket_view"] = True
    if scenario == "process set":
        options["process_set"] = last_rank_set
    try:
        sgd = torch.optim.SGD(model.parameters(), lr=0.05)
        optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)
        train(hvd, scenario, model, optimizer)
    except UsageError as error:
        return str(error)
    optimizer.state_dict()
    flat = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
    assert flat.isfinite().all()
    gathered = hvd.allgather(flat.view(1, -1))
    assert scenario == "process set" or all(torch.equal(flat, each) for each in gathered)
    return ""


@pytest.fixture(scope="module")
def last_rank_set(group):
    process_set = group.add_process_set([group.size() - 1])
    yield process_set
    group.remove_process_set(process_set)


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("servers")
@pytest.mark.parametrize("algorithm", ["AllReduce", *dict.fromkeys(name for name, _ in REJECTED)])
def test_each_combination_trains_or_is_rejected(hvd, last_rank_set, algorithm):
    failures = []
    for compression in compressions(hvd, None):
        for scenario in SCENARIOS:
            message = run_combination(hvd, algorithm, compression, scenario, last_rank_set)
            expected = [REJECTED.get((algorithm, each)) for each in (compression, scenario)]
            if not any(
                re.search(each or "^$", message) for each in expected if each or not any(expected)
            ):
                failures.append(f"{compression}, {scenario}: {message or 'works'}")
    assert not failures, "\n".join(failures)
