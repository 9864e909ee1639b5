"""Oversamples rare classes with PyTorch's WeightedRandomSampler, as one process would.

    horarun -np 2 python examples/06_rare_classes.py

The training set has 8 images of each digit from 5 to 9, and over 100 of each other digit. Without
weighted sampling, the model learns to predict only 0 to 4.
"""

import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

EPOCHS = 4
BATCH_SIZE = 32
TEST_SIZE = 450
RARE_COUNT = 8
FIRST_RARE = 5


def load_data() -> tuple[TensorDataset, TensorDataset]:
    """Returns an imbalanced training set and a test set of the rare digits."""
    digits = load_digits()
    images = TensorDataset(torch.tensor(digits.data / 16).float(), torch.tensor(digits.target))
    labels = images.tensors[1]
    by_digit = [
        (labels[TEST_SIZE:] == digit).nonzero().flatten() + TEST_SIZE for digit in range(10)
    ]
    kept = torch.cat(
        [*by_digit[:FIRST_RARE], *(indices[:RARE_COUNT] for indices in by_digit[FIRST_RARE:])]
    )
    rare = (labels[:TEST_SIZE] >= FIRST_RARE).nonzero().flatten()
    return TensorDataset(*images[kept]), TensorDataset(*images[rare])


def train(loader: DataLoader, test_set: TensorDataset) -> float:
    """Trains on all ranks and returns the test accuracy."""
    hvd.set_seed(1)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    optimizer = hvd.wrap_optimizer(optimizer, model)
    model = hvd.data_parallel(model)
    for _ in range(EPOCHS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
    pixels, labels = test_set.tensors
    return float((model(pixels).argmax(1) == labels).float().mean())


def main() -> None:
    hvd.init()
    train_set, test_set = load_data()
    labels = train_set.tensors[1]
    sampler = WeightedRandomSampler(1 / labels.bincount()[labels], num_samples=len(labels))
    balanced = train(DataLoader(train_set, BATCH_SIZE, sampler=sampler), test_set)
    unweighted = train(DataLoader(train_set, BATCH_SIZE, shuffle=True), test_set)
    hvd.print_rank0(
        f"accuracy on the rare digits: {balanced:.2f} with weights, {unweighted:.2f} without"
    )


if __name__ == "__main__":
    main()
