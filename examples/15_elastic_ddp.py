"""Trains with DDP or FSDP2 in an elastic job, and loses a rank on the way.

    horarun -np 2 --min-np 2 python examples/15_elastic_ddp.py
    horarun -np 2 --min-np 2 python examples/15_elastic_ddp.py --fsdp
    horarun -np 3 --min-np 2 python examples/15_elastic_ddp.py

The last rank kills itself in the middle of the training. The other processes roll back to their
last commit and continue. If --min-np equals the number of ranks, they wait for a replacement, and
the final loss is that of a run with --no-failure.
"""

import argparse
import os
import signal

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

STEPS = 60
FAILING_STEP = 30
BATCH_SIZE = 48  # the batch size is for all ranks together

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--fsdp", action="store_true", help="use FSDP2 instead of DDP")
parser.add_argument("--no-failure", action="store_true", help="do not kill a rank")
args = parser.parse_args()

dist.init_process_group("hora")
torch.manual_seed(1)
inputs = torch.randn(STEPS, BATCH_SIZE, 16)
labels = inputs[..., :4].argmax(-1)
model: nn.Module = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 4))
if args.fsdp:
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
state = hvd.elastic.TorchState(model, optimizer, step=0)


@hvd.elastic.run
def train(state: hvd.elastic.TorchState) -> float:
    rank, size = dist.get_rank(), dist.get_world_size()  # these may change between calls
    if rank == 0:
        print(f"training from step {state.step} on {size} ranks")
    fails = state.step == 0 and rank == size - 1 and not args.no_failure
    while state.step < STEPS:
        if fails and state.step == FAILING_STEP:
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        outputs = model(inputs[state.step, rank::size])
        nn.functional.cross_entropy(outputs, labels[state.step, rank::size]).backward()
        optimizer.step()
        state.step += 1
        state.commit()
    model.eval()
    with torch.no_grad():
        return nn.functional.cross_entropy(model(inputs[0]), labels[0]).item()


loss = train(state)
if dist.get_rank() == 0:
    print(f"final loss {loss!r}")
dist.destroy_process_group()
