"""An ordinary script of a library, which imports that library before PyTorch.

Usage: separate_program.py FOLDER LIBRARY [together]

With "together", the script has the setting with which the library uses both ranks on CPUs.
"""

from __future__ import annotations

import importlib
import sys


def run_accelerate(accelerate, together):
    return accelerate.Accelerator(cpu=together).num_processes


def run_transformers(transformers, together):
    from transformers_cases import Network, collate, make_rows

    arguments = transformers.TrainingArguments(
        "saved", use_cpu=together, max_steps=1, save_strategy="no", report_to="none"
    )
    transformers.Trainer(Network(), arguments, collate, make_rows()).train()
    return arguments.world_size


def run_lightning(lightning, together):
    import torch

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def forward(self, batch):
            return self.layer(batch)

        def training_step(self, batch, _):
            return self(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    model = Model()
    loader = torch.utils.data.DataLoader(torch.ones(2, 1))
    options = {"accelerator": "cpu", "barebones": True, "max_steps": 1}
    trainer = lightning.Trainer(devices=2 if together else "auto", **options)
    trainer.fit(model, loader)
    lightning.Trainer(devices=1, **options).predict(model, loader)  # on one device on purpose
    return trainer.world_size


def run_fabric(fabric, together):
    instance = fabric.Fabric(accelerator="cpu", devices=2 if together else "auto")
    instance.launch()
    return instance.world_size


PROGRAMS = {
    "accelerate": run_accelerate,
    "transformers": run_transformers,
    "lightning": run_lightning,
    "pytorch_lightning": run_lightning,
    "lightning.fabric": run_fabric,
    "lightning_fabric": run_fabric,
}

if __name__ == "__main__":
    library = sys.argv[2]
    size = PROGRAMS[library](importlib.import_module(library), "together" in sys.argv[3:])
    print(f"the library uses {size} of the ranks")
