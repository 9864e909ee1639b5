"""The start of programs in which the GPU of the last rank stops before the allreduce of one step.

The hosts may run ahead. test_jobs.py appends the training loop.
"""

import os
import threading

import hora.torch as hvd
import torch

import cuda_simulator

hvd.init()
device = hvd.set_device()
torch.manual_seed(0)
model = torch.nn.Linear(4, 4).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, check_replicas=False)  # step 2 would wait
inputs = torch.zeros(2, 4, device=device)
stream = torch.cuda.current_stream()
path = os.environ["FILE"]
is_last = hvd.rank() == hvd.size() - 1


def train_step(step, lags):
    if lags:
        cuda_simulator.hold(stream)
    optimizer.zero_grad()
    model(inputs + hvd.rank() + step).square().mean().backward()
    optimizer.step()


def after(seconds, function, *arguments):
    timer = threading.Timer(seconds, function, arguments)
    timer.daemon = True
    timer.start()


def finish_kernel():
    torch.cuda.set_device(device)
    cuda_simulator.release(stream)
