"""Searches for a learning rate on ranks that run as Ray actors.

    pip install ray scikit-learn
    python examples/13_ray.py

The actors run on this machine or in the cluster at RAY_ADDRESS, and are reused for all trials. Each
call of run() initializes hora on them, trains a model, and returns the result of every rank.
"""

import hora.ray
import hora.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

RANKS = 2
EPOCHS = 3
BATCH_SIZE = 32
TEST_SIZE = 450


def train(lr: float) -> float:
    """Runs on each rank. Trains a digit classifier and returns its test accuracy."""
    hvd.init()
    digits = load_digits()
    pixels = torch.tensor(digits.data / 16).float()
    labels = torch.tensor(digits.target)
    hvd.set_seed(1)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9)
    optimizer = hvd.wrap_optimizer(optimizer, model)
    model = hvd.data_parallel(model)
    train_set = TensorDataset(pixels[TEST_SIZE:], labels[TEST_SIZE:])
    loader = DataLoader(train_set, BATCH_SIZE, shuffle=True)
    for _ in range(EPOCHS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
    return float((model(pixels[:TEST_SIZE]).argmax(1) == labels[:TEST_SIZE]).float().mean())


def main() -> None:
    with hora.ray.RayExecutor(RANKS) as executor:
        for lr in (0.0001, 0.001, 0.01, 0.1):
            accuracies = executor.run(train, [lr])
            print(f"learning rate {lr:6}: {accuracies[0]:.3f} of new digits classified correctly")


if __name__ == "__main__":
    main()
