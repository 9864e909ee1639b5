"""The names that the README and the training guide assume, with their types. Never run."""

from __future__ import annotations

from typing import Any

import torch
from torch.utils.data import Dataset

Batch = list[torch.Tensor]


class Net(torch.nn.Module):
    pass


def download_dataset() -> None: ...
def train_step(batch: Batch) -> None: ...


def make_dataset() -> Dataset[Any]:
    raise NotImplementedError


def loss_of(first: torch.Tensor | Batch, targets: torch.Tensor | None = None) -> torch.Tensor:
    raise NotImplementedError


def make_batches() -> list[Batch]:
    raise NotImplementedError


dataset = make_dataset()
whole_batches = own_batches = make_batches()
class_weights = torch.ones(3)
path = "checkpoint.pt"
