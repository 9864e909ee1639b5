"""Runs PyTorch's DDP and FSDP2 on the hora backend, and compares them with a single process.

    torchrun --nproc-per-node 2 examples/11_ddp_and_fsdp.py
    horarun -np 2 python examples/11_ddp_and_fsdp.py

The only hora-specific line is init_process_group("hora"). With DDP, every rank holds the whole
model. With FSDP2, every rank holds a shard of each layer, and a layer is gathered while it runs.
Both match a single process that trains on the samples of all ranks.
"""

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

STEPS = 50
BATCH_SIZE = 32  # the batch size is per rank


def make_model() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def shard(model: nn.Sequential) -> nn.Module:
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for layer in model:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def train(model: nn.Module, rank: int, size: int) -> list[float]:
    """Trains on this rank's shard of each batch and returns the losses."""
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16).float()
    labels = torch.tensor(digits.target)
    generator = torch.Generator().manual_seed(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    losses = []
    for _ in range(STEPS):
        batch = torch.randint(
            len(labels), (BATCH_SIZE * dist.get_world_size(),), generator=generator
        )
        indices = batch[rank::size]
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(pixels[indices]), labels[indices])
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
    return losses


def main() -> None:
    dist.init_process_group("hora")
    rank, size = dist.get_rank(), dist.get_world_size()
    baseline = torch.stack(train(make_model(), 0, 1))
    for name, wrap in {"DDP": DistributedDataParallel, "FSDP2": shard}.items():
        model = wrap(make_model())
        losses = torch.stack(train(model, rank, size))
        dist.all_reduce(losses, dist.ReduceOp.AVG)
        local = [p.to_local() if isinstance(p, DTensor) else p for p in model.parameters()]
        fraction = sum(p.numel() for p in local) / sum(p.numel() for p in model.parameters())
        if rank == 0:
            difference = (losses - baseline).abs().max()
            print(
                f"{name:5} loss {losses[0]:.3f} to {losses[-1]:.3f}, at most {difference:.1e} "
                f"from one process; each rank stores {fraction:.2f} of the model"
            )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
