"""Metrics that torchmetrics gathers from all ranks of a process group of hora."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from regression import HORARUN, needs, run

pytestmark = [pytest.mark.full, needs("torchmetrics")]


def measure() -> None:
    from torchmetrics import CatMetric, MeanMetric

    dist.init_process_group("hora")
    rank = dist.get_rank()
    mean = MeanMetric()
    seen = CatMetric()
    for value in range(rank, 5, 2):  # 0, 2, 4 on rank 0; 1, 3 on rank 1
        mean.update(value)
        seen.update(torch.tensor(float(value)))
    print(f"rank {rank}: {mean.compute():g} of {sorted(seen.compute().tolist())}")


def test_metric_covers_all_ranks(tmp_path):
    printed = run(HORARUN, __file__, tmp_path)
    for rank in range(2):
        assert f"rank {rank}: 2 of [0.0, 1.0, 2.0, 3.0, 4.0]" in printed


if __name__ == "__main__":
    measure()
