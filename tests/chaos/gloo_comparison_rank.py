"""The phases of a DDP job that asks for Gloo. gloo_comparison.py calls them on every rank."""

from __future__ import annotations

import gc
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

TIMEOUT = timedelta(seconds=120)
_STEPS_PER_PHASE = 6
_COMPUTE_S = 0.03  # lets a disturbance begin between two collectives, too
_models: list[DistributedDataParallel] = []
_data = torch.Generator()


def start() -> bool:
    """Forms the group and the model. Returns whether hora serves the group."""
    dist.init_process_group("gloo", timeout=TIMEOUT)
    torch.manual_seed(dist.get_rank())  # DDP broadcasts the weights of rank 0
    _data.manual_seed(1000 + dist.get_rank())
    layers = torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 256)
    _models.append(DistributedDataParallel(torch.nn.Sequential(*layers), bucket_cap_mb=0.1))
    threads = Path("/proc/self/task").glob("*/comm")
    return "hora-network\n" in {path.read_text() for path in threads}


def train() -> None:
    """Runs a few steps of SGD, each of which also averages the loss."""
    (model,) = _models
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(_STEPS_PER_PHASE):
        time.sleep(_COMPUTE_S)
        inputs = torch.randn(8, 64, generator=_data)
        loss = torch.nn.functional.mse_loss(model(inputs), inputs.repeat(1, 4))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        dist.all_reduce(loss.detach())


def finish() -> bytes:
    """Trains, leaves the group without a barrier, and returns the weights."""
    train()
    weights = torch.nn.utils.parameters_to_vector(_models.pop().parameters()).detach()
    gc.collect()  # the model refers to the group
    dist.destroy_process_group()
    return weights.numpy().tobytes()
