"""Lightning's DDP on hora, for both package names and every way of starting the ranks."""

from __future__ import annotations

import importlib
import re
import sys

import pytest
import torch
from regression import (
    ALONE,
    EXAMPLES,
    HORARUN,
    RATE,
    SAMPLES,
    STEPS,
    TORCHRUN,
    check_ranks,
    keep,
    make_data,
    make_model,
    needs,
    run,
)
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.full, needs("lightning")]


def train(folder: str, package: str, strategy: str, **options) -> None:
    lightning = importlib.import_module(package)

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model()

        def training_step(self, batch, _):
            inputs, targets = batch
            return torch.nn.functional.mse_loss(self.model(inputs), targets)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=RATE)

    if strategy == "hora":
        importlib.import_module(f"hora.integrations.{package.partition('.')[0]}")
    else:
        strategy = lightning.strategies.DDPStrategy(process_group_backend="hora")
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=strategy,
        max_epochs=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        **options,
    )
    module = Regression()
    trainer.fit(module, DataLoader(make_data(), batch_size=SAMPLES // 2))
    keep(module.model, folder)


@pytest.mark.parametrize(
    ("launcher", "argv"),
    [
        pytest.param(HORARUN, ("lightning.pytorch", "hora"), marks=pytest.mark.basic),
        (TORCHRUN, ("pytorch_lightning", "hora")),
        (ALONE, ("lightning.pytorch", "hora", "devices=2")),
        (ALONE, ("lightning.pytorch", "ddp", "devices=2")),
    ],
    ids=["horarun", "torchrun, old name", "started by Lightning", "DDPStrategy"],
)
def test_training_matches_a_single_process(tmp_path, launcher, argv):
    run(launcher, __file__, tmp_path, *argv)
    check_ranks(tmp_path)


def test_example(tmp_path):
    pytest.importorskip("sklearn")
    printed = run(HORARUN, str(EXAMPLES / "12_lightning.py"), tmp_path)
    assert float(re.search(r"2 ranks: ([\d.]+) of new digits", printed)[1]) >= 0.9


if __name__ == "__main__":
    given, name, chosen, *rest = sys.argv[1:]
    train(given, name, chosen, **({"devices": 2} if rest else {}))
