"""DDP on hora in a submitit job, with the environment variables that submitit sets."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from regression import ALONE, RATE, STEPS, check_ranks, keep, make_data, make_model, needs, run

pytestmark = [pytest.mark.full, needs("submitit")]


def train(folder: str) -> None:
    from submitit.helpers import TorchDistributedEnvironment

    TorchDistributedEnvironment().export(set_cuda_visible_devices=False)
    dist.init_process_group("hora")
    model = torch.nn.parallel.DistributedDataParallel(make_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=RATE)
    inputs, targets = make_data()[dist.get_rank() :: dist.get_world_size()]
    for _ in range(STEPS):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
    keep(model.module, folder)


def submit(folder: str) -> None:
    import submitit

    executor = submitit.LocalExecutor(Path(folder, "job"))
    executor.update_parameters(
        tasks_per_node=2, timeout_min=2, setup=[f"export PYTHONPATH={Path(__file__).parent}"]
    )
    executor.submit(train, folder).results()


def test_ranks_match_single_process(tmp_path):
    run(ALONE, __file__, tmp_path)
    check_ranks(tmp_path)


if __name__ == "__main__":
    submit(sys.argv[1])
