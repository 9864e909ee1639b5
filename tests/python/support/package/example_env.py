"""The variables that code examples in the docs assume: a model, an optimizer, data and so on."""

from __future__ import annotations

import copy
import math
import os
import random
import re
from collections import OrderedDict
from pathlib import Path
from typing import Any

import numpy
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Subset, TensorDataset

from support.package.example_models import example_models

SAMPLES = 64
INPUTS = 4
CLASSES = 3
_BUILDS_OPTIMIZER = "DistributedOptimizer|wrap_optimizer|not wrapped"


class Net(nn.Sequential):
    """A small model with the layer names that the examples use."""

    def __init__(self) -> None:
        layers = {
            "embed": nn.Linear(INPUTS, 8),
            "norm": nn.BatchNorm1d(8),
            "head": nn.Linear(8, CLASSES),
        }
        super().__init__(OrderedDict(layers))


class ExampleEnv:
    """The environment of one example. ``names`` is its fresh global namespace."""

    def __init__(self, hvd: Any, text: str, folder: Path) -> None:
        import hora

        rank = hvd.rank()
        if "hvd.add_process_set([2, 3])" in text:  # neighbors read the same samples
            rank //= 2
        is_model_parallel = "parallelize_module" in text
        is_divided = "hvd.data_parallel" in text
        if is_model_parallel or is_divided:  # all ranks read the same samples
            rank = 0
        # An example that builds its optimizer must also give all ranks the same weights.
        has_own_weights = re.search(r"broadcast_parameters\(model|wrap_opt|DistributedOpt", text)
        torch.manual_seed(rank if has_own_weights else 0)
        model: nn.Module = Net()
        if is_model_parallel:
            model = nn.Sequential(nn.Linear(INPUTS, 8), nn.ReLU(), nn.Linear(8, CLASSES))
        generator = torch.Generator().manual_seed(rank)
        rows = 2 * hvd.size() if is_divided else 4 + rank  # BatchNorm needs two on each rank
        batches = [torch.randn(rows, INPUTS, generator=generator) for _ in range(3 + rank)]
        inputs = batches[0]
        if "set_weight" in text:  # len() of a loader's batch counts its fields
            batches = [[each, torch.arange(len(each)) % CLASSES] for each in batches]
        labels = torch.arange(SAMPLES) % CLASSES
        samples = torch.randn(SAMPLES, INPUTS, generator=torch.Generator().manual_seed(0))
        dataset = TensorDataset(samples, labels)
        self.names: dict[str, Any] = {
            "__name__": "manual", "hora": hora, "hvd": hvd, "torch": torch,
            "copy": copy, "numpy": numpy, "math": math, "os": os, "random": random,
            "DataLoader": DataLoader, "train_set": dataset,
            "DistributedDataParallel": DistributedDataParallel,
            "Net": Net, "model": model, "original": copy.deepcopy(model),
            "optimizer": torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9),
            "dataset": dataset, "labels": labels, "counts": torch.bincount(labels),
            "val_set": Subset(dataset, range(13)), "download_dataset": lambda: None,
            "make_dataset": lambda: dataset,
            "loader": DataLoader(dataset, batch_size=16, shuffle=True),
            "sampler": hvd.elastic.ElasticSampler(dataset),
            "batches": batches, "own_batches": batches, "batch": batches[0], "inputs": inputs,
            "targets": torch.randint(CLASSES, (len(inputs),), generator=generator),
            "loss_of": self.loss_of, "train_step": self.train_step, "make_model": self.make_model,
            "accuracy": 0.5, "epoch": 3, "path": str(folder / "checkpoint.pt"),
            "values": torch.full((1_000_000,), rank + 1.0), "tensor": torch.full((3,), rank + 1.0),
        }  # fmt: skip
        if is_divided:
            self.names |= example_models()
        if "def total_loss" in text:
            self.names["samples"] = list(DataLoader(Subset(dataset, range(17))))
            model.eval()  # BatchNorm cannot train on one sample
        if "plot_random_samples" in text:
            hvd.set_seed(0)
            plotted = self.names["plotted"] = []
            self.names["plot_random_samples"] = lambda: plotted.extend(
                [random.random(), numpy.random.random(), torch.rand(())]
            )
        if "old_path" in text:
            weights = nn.DataParallel(Net()).state_dict()
            self.names |= {"old_path": str(folder / "old.pt"), "old_weights": weights}
            hvd.save_on_primary(weights, self.names["old_path"])
        # assumes a wrapped optimizer
        if "optimizer" in text and not re.search(_BUILDS_OPTIMIZER, text):
            self.names["optimizer"] = hvd.wrap_optimizer(self.names["optimizer"], model)
        if "wrap_loader(loader" not in text and not is_divided:
            self.names["loader"] = hvd.wrap_loader(self.names["loader"])
        self._batches = batches
        self.names["loss"] = self.loss_of(batches[0])

    def move_to_gpu(self) -> None:
        """Moves the model to the GPU and adds the names that the stream and graph examples use."""
        model = self.names["model"].cuda()
        self._batches = [batch.cuda() for batch in self._batches]
        images, labels = self._batches[0], self.names["targets"].cuda()
        side = torch.cuda.Stream()
        used = []
        with torch.cuda.stream(side):  # PyTorch requires a warm-up pass before a capture
            self.loss_of(model(images), labels).backward()
        gradient = torch.ones(3, device="cuda")
        torch.cuda.synchronize()
        model.zero_grad(set_to_none=True)
        self.names |= {
            "images": images, "labels": labels, "graph": torch.cuda.CUDAGraph(),
            "side": side, "other": torch.cuda.Stream(), "gradient": gradient,
            "use": lambda result: used.append(result.cpu()), "used": used,
        }  # fmt: skip

    def loss_of(self, first: Any, targets: torch.Tensor | None = None) -> torch.Tensor:
        """Returns the loss of a batch, of model outputs, or of outputs and targets."""
        if targets is not None:
            return nn.functional.cross_entropy(first, targets)
        batch = first[0] if isinstance(first, list) else first
        scores = batch if batch.requires_grad else self.names["model"](batch)
        return scores.square().mean()

    def make_model(self) -> tuple[nn.Module, torch.optim.Optimizer]:
        """Returns the initial model and optimizer."""
        return self.names["model"], self.names["optimizer"]

    def train_step(self, batch: Any = None) -> None:
        """Runs one step of the current model and optimizer on this rank's data."""
        optimizer = self.names["optimizer"]
        optimizer.zero_grad()
        for _ in range(getattr(optimizer, "backward_passes_per_step", 1)):
            self.loss_of(self._batches[0] if batch is None else batch).backward()
        optimizer.step()

    def parameters(self) -> torch.Tensor:
        """Returns the optimizer's parameters as one flat tensor."""
        groups = self.names["optimizer"].param_groups
        return torch.cat([each.detach().flatten() for one in groups for each in one["params"]])
