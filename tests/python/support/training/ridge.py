"""Ridge regression with a known optimum, on data that is split over the ranks by label."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest
import torch


class Ridge:
    """The problem, with one entry of ``hessians`` and ``targets`` for each rank.

    Attributes:
        smoothness: steps of gradient descent longer than 2 / smoothness diverge.
    """

    def __init__(self, ranks: int) -> None:
        inputs, targets = _load_data()
        per_rank = len(inputs) // ranks
        parts = inputs[: per_rank * ranks].view(ranks, per_rank, -1)
        self.targets = (
            parts.mT.matmul(targets[: per_rank * ranks].view(ranks, per_rank, 1)) / per_rank
        )
        self.hessians = parts.mT.matmul(parts) / per_rank + torch.eye(parts.shape[-1])
        self.hessian = self.hessians.mean(0)
        self.best = torch.linalg.solve(self.hessian, self.targets.mean(0))
        self.smoothness = torch.linalg.eigvalsh(self.hessian).max().item()

    def gradient(self, rank: int, point: torch.Tensor) -> torch.Tensor:
        """Returns the gradient on one rank's data."""
        gradient = self.hessians[rank] @ point.double() - self.targets[rank]
        return gradient.to(point.dtype)

    def excess(self, point: torch.Tensor) -> float:
        """Returns the excess loss at ``point``, relative to the excess loss at zero."""
        distance = point.double() - self.best
        at_zero = self.best.T @ self.hessian @ self.best
        return (distance.T @ self.hessian @ distance / at_zero).item()


def _load_data() -> tuple[torch.Tensor, torch.Tensor]:
    """Returns the breast cancer data set's features and labels (1 or -1), sorted by label."""
    spec = find_spec("sklearn")
    if spec is None or spec.origin is None:
        pytest.skip("the data set requires scikit-learn")
    path = Path(spec.origin).parent / "datasets" / "data" / "breast_cancer.csv"
    lines = path.read_text().splitlines()[1:]
    rows = [list(map(float, line.split(","))) for line in lines]
    rows = torch.tensor(sorted(rows, key=lambda row: row[-1]), dtype=torch.float64)
    inputs = (rows[:, :-1] - rows[:, :-1].mean(0)) / rows[:, :-1].std(0)
    return torch.cat([inputs, torch.ones(len(rows), 1)], dim=1), rows[:, -1:] * 2 - 1
