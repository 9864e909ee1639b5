"""Trains a Lightning model with the hora strategy.

    pip install lightning scikit-learn
    horarun -np 2 python examples/12_lightning.py

Only the import and strategy="hora" are specific to hora. Lightning shards the data itself.
"""

import hora.integrations.lightning  # noqa: F401 - registers strategy="hora"
import torch
from lightning.pytorch import LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

EPOCHS = 5
BATCH_SIZE = 16  # the batch size is per rank


class Digits(LightningModule):
    """A classifier for handwritten digits."""

    def __init__(self) -> None:
        super().__init__()
        self.model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        pixels, labels = batch
        return nn.functional.cross_entropy(self.model(pixels), labels)

    def test_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        pixels, labels = batch
        accuracy = (self.model(pixels).argmax(1) == labels).float().mean()
        self.log("accuracy", accuracy, sync_dist=True)  # averaged over all ranks


def main() -> None:
    digits = load_digits()
    images = TensorDataset(torch.tensor(digits.data / 16).float(), torch.tensor(digits.target))
    train_set, test_set = random_split(images, [0.8, 0.2], torch.Generator().manual_seed(0))
    trainer = Trainer(
        accelerator="cpu",
        strategy="hora",
        max_epochs=EPOCHS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    model = Digits()
    trainer.fit(model, DataLoader(train_set, BATCH_SIZE, shuffle=True))
    (metrics,) = trainer.test(model, DataLoader(test_set, BATCH_SIZE), verbose=False)
    if trainer.is_global_zero:
        accuracy = metrics["accuracy"]
        print(f"{trainer.world_size} ranks: {accuracy:.3f} of new digits classified correctly")


if __name__ == "__main__":
    main()
