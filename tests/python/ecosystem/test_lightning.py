"""Lightning's strategies, for both package names and every way of starting the ranks."""

from __future__ import annotations

import importlib
import re
import sys

import pytest
import torch
from hora.errors import UsageError
from regression import (
    ALONE,
    EXAMPLES,
    HORARUN,
    RATE,
    SAMPLES,
    STEPS,
    TORCHRUN,
    check_ranks,
    horarun,
    keep,
    make_data,
    make_model,
    needs,
    run,
    run_cases,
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


@pytest.mark.basic
@pytest.mark.timeout(630)
def test_data_parallel_matches_a_single_process(tmp_path):
    run_cases("lightning_divided_cases.py", tmp_path)


def check_data_parallel_alone() -> None:
    """Runs on the only rank of a job that may restart."""
    lightning = importlib.import_module("lightning")
    importlib.import_module("hora.integrations.lightning")
    options = {"accelerator": "cpu", "devices": 2, "logger": False}
    trainer = lightning.Trainer(strategy="hora_data_parallel", **options)
    module = lightning.LightningModule()
    module.predict_step = lambda batch: batch
    with pytest.warns(UserWarning, match="has 2 devices, but uses only one.*horarun -np 2"):
        assert trainer.predict(module, DataLoader([7])) == [7]
    importlib.import_module("hora.recovery.lightning")
    with pytest.raises(UsageError, match=r"not HoraDataParallelStrategy\. Remove the import"):
        trainer.fit(module)


def test_data_parallel_starts_no_processes_and_rejects_recovery(tmp_path):
    printed = run(horarun("--max-restarts", "1", ranks=1), __file__, tmp_path)
    assert "restarting all ranks" not in printed


def test_example(tmp_path):
    pytest.importorskip("sklearn")
    printed = run(HORARUN, str(EXAMPLES / "12_lightning.py"), tmp_path)
    assert float(re.search(r"2 ranks: ([\d.]+) of new digits", printed)[1]) >= 0.9


if __name__ == "__main__" and len(sys.argv) == 2:
    check_data_parallel_alone()
elif __name__ == "__main__":
    given, name, chosen, *rest = sys.argv[1:]
    train(given, name, chosen, **({"devices": 2} if rest else {}))
