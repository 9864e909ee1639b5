"""The start of the programs of test_elastic_stages.py, which append their stages.

A step adds ``rate`` to the weight. A file "SLOT.POINT" kills that slot once, at that point.
"""

import json
import os
import sys

import hora.torch as hvd
import torch

folder = sys.argv[1]


def reach(point):
    if os.path.exists(path := f"{folder}/{os.environ['RANK']}.{point}"):
        os.remove(path)
        os.kill(os.getpid(), 9)


def make(kind=hvd.elastic.TorchState):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1))
    return kind(model, optimizer, step=0)


def steps(state, end, rate=1):
    while state.step < end:
        reach(f"{rate}.{state.step}")
        state.optimizer.zero_grad()
        (-rate * state.model.weight).sum().backward()
        state.optimizer.step()
        state.step += 1
        state.commit()
    return state.model.weight.item()


train = hvd.elastic.run(steps)


def report(value):
    with open(f"{folder}/result{hvd.rank()}", "w") as file:
        json.dump(value, file)


hvd.init()
