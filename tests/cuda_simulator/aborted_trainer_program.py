"""A trainer whose NCCL backend of PyTorch times out and aborts, while all ranks stay alive.

Only rank 0 reads its GPU.
"""

import datetime
import os
import sys
import threading

import torch
import torch.distributed as dist
from hora.recovery.fingerprints import DataDigest
from hora.recovery.script_position import Position
from hora.recovery.training_call import TrainingCall

import cuda_simulator

dist.init_process_group("hora")
rank = dist.get_rank()
torch.cuda.set_device(rank)
call = TrainingCall({}, Position({}, is_seeded=True, is_ambiguous=False), torch.nn.Identity())
call.data = DataDigest(is_complete=True)
values = torch.ones(1, device="cuda")
if call.checkpoint:
    if rank == 0:
        print(torch.load(call.checkpoint / "values").item(), flush=True)
    dist.barrier(call._store._group)
    os._exit(0)


def save(directory):
    if rank == 0:
        torch.save(values.cpu(), directory / "values")


call.begin(0)
dist.all_reduce(values)
call.on_step_boundary(1, save)
dist.set_timeout(datetime.timedelta(seconds=1))
if rank == 1:
    cuda_simulator.hold(torch.cuda.current_stream())
dist.all_reduce(values.fill_(3))
try:
    call.on_step_boundary(2, save)
except RuntimeError as error:
    print(error, file=sys.stderr, flush=True)
if rank == 1:
    threading.Event().wait()  # rank 0 finishes its commit, and then fails the job
os._exit(1)
