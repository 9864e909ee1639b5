"""Writes the compatibility test data in this directory. It was run with release 0.1 installed:

``horarun -np N python tests/python/release_0_1/make.py`` for N = 1 and 2. Each case trains, saves
and continues. Later releases must reach the same parameters (``test_release_0_1.py``).

Gradients are fixed sums of a few powers of two, so the results do not depend on the processor's
rounding. Only 16-bit compression rounds.
"""

from __future__ import annotations

import gzip
import pickle
from functools import partial
from pathlib import Path

import torch

BEFORE, AFTER = range(3), range(3, 6)  # the steps before and after saving

SGD = partial(torch.optim.SGD, lr=0.5, momentum=0.5)
ADAM = partial(torch.optim.Adam, lr=0.25, betas=(0.5, 0.75))

# By case: the wrapped optimizer and DistributedOptimizer's options. Strings name members of hvd.
KINDS = {
    "plain": (SGD, {}),
    "unnamed": (SGD, {"named_parameters": None}),
    "adam": (ADAM, {}),
    "passes": (SGD, {"backward_passes_per_step": 2}),
    "groups": (SGD, {"groups": 2}),
    "fp16": (SGD, {"compression": "fp16"}),
    "bf16": (ADAM, {"compression": "bf16"}),
    "predivide": (SGD, {"gradient_predivide_factor": 2.0}),
    "process_set": (SGD, {"process_set": [0]}),
    "views": (SGD, {"gradient_as_bucket_view": True}),
    "adasum": (SGD, {"op": "Adasum"}),
    "adasum_fp16": (SGD, {"op": "Adasum", "compression": "fp16"}),
    "in_backward": (SGD, {"step_in_backward": True}),
    "in_backward_adam": (ADAM, {"step_in_backward": True, "backward_passes_per_step": 2}),
    "batch_norm": (SGD, {}),
}


def file_of(hvd):
    return Path(__file__).parent / f"rank_{hvd.rank()}_of_{hvd.size()}.pkl.gz"


def first_rank(hvd):
    """Returns the set for the "process_set" case. All ranks call it before loading or training."""
    return hvd.add_process_set([0]) if hvd.size() > 1 else hvd.global_process_set


def model_and_optimizer(hvd, kind, process_set):
    if kind == "batch_norm":
        norm = torch.nn.BatchNorm1d(2, eps=2.0, momentum=0.5)
        model = hvd.convert_sync_batchnorm(torch.nn.Sequential(norm))
    else:
        shapes = (2, 3), (5,), (4, 2), (3,)
        model = torch.nn.ParameterList([torch.ones(shape) for shape in shapes])
    make, options = KINDS[kind]
    options = {"named_parameters": model.named_parameters(), **options}
    if "compression" in options:
        options["compression"] = getattr(hvd.Compression, options["compression"])
    if "op" in options:
        options["op"] = getattr(hvd, options["op"])
    if "process_set" in options:
        options["process_set"] = process_set
    return model, hvd.DistributedOptimizer(make(model.parameters()), **options)


def train(hvd, kind, model, optimizer, steps):
    passes = optimizer.backward_passes_per_step
    for step in steps:
        for backward_pass in range(passes):
            if kind == "batch_norm":
                loss = batch_norm_loss(hvd, model, step)
            else:
                orthogonal = kind.startswith("adasum")  # Adasum then adds updates exactly
                loss = linear_loss(hvd, model, step * passes + backward_pass, orthogonal)
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def linear_loss(hvd, parameters, step, orthogonal):
    """Returns a loss whose gradients are 14-bit numbers that vary by rank and step."""
    loss = 0
    for number, parameter in enumerate(parameters):
        indices = torch.arange(parameter.numel())
        numbers = indices * 2619 + number * 5013 + step * 7331 + hvd.rank() * 9777
        gradient = numbers % 2**14 / 64 - 128
        if orthogonal:
            gradient *= indices % hvd.size() == hvd.rank()
        loss = loss + (parameter * gradient.view_as(parameter)).sum()
    return loss


def batch_norm_loss(hvd, model, step):
    """Returns a loss over five rows with mean ``step`` and variance 2, split 4:1 on two ranks."""
    rows = torch.tensor([[2.0, 1.0], [1.0, 2.0], [-1.0, -2.0], [-2.0, -1.0], [0.0, 0.0]]) + step
    factors = torch.tensor([[3.0], [1.0], [-2.0], [5.0], [4.0]])
    local = slice(None) if hvd.size() == 1 else slice(4) if hvd.rank() == 0 else slice(4, None)
    return (model(rows[local]) * factors[local]).sum()


def record(hvd, kind, process_set):
    model, optimizer = model_and_optimizer(hvd, kind, process_set)
    train(hvd, kind, model, optimizer, BEFORE)
    saved = {
        "whole": pickle.dumps((model, optimizer)),
        "state_dicts": pickle.dumps((model.state_dict(), optimizer.state_dict())),
    }
    train(hvd, kind, model, optimizer, AFTER)
    return {**saved, "after": model.state_dict()}


def main():
    import hora.torch as hvd

    hvd.init()
    process_set = first_rank(hvd)
    everything = {kind: record(hvd, kind, process_set) for kind in KINDS}
    file_of(hvd).write_bytes(gzip.compress(pickle.dumps(everything), mtime=0))
    hvd.shutdown()


if __name__ == "__main__":
    main()
