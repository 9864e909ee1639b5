"""The functions that test_hosts_wrapped.py runs on each rank."""

from __future__ import annotations

import copy
import os
import re
import time
from pathlib import Path

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.goals.models import SmallGPT


class Stream(torch.utils.data.IterableDataset):
    """Yields the samples of a dataset."""

    def __init__(self, dataset):
        self._samples = list(dataset)

    def __iter__(self):
        return iter(self._samples)


def train_gpt(is_distributed, last_epoch, checkpoint=None, backend=None):
    """Returns the last weights. ``checkpoint`` is a path and the manual's recipe."""
    torch.manual_seed(0)
    text = torch.randint(256, (32, 9))
    torch.manual_seed(hvd.rank() if is_distributed else 0)
    loader = torch.utils.data.DataLoader(text, 8, shuffle=True)
    model = SmallGPT(1, 16, 2, 8).double()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    if is_distributed:
        optimizer = hvd.wrap_optimizer(optimizer, model)
        loader = hvd.wrap_loader(loader, optimizer)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4)
    forward = torch.compile(model, backend=backend) if backend else model

    def train_step(batch):
        for part in batch.chunk(2):
            logits = forward(part[:, :-1].clone())
            nn.functional.cross_entropy(logits.transpose(1, 2), part[:, 1:]).div(2).backward()
        assert nn.utils.clip_grad_norm_(model.parameters(), 0.1) > 0.1
        optimizer.step()
        optimizer.zero_grad()

    if checkpoint:
        path, recipe = checkpoint
        names = {"os": os, "hvd": hvd, "torch": torch, "path": path, **locals()}
        recipe = recipe.replace("StepLR(optimizer, 5)", "CosineAnnealingLR(optimizer, 4)")
        exec(recipe.replace(", 10):", f", {last_epoch}):"), names)
    for _ in () if checkpoint else range(last_epoch):
        for batch in loader:
            train_step(batch)
        scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def train_on_stream():
    """Returns the weights of a divided model, and those of one process."""
    torch.manual_seed(0)
    dataset = torch.utils.data.TensorDataset(torch.randn(66, 4).double(), torch.arange(66) % 3)
    model = nn.Linear(4, 3).double()
    original = copy.deepcopy(model)
    wrapped = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    plain = torch.optim.SGD(original.parameters(), lr=0.1)
    for call, optimizer in (hvd.data_parallel(model), wrapped), (original, plain):
        for inputs, labels in torch.utils.data.DataLoader(Stream(dataset), 64):
            optimizer.zero_grad()
            nn.functional.cross_entropy(call(inputs), labels).backward()
            optimizer.step()
    return model.weight.flatten().tolist(), original.weight.flatten().tolist()


def submitted_before_last_layer():
    """Returns how many operations start before the pass reaches the first of three layers."""
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    counts = [hvd.metrics()["submitted"]]
    hidden = model[0](torch.ones(4))
    hidden.register_hook(lambda _: counts.append(hvd.metrics()["submitted"]))
    model[1:](hidden).sum().backward()
    optimizer.step()
    return counts[1] - counts[0]


def batches_of_small_gradients(library):
    """Returns the batches of a step with 200 small gradients, and its duration in seconds."""
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(100)))
    for layer in model:
        layer.weight.register_hook(lambda _: time.sleep(0.001))  # stands for the computation
    optimizer = torch.optim.SGD(model.parameters())
    if library == "wrap_optimizer":
        optimizer = hvd.wrap_optimizer(optimizer, model)
    else:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    for _ in range(2):
        before, start = hvd.metrics()["batches"], time.monotonic()
        hvd.barrier()  # the duration includes the passes of all ranks
        optimizer.zero_grad()
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    return hvd.metrics()["batches"] - before, time.monotonic() - start


def peak_growth_mib(library, layers):
    """Returns the peak memory that training adds to a model with 4 MiB per layer."""
    dist.init_process_group("gloo") if library == "DDP" else hvd.init()
    model = nn.Sequential(*(nn.Linear(1024, 1024) for _ in range(layers)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    before = _status_mib("VmRSS")
    if library == "DDP":
        model = nn.parallel.DistributedDataParallel(model)
    elif library == "wrap_optimizer":
        optimizer = hvd.wrap_optimizer(optimizer, model)
    else:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        hvd.broadcast_parameters(model, root_rank=0)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(2, 1024)).square().mean().backward()
        optimizer.step()
    return _status_mib("VmHWM") - before


def _status_mib(field):
    return int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def error_of_a_lone_pass(other_call):
    """Returns the error of rank 0, which makes a pass while rank 1 makes another call."""
    hvd.init()
    model = nn.Linear(4, 4)
    _optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    try:
        model(torch.ones(4)).sum().backward() if hvd.rank() == 0 else getattr(hvd, other_call)()
    except hvd.HoraError as error:
        return str(error)
    return ""
