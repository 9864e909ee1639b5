"""The names that the README and the guides to training assume, with their types. Never run."""

from __future__ import annotations

import torch
from torch.utils.data import TensorDataset

Batch = list[torch.Tensor]


class Net(torch.nn.Module):
    pass


def download_dataset() -> None: ...
def plot_random_samples() -> None: ...
def train_step(batch: Batch) -> None: ...


def make_dataset() -> TensorDataset:
    raise NotImplementedError


def loss_of(first: torch.Tensor | Batch, targets: torch.Tensor | None = None) -> torch.Tensor:
    raise NotImplementedError


def make_batches() -> list[Batch]:
    raise NotImplementedError


dataset = make_dataset()
own_batches = samples = make_batches()
language_model = translator = encoder = detector = Net()
input_ids = attention_mask = sequences = torch.ones(3)
tokens = {"labels": input_ids}
images = [sequences]
path = old_path = "checkpoint.pt"
