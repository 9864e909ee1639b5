"""Checks of divided calls that run on CPUs and on GPUs. All ranks must have the same seed."""

from __future__ import annotations

import copy
import gc
from contextlib import nullcontext

import hora.torch as hvd
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.testing import assert_close

TABLE_USES = ["rows", "elements", "dense in one step", "dense on one rank"]
ENDINGS = ["step", "backward", "forward", "evaluation", "no_sync"]


class RareFeature(nn.Module):
    """Reads its table only for the rows whose index is not 0."""

    def __init__(self, use):
        super().__init__()
        self.use = use
        self.table = nn.Parameter(torch.randn(6, 3))
        self.head = nn.Linear(3, 3)

    def forward(self, inputs, indices):
        rows = [self.head(each) for each in inputs]
        for position, index in enumerate(indices.tolist()):
            if index:
                rows[position] = rows[position] * self.look_up(index, inputs.device)
        return torch.stack(rows)

    def look_up(self, index, device):
        if self.use == "elements":
            indices = torch.full((1, 3), index, device=device)
            return torch.gather(self.table, 0, indices, sparse_grad=True)[0]
        is_sparse = self.use == "rows" or index != 5
        indices = torch.tensor([index], device=device)
        return nn.functional.embedding(indices, self.table, sparse=is_sparse)[0]


def check_rare_feature(use, wrap, device):
    """``wrap(optimizer, model)`` returns the optimizer of the divided model."""
    steps = [[0, 0, 0, 0], [0, 0, 0, 2], [3, 0, 0, 0], [5, 0, 0, 0], [0, 0, 0, 1], [1, 2, 3, 4]]
    steps += [[5, 0, 0, 2], [2, 0, 0, 5]] if use == "dense on one rank" else []
    single = RareFeature(use)
    model = copy.deepcopy(single).to(device)
    plain = torch.optim.SGD(single.parameters(), lr=0.1)
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model)
    for indices in map(torch.tensor, steps):
        inputs = torch.randn(4, 3)
        single(inputs, indices).square().mean().backward()
        hvd.data_parallel(model)(inputs.to(device), indices).square().mean().backward()
        plain.step()
        optimizer.step()
        if single.table.grad is not None:
            assert model.table.grad.layout == single.table.grad.layout
        assert_close(model.state_dict(), single.state_dict(), check_device=False)
        plain.zero_grad()
        optimizer.zero_grad()


def tensors_that_outlive_the_script(ending, is_wrapped, device):
    """Trains a model, deletes everything, and returns the names of the storages that remain."""
    storages = _train(ending, is_wrapped, device)
    if device == "cuda":
        torch.cuda.synchronize()
    gc.collect()
    return [name for name, each in storages.items() if not each.expired()]


def _train(ending, is_wrapped, device):
    layers = nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 3)
    model = nn.Sequential(*layers).to(device)
    model[0].unused = nn.Parameter(torch.ones(2, device=device))
    scale = torch.ones(3, device=device, requires_grad=True)
    inputs = torch.randn(4 * hvd.size(), 3).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.wrap_optimizer(optimizer, model) if is_wrapped else optimizer
    call = hvd.data_parallel(lambda rows: model(rows) * scale)
    call(inputs).sum().backward()
    optimizer.step()
    with torch.set_grad_enabled(ending != "evaluation"):
        model.result = call(inputs)  # a cycle through the graph, which gc cannot break
    if ending not in ("forward", "evaluation"):
        with optimizer.no_sync() if ending == "no_sync" and is_wrapped else nullcontext():
            model.result.sum().backward()
    if ending == "step":
        optimizer.step()
    tensors = {"inputs": inputs, "scale": scale, "result": model.result}
    tensors |= model.state_dict(keep_vars=True)
    tensors |= {
        f"{name}.grad": x.grad for name, x in model.named_parameters() if x.grad is not None
    }
    return {name: StorageWeakRef(each.untyped_storage()) for name, each in tensors.items()}
