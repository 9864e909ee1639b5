"""Trains on ranks with different amounts of data, and matches single-process training.

    horarun -np 2 python examples/04_uneven_data.py

Each rank weights its gradient by the number of samples in its batch. A rank that has run out of
data uses weight 0, so it does not affect the average.
"""

import hora.torch as hvd
import torch
from torch import nn

BATCH_SIZE = 16
LR = 0.1


def make_data(rank: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the inputs and targets of a rank: 200 // (rank + 1) samples."""
    generator = torch.Generator().manual_seed(rank)
    inputs = torch.randn(200 // (rank + 1), 4, generator=generator)
    return inputs, inputs @ torch.tensor([[1.0], [-2.0], [3.0], [0.5]]) + rank


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(4, 1)


def train_distributed(*, weighted: bool) -> nn.Module:
    """Trains for one epoch on the data of all ranks."""
    model = make_model()
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), LR), model)
    inputs, targets = make_data(hvd.rank())
    for start in range(0, len(make_data(0)[0]), BATCH_SIZE):
        batch = slice(start, start + BATCH_SIZE)
        optimizer.zero_grad()
        if weighted:
            optimizer.set_weight(len(inputs[batch]))
        if len(inputs[batch]) or not weighted:  # only a rank with weight 0 may skip the pass
            nn.functional.mse_loss(model(inputs[batch]), targets[batch]).backward()
        optimizer.step()
    return model


def train_single_process() -> nn.Module:
    """Trains for one epoch in this process, on the concatenated batches of all ranks."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), LR)
    datasets = [make_data(rank) for rank in range(hvd.size())]
    for start in range(0, len(datasets[0][0]), BATCH_SIZE):
        batch = slice(start, start + BATCH_SIZE)
        optimizer.zero_grad()
        inputs = torch.cat([inputs[batch] for inputs, _ in datasets])
        targets = torch.cat([targets[batch] for _, targets in datasets])
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    return model


def max_difference(model: nn.Module, other: nn.Module) -> float:
    pairs = zip(model.parameters(), other.parameters(), strict=True)
    return max(float((a - b).detach().abs().max()) for a, b in pairs)


def main() -> None:
    hvd.init()
    baseline = train_single_process()
    with_weights = max_difference(train_distributed(weighted=True), baseline)
    without_weights = max_difference(train_distributed(weighted=False), baseline)
    hvd.print_rank0(
        f"{hvd.size()} ranks against 1 process on all samples: largest parameter difference "
        f"{with_weights:.1e} with weights, {without_weights:.1e} without"
    )


if __name__ == "__main__":
    main()
