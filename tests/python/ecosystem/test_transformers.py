"""The Trainer of Hugging Face's transformers on a process group of hora."""

from __future__ import annotations

import re
import sys

import pytest
import torch
import torch.distributed as dist
from regression import (
    EXAMPLES,
    HORARUN,
    RATE,
    SAMPLES,
    STEPS,
    check_ranks,
    horarun,
    keep,
    make_data,
    make_model,
    needs,
    run,
)

pytestmark = [pytest.mark.full, needs("transformers", "accelerate")]


class Regression(torch.nn.Module):
    """A model that returns its loss, as Trainer requires."""

    def __init__(self) -> None:
        super().__init__()
        self.model = make_model()

    def forward(self, inputs, targets):
        return {"loss": torch.nn.functional.mse_loss(self.model(inputs), targets)}


def train(folder: str) -> None:
    from transformers import Trainer, TrainingArguments

    dist.init_process_group("hora")
    module = Regression()
    trainer = Trainer(
        module,
        TrainingArguments(
            folder,
            use_cpu=True,
            max_steps=STEPS,
            per_device_train_batch_size=SAMPLES // 2,
            optim="sgd",
            learning_rate=RATE,
            lr_scheduler_type="constant",
            max_grad_norm=0,
            save_strategy="no",
            report_to="none",
        ),
        train_dataset=[{"inputs": one, "targets": other} for one, other in make_data()],
    )
    trainer.train()
    keep(module.model, folder)


def test_ranks_match_single_process(tmp_path):
    run(HORARUN, __file__, tmp_path)
    check_ranks(tmp_path)


@pytest.mark.timeout(300)
@pytest.mark.allow_stderr("PeerFailedError")
def test_restart_example_equals_an_uninterrupted_run(tmp_path):
    pytest.importorskip("sklearn")
    launcher = horarun("--replace-gloo", "--max-restarts", "1")
    script = str(EXAMPLES / "18_trainer_restarts.py")
    result = r"2 ranks: ([\d.]+) of new digits"
    whole, killed = (run(launcher, script, tmp_path, *x) for x in ([], ["--kill-at", "50"]))
    assert "SIGKILL" in killed
    assert float(re.search(result, killed)[1]) == float(re.search(result, whole)[1]) >= 0.85


if __name__ == "__main__":
    train(sys.argv[1])
