"""Trains two groups of ranks that synchronize rarely, as suits a slow network (DiLoCo).

    horarun -H host1:2,host2:2 python examples/03_two_groups.py
    horarun -np 4 python examples/03_two_groups.py

Each group is one host, or half of the ranks of a single host. Within a group, the ranks average
their gradients in every step. The groups average their parameter updates only every 20 steps, which
sends a twentieth of the bytes and reaches the same loss.
"""

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

STEPS = 200
SYNC_EVERY = 20
PART_SIZE = 16  # samples per rank and step
TEST_SIZE = 450


def outer(parameters: list[torch.Tensor]) -> torch.optim.Optimizer:
    """Returns the outer optimizer, which treats the mean parameter update as a gradient."""
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.6, nesterov=True)


def train(group: hvd.ProcessSet, algorithm: hvd.Strategy) -> float:
    """Trains a digit classifier and returns its test loss."""
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16).float()
    labels = torch.tensor(digits.target)
    hvd.set_seed(1)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    # LocalSGD averages parameters instead of gradients, so wrap_optimizer does not apply.
    optimizer = hvd.DistributedOptimizer(
        torch.optim.Adam(model.parameters(), lr=0.003),
        model.named_parameters(),
        algorithm=algorithm,
    )
    hvd.broadcast_parameters(model, root_rank=0)
    train_set = TensorDataset(pixels[TEST_SIZE:], labels[TEST_SIZE:])
    batch_size = PART_SIZE * hvd.size()  # the averages below assume equal parts
    sampler = RandomSampler(train_set, num_samples=STEPS * batch_size)
    for inputs, targets in hvd.wrap_loader(DataLoader(train_set, batch_size, sampler=sampler)):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        gradients = [parameter.grad for parameter in model.parameters()]
        hvd.grouped_allreduce_(gradients, name="group_gradients", process_set=group)
        optimizer.step()
    optimizer.flush()  # synchronizes the model across all ranks
    with torch.no_grad():
        return nn.functional.cross_entropy(model(pixels[:TEST_SIZE]), labels[:TEST_SIZE]).item()


def main() -> None:
    hvd.init()
    if hvd.size() < 2:
        raise SystemExit("this example needs at least 2 ranks: run it with horarun -np 2")
    half = hvd.size() // 2
    groups = [hvd.add_process_set(range(half)), hvd.add_process_set(range(half, hvd.size()))]
    group = groups[hvd.rank() >= half]
    diloco_loss = train(group, hvd.LocalSGD(every=SYNC_EVERY, outer=outer))
    baseline_loss = train(group, hvd.LocalSGD(every=1))
    hvd.print_rank0(
        f"loss {diloco_loss:.4f} with {STEPS // SYNC_EVERY} exchanges between the groups, "
        f"{baseline_loss:.4f} with {STEPS}"
    )


if __name__ == "__main__":
    main()
