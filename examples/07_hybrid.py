"""Combines tensor parallelism within a host with data parallelism across hosts.

    horarun -H host1:2,host2:2 python examples/07_hybrid.py
    horarun -np 4 python examples/07_hybrid.py

Each pair of adjacent ranks, which share a host, holds one replica of the model: each rank has half
of the hidden units, and the pair sums its outputs. Ranks that hold the same half average their
gradients, so each rank sends half of the model. The losses match single-process training.
"""

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

SHARDS = 2
WIDTH = 128
STEPS = 50
BATCH_SIZE = 64


class ShardedMLP(nn.Module):
    """One shard of a two-layer MLP. The outputs of all shards sum to the output of the model."""

    def __init__(self, shard: int = 0, shards: int = 1) -> None:
        super().__init__()
        torch.manual_seed(1)
        layers = nn.Linear(64, WIDTH), nn.Linear(WIDTH, 10)
        units = slice(shard * WIDTH // shards, (shard + 1) * WIDTH // shards)
        self.weight1 = nn.Parameter(layers[0].weight[units].detach().clone())
        self.bias1 = nn.Parameter(layers[0].bias[units].detach().clone())
        self.weight2 = nn.Parameter(layers[1].weight[:, units].detach().clone())
        # Only shard 0 has the output bias, because the sum must include it once.
        self.bias2 = nn.Parameter(layers[1].bias.detach().clone()) if shard == 0 else None

    def forward(self, pixels: torch.Tensor) -> torch.Tensor:
        hidden = nn.functional.linear(pixels, self.weight1, self.bias1).relu()
        return nn.functional.linear(hidden, self.weight2, self.bias2)


def make_loader() -> DataLoader:
    """Returns a loader with a fixed seed, because the shards of a replica need the same samples."""
    digits = load_digits()
    dataset = TensorDataset(torch.tensor(digits.data / 16).float(), torch.tensor(digits.target))
    generator = torch.Generator().manual_seed(0)
    sampler = RandomSampler(dataset, num_samples=STEPS * BATCH_SIZE, generator=generator)
    return DataLoader(dataset, BATCH_SIZE, sampler=sampler)


def train_distributed() -> tuple[list[float], int]:
    """Returns the losses and the number of gradient elements that each rank averages per step."""
    replicas = hvd.size() // SHARDS
    shard = hvd.rank() % SHARDS
    # Every rank must create all process sets, in the same order.
    tensor_parallel_sets = [
        hvd.add_process_set(range(SHARDS * r, SHARDS * (r + 1))) for r in range(replicas)
    ]
    data_parallel_sets = [hvd.add_process_set(range(p, hvd.size(), SHARDS)) for p in range(SHARDS)]
    replica = hvd.rank() // SHARDS
    model = ShardedMLP(shard, SHARDS)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer = hvd.wrap_optimizer(optimizer, model, process_set=data_parallel_sets[shard])
    # The loader divides each batch among the optimizer's process set: one part for each replica.
    loader = hvd.wrap_loader(make_loader(), optimizer)
    losses = []
    for pixels, labels in loader:
        optimizer.zero_grad()
        scores = hvd.allreduce(
            model(pixels), name="scores", op=hvd.Sum, process_set=tensor_parallel_sets[replica]
        )
        sample_losses = nn.functional.cross_entropy(scores, labels, reduction="none")
        # Every shard computes this loss, and the backward pass of allreduce sums their gradients.
        (sample_losses.mean() / SHARDS).backward()
        optimizer.step()
        losses.append(loader.gather(sample_losses).mean().item())
    return losses, sum(parameter.numel() for parameter in model.parameters())


def train_single_process() -> tuple[list[float], int]:
    model = ShardedMLP()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    losses = []
    for pixels, labels in make_loader():
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(pixels), labels)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses, sum(parameter.numel() for parameter in model.parameters())


def main() -> None:
    hvd.init()
    if hvd.size() % SHARDS:
        raise SystemExit(f"the number of ranks must be a multiple of {SHARDS}: use horarun -np 4")
    losses, shard_numel = train_distributed()
    baseline, total_numel = train_single_process()
    difference = max(abs(a - b) for a, b in zip(losses, baseline, strict=True))
    hvd.print_rank0(
        f"loss {losses[0]:.3f} to {losses[-1]:.3f}, at most {difference:.1e} from one process; "
        f"each rank averages {shard_numel / total_numel:.2f} of the gradients"
    )


if __name__ == "__main__":
    main()
