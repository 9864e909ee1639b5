"""Trains DDP and FSDP2 models inside a divided call, beside a plain model, like one process."""

import copy

import hora.torch as hvd
import torch
import torch.distributed as dist
from hora.torch.divided.gradients import leaf_gradients
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

averaged = []
average = leaf_gradients._average
leaf_gradients._average = lambda x, y: (averaged.extend(z.numel() for z in x), average(x, y))


def train(forward, parameters, no_sync):
    optimizer = torch.optim.SGD(parameters, lr=0.1, foreach=False)
    for first, second in batches:
        optimizer.zero_grad()
        with no_sync():
            before = len(averaged)
            forward(first).square().mean().backward()
            assert len(averaged) == before or no_sync is torch.enable_grad
        forward(second).square().mean().backward()
        optimizer.step()
    return [x.full_tensor() if hasattr(x, "full_tensor") else x for x in parameters]


def check(kind):
    model, head = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 5)), nn.Linear(5, 7)
    single = copy.deepcopy(nn.Sequential(model, head))
    expected = train(single, list(single.parameters()), torch.enable_grad)
    wrapper = fully_shard(model) if kind == "FSDP2" else DistributedDataParallel(model)
    called = model if kind == "module of DDP" else wrapper
    no_sync = wrapper.no_sync if kind == "DDP" else torch.enable_grad
    averaged.clear()
    forward = hvd.data_parallel(lambda x: head(called(x)))
    actual = train(forward, [*model.parameters(), *head.parameters()], no_sync)
    torch.testing.assert_close(actual, expected)
    assert set(averaged) == ({35, 7, 12, 4, 20, 5} if kind == "module of DDP" else {35, 7})


hvd.init()
dist.init_process_group("hora")
hvd.set_seed(0)
batches = torch.randn(3, 2, 7, 3)
for each in "DDP", "module of DDP", "FSDP2":
    check(each)
dist.destroy_process_group()
print("equal")
