"""Three ranks train, and then the ranks 0 and 2 continue with the same model and optimizer."""

import os

import hora.torch as hvd
import torch

slot = int(os.environ["RANK"])
hvd.init()
model = torch.nn.Linear(1, 1, bias=False)
names = model.named_parameters()
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), names)


def numbers(ones):
    return ones * hvd.size() * 10 + hvd.rank()


if slot == 2:
    numbers = torch.compile(numbers, backend="eager")


def check(members):
    torch.nn.init.zeros_(model.weight)
    optimizer.zero_grad()
    model(torch.full((1, 1), 10.0**slot)).sum().backward()
    optimizer.step()
    mean = sum(10.0**member for member in members) / len(members)
    assert model.weight.item() == -mean, model.weight
    assert numbers(torch.ones(1)) == len(members) * 10 + members.index(slot)
    last = hvd.add_process_set([len(members) - 1])
    assert (last.process_set_id, last.included()) == (1, slot == 2)


check([0, 1, 2])
hvd.shutdown()
if slot != 1:
    hvd.init()
    check([0, 2])
