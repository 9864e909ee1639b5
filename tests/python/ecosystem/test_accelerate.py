"""Accelerate on a process group of hora."""

from __future__ import annotations

import sys

import pytest
import torch
import torch.distributed as dist
from regression import (
    HORARUN,
    RATE,
    SAMPLES,
    STEPS,
    check_ranks,
    keep,
    make_data,
    make_model,
    needs,
    run,
)
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.full, needs("accelerate")]


def train(folder: str) -> None:
    from accelerate import Accelerator

    dist.init_process_group("hora")
    accelerator = Accelerator(cpu=True)
    model = make_model()
    model, optimizer, loader = accelerator.prepare(
        model,
        torch.optim.SGD(model.parameters(), lr=RATE),
        DataLoader(make_data(), batch_size=SAMPLES // 2, shuffle=True),
    )
    for _ in range(STEPS):
        for inputs, targets in loader:
            optimizer.zero_grad()
            accelerator.backward(torch.nn.functional.mse_loss(model(inputs), targets))
            optimizer.step()
    keep(accelerator.unwrap_model(model), folder)
    accelerator.end_training()


def test_ranks_match_single_process(tmp_path):
    run(HORARUN, __file__, tmp_path)
    check_ranks(tmp_path)


if __name__ == "__main__":
    train(sys.argv[1])
