"""The manual's recipe for checkpoints restores the random numbers of a GPU."""

from __future__ import annotations

import os
from contextlib import suppress

import pytest
import torch
from support.package import manual
from torch import nn

pytestmark = pytest.mark.ranks(2)


def train(hvd, path, failing_epoch=None):
    """Runs the recipe with a model that has dropout, and returns the model's state."""

    def train_step(batch):
        if names["epoch"] == failing_epoch:
            raise InterruptedError
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()

    hvd.set_seed(0)
    model = nn.Sequential(nn.Dropout(), nn.Linear(8, 1)).cuda()
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.1), model)
    model = hvd.data_parallel(model)
    names = {"hvd": hvd, "torch": torch, "os": os, "path": str(path), "train_step": train_step}
    names |= {"model": model, "optimizer": optimizer, "loader": [torch.randn(8, 8).cuda()]}
    (block,) = [each for each in manual.python() if "gpu_random" in each.text]
    with suppress(InterruptedError):
        block.run(names)
    return model.state_dict()


def test_resumed_job_has_the_dropout_of_an_uninterrupted_one(hvd, tmp_path):
    expected = train(hvd, tmp_path / "whole.pt")
    train(hvd, tmp_path / "resumed.pt", failing_epoch=3)
    torch.testing.assert_close(train(hvd, tmp_path / "resumed.pt"), expected)
