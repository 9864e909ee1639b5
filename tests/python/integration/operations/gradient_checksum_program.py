"""step() compares the gradients of a rank with one thread and of a rank with four."""

import os

import hora.torch as hvd
import torch
from engine_threads import helpers

os.environ["HORA_THREADS"] = "4" if os.environ["RANK"] == "1" else "1"
hvd.init()
model = torch.nn.ParameterList(torch.zeros(200_000) for _ in range(8))
optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=1), model)


def backward():
    optimizer.zero_grad()
    sum(each.sum() for each in model).backward()


# Unequal checksums would raise here, because only one rank's version counter shows a change.
backward()
if hvd.rank() == 0:
    model[0].grad.mul_(1)
optimizer.step()
assert len(helpers()) == (3 if hvd.rank() == 1 else 0)

# Only the checksum reveals a write through .data. The ranks then average the gradients again.
for parameter in model:
    before = parameter[-1].item()
    backward()
    if hvd.rank() == 1:
        parameter.grad.data[-1] = 3
    optimizer.step()
    assert parameter[-1].item() == before - 2
print("done")
