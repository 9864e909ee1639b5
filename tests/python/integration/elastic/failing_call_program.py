"""One rank raises in a divided call of an elastic job, and the script does not catch the error.

Usage: failing_call_program.py FOLDER ONCE|ALWAYS

With ONCE, the forward pass fails in step 2, the backward pass in step 4, and a backward pass inside
no_sync() in step 6. With ALWAYS, the rank that has the batch's last row fails in step 2.
"""

import copy
import sys
from pathlib import Path

import hora.torch as hvd
import torch

FOLDER, RECURS = Path(sys.argv[1]), sys.argv[2] == "ALWAYS"


def fail_once(place, step):
    marker = FOLDER / place
    if state.step == step and hvd.rank() == hvd.size() - 1 and (RECURS or not marker.exists()):
        marker.touch()
        raise RuntimeError(f"device fault in {place}")


def forward(inputs, place, step):
    fail_once("forward", 2)
    outputs = model(inputs)
    outputs.register_hook(lambda _: fail_once(place, step))
    return outputs


@hvd.elastic.run
def train(state):
    while state.step < len(batches):
        optimizer.zero_grad()
        first, second = batches[state.step]
        with optimizer.no_sync():
            hvd.data_parallel(forward)(first, "no_sync", 6).square().mean().backward()
        hvd.data_parallel(forward)(second, "backward", 4).square().mean().backward()
        optimizer.step()
        state.step += 1
        state.commit()


hvd.init()
hvd.set_seed(0)
batches, model = torch.randn(8, 2, 6, 4), torch.nn.Linear(4, 2)
single = copy.deepcopy(model)
optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.1), model)
state = hvd.elastic.TorchState(model, optimizer, step=0)
train(state)

plain = torch.optim.SGD(single.parameters(), 0.1)
for step in batches:
    plain.zero_grad()
    sum(single(each).square().mean() for each in step).backward()
    plain.step()
torch.testing.assert_close(model.state_dict(), single.state_dict())
print("equal")
