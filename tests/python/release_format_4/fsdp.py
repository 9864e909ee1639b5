"""Trains an FSDP2 model with ``keep_in``, on any number of ranks.

Usage: horarun -np N python fsdp.py DIRECTORY STEPS [REPLICAS]

The script compares the result with the training of one process. Commit 36abdcb1 has written
"fsdp_keep_in" with 3 ranks and 2 steps. Do not regenerate that directory with a later version.
"""

from __future__ import annotations

import sys

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard


def make(mesh=None):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 7), nn.Tanh(), nn.Linear(7, 2)).double()
    if mesh is not None:
        fully_shard(model[0], mesh=mesh)
        fully_shard(model, mesh=mesh)
    averages = [item.detach().clone() for item in model.parameters()]
    return model, torch.optim.Adam(model.parameters(), lr=0.1), averages


def take_step(model, optimizer, averages, step, rows=slice(None)):
    batch = torch.randn(12, 3, generator=torch.Generator().manual_seed(step)).double()[rows]
    optimizer.zero_grad()
    (model(batch) - batch[:, :2]).square().mean().backward()
    optimizer.step()
    for average, parameter in zip(averages, model.parameters(), strict=True):
        average.lerp_(parameter.detach(), 0.5)


@hvd.elastic.run
def train(state, averages, steps):
    print(f"starts at step {state.step}")
    while state.step < steps:
        rows = slice(hvd.rank(), None, hvd.size())
        take_step(state.model, state.optimizer, averages, state.step, rows)
        state.step += 1
        state.commit()


def main(directory, steps, replicas="1"):
    """With 0 replicas the model is not sharded, and with several it uses hybrid sharding."""
    dist.init_process_group("hora")
    size, mesh = dist.get_world_size(), None
    if replicas == "1":
        mesh = init_device_mesh("cpu", (size,))
    elif replicas != "0":
        shape = int(replicas), size // int(replicas)
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    model, optimizer, averages = make(mesh)
    state = hvd.elastic.TorchState(model, optimizer, averages=averages, step=0)
    state.keep_in(directory, every=2)
    train(state, averages, int(steps))
    reference = make()
    for step in range(int(steps)):
        take_step(*reference, step)
    found = [item.full_tensor() if mesh else item for item in (*model.parameters(), *averages)]
    torch.testing.assert_close(found, [*reference[0].parameters(), *reference[2]])
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
