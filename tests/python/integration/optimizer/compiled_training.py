"""Trains a model with the backends "inductor" and "hora". Usage: FOLDER MODEL CASE.

Each rank saves the initial weights and those of both backends.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import hora.torch as hvd
import torch

sys.path.append(str(Path(__file__).parents[4]))
from benchmarks.goals import models

WORKLOADS = {
    "resnet18": replace(
        models.RESNET18, make_batch=lambda: (torch.randn(8, 3, 64, 64), torch.arange(8))
    ),
    "gpt": replace(
        models.GPT,
        make_model=partial(models.SmallGPT, 2, 256, 4, 64),
        make_batch=lambda: (torch.randint(256, (8, 64)), torch.randint(256, (8, 64))),
    ),
}


def new_model(workload):
    torch.manual_seed(0)
    return workload.make_model()


def train(workload, backend, case):
    torch.compiler.reset()
    model = new_model(workload)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    compiled = torch.compile(model, backend=backend, fullgraph=case == "fullgraph")
    torch.manual_seed(1 + hvd.rank())
    for size in (8, 6, 7) if case == "varying" else (8, 8, 8):
        inputs, targets = (each[:size].clone() for each in workload.make_batch())
        optimizer.zero_grad()
        workload.loss(compiled(inputs), targets).backward()
        optimizer.step()
    return model


def main(folder, name, case):
    hvd.init()
    workload = WORKLOADS[name]
    trained = [train(workload, backend, case) for backend in ("inductor", "hora")]
    weights = [
        torch.nn.utils.parameters_to_vector(model.parameters()).detach()
        for model in (new_model(workload), *trained)
    ]
    torch.save(weights, Path(folder, f"{hvd.rank()}.pt"))


if __name__ == "__main__":
    main(*sys.argv[1:])
