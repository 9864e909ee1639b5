"""Elastic training in which the last rank dies during an allreduce.

That rank enqueues the allreduce behind a held kernel. The other ranks have enqueued the allreduce
too, so their streams wait until hora aborts the communicator.
"""

import os
import signal
import time

import hora.torch as hvd
import torch

import cuda_simulator

hvd.init()
device = hvd.set_device()
torch.manual_seed(0)
model = torch.nn.Linear(4, 4).to(device)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9))
state = hvd.elastic.TorchState(model, optimizer, step=0)
inputs = torch.zeros(2, 4, device=device)
marker = os.environ["MARKER"]


def die_once_during_an_allreduce():
    values = torch.ones(4, device=device)
    dies = hvd.rank() == hvd.size() - 1 and not os.path.exists(marker)
    if dies:
        open(marker, "w").close()
        cuda_simulator.hold(torch.cuda.current_stream())
    batches = hvd.metrics()["batches"]
    handle = hvd.allreduce_async_(values, name="last")
    if dies:
        while hvd.metrics()["batches"] == batches:
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    handle.wait().tolist()


@hvd.elastic.run
def train(state):
    while state.step < 4:
        optimizer.zero_grad()
        model(inputs + hvd.rank() + state.step).square().mean().backward()
        optimizer.step()
        if state.step == 2:
            die_once_during_an_allreduce()
        state.step += 1
        state.commit()


train(state)
if hvd.rank() == 0:
    print(model.weight.tolist())
