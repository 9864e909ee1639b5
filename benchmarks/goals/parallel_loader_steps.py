"""Passes over a dataset with each kind of loader. The functions run on the ranks.

The models compute little, so a step consists of loading, communication and the loss.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import hora.torch as hvd
import numpy
import psutil
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, DistributedSampler, TensorDataset

from benchmarks.goals import models, scaling_steps, worker
from benchmarks.goals.loader_steps import BATCH_SIZE, BATCHES, endless
from benchmarks.goals.results import DDP_ON_GLOO, PARALLEL, PARALLEL_DIVIDED
from benchmarks.goals.worker import Call

CLASSIFICATION = "Classification"
LOSS_INSIDE = "Segmentation, loss inside the call"
LOSS_OUTSIDE = "Segmentation, loss outside the call"
TENSORS = "Tensors in memory"
ARROW = "Hugging Face dataset"
# The ranks come from a fork server, which would otherwise also be their default start method.
ONE_WORKER = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
CLASSES = 1000
PIXEL_CLASSES = 21  # as in Pascal VOC
_FEATURES = 8  # the numbers of an image that the classifier reads


@dataclass(frozen=True)
class Task:
    """What the ranks train on."""

    kind: str = CLASSIFICATION
    steps: int = 4  # of a pass
    rows: int = 32  # of each rank in a step
    pixels: int = 224  # the width and the height of the model's input


class Photographs(Dataset[Any]):
    """The JPEG files of a folder, repeated, with a random crop and flip and a normalization."""

    def __init__(self, folder: str, task: Task, length: int) -> None:
        self._paths = sorted(Path(folder).iterdir())
        self._task = task
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> tuple[torch.Tensor, Any]:
        from PIL import Image

        scale, left, top, flip = torch.rand(4).tolist()
        with Image.open(self._paths[index % len(self._paths)]) as image:
            side = (0.4 + 0.6 * scale) * image.height
            left, top = left * (image.width - side), top * (image.height - side)
            box = left, top, left + side, top + side
            crop = image.resize((self._task.pixels,) * 2, Image.Resampling.BILINEAR, box)
        pixels = torch.from_numpy(numpy.array(crop)).permute(2, 0, 1).contiguous()
        pixels = pixels.flip(2) if flip < 0.5 else pixels
        inputs = pixels.div(255).sub_(0.45).div_(0.225)
        if self._task.kind == CLASSIFICATION:
            return inputs, index % CLASSES
        return inputs, pixels[1].long() * PIXEL_CLASSES // 256


class Classifier(nn.Linear):
    """Has the results of a classifier, but reads only a few numbers of each image."""

    def __init__(self) -> None:
        super().__init__(_FEATURES, CLASSES)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return super().forward(images.flatten(1)[:, :_FEATURES])


class Segmenter(nn.Conv2d):
    """Classifies each pixel by its color. With targets, it returns the loss."""

    def __init__(self) -> None:
        super().__init__(3, PIXEL_CLASSES, 1)

    def forward(self, images: torch.Tensor, targets: torch.Tensor | None = None) -> torch.Tensor:
        scores = super().forward(images)
        if targets is None:
            return scores
        loss = cross_entropy(scores, targets)
        return hvd.batch_mean(loss, targets.numel()) if worker.hvd else loss


def make_loader(
    variant: str, dataset: Any, batch_size: int, divided: Any = 0, **options: Any
) -> DataLoader[Any]:
    """Returns a variant's shuffling loader. ``batch_size`` is that of all ranks together."""
    if variant == DDP_ON_GLOO:
        sampler = DistributedSampler(dataset, worker.size, worker.rank)
        return DataLoader(dataset, batch_size // worker.size, sampler=sampler, **options)
    loader = DataLoader(dataset, batch_size, shuffle=True, **options)
    if variant in (PARALLEL, PARALLEL_DIVIDED):
        return hvd.parallel_loader(loader, divided if variant == PARALLEL_DIVIDED else None)
    return loader


def prepare(task: Task, variant: str, folder: str) -> None:
    """Selects a whole pass as the step, so that the workers load nothing outside of it."""
    torch.manual_seed(0)
    module = Classifier() if task.kind == CLASSIFICATION else Segmenter()
    model, optimizer = scaling_steps.distribute(module, models.SGD(module.parameters()))
    batch_size = task.rows * worker.size
    dataset = Photographs(folder, task, task.steps * batch_size)
    divided = [0, 1] if task.kind == LOSS_INSIDE else 0
    loader = make_loader(variant, dataset, batch_size, divided, **ONE_WORKER)
    # The last batch outlives its pass. hora's cache of outputs would otherwise lose a buffer after
    # every few steps, which in a real job happens once in an epoch.
    images = targets = None

    def train() -> None:
        nonlocal images, targets
        for images, targets in loader:
            optimizer.zero_grad()
            if task.kind == LOSS_INSIDE:
                model(images, targets).backward()
            else:
                cross_entropy(model(images), targets).backward()
            optimizer.step()

    scaling_steps.select_training(train, module)


def _workers_cpu_s() -> float:
    workers = (psutil.Process(each.pid) for each in multiprocessing.active_children())
    return sum(sum(each.cpu_times()[:2]) for each in workers)


def run_at(start: float) -> scaling_steps.Sample:
    """Like ``scaling_steps.run_at``, with the CPU time of the loader's workers."""
    before = _workers_cpu_s()
    sample = scaling_steps.run_at(start)
    return replace(sample, cpu_s=sample.cpu_s + _workers_cpu_s() - before)


def peak_megabytes() -> float:
    """Returns the sum of the peaks of resident memory of this rank and its worker."""
    (child,) = multiprocessing.active_children()
    texts = (Path(f"/proc/{pid}/status").read_text() for pid in (os.getpid(), child.pid))
    return sum(int(re.search(r"VmHWM:\s*(\d+)", text)[1]) for text in texts) * 1024 / 1e6


@functools.lru_cache(maxsize=1)
def _dataset_in_memory(source: str) -> Any:
    generator, samples = torch.Generator().manual_seed(0), BATCHES * BATCH_SIZE
    inputs = torch.randn(samples, 64, generator=generator)
    labels = torch.randint(10, (samples,), generator=generator)
    if source == TENSORS:
        return TensorDataset(inputs, labels)
    import datasets

    columns = {"inputs": inputs.numpy(), "labels": labels.numpy()}
    return datasets.Dataset.from_dict(columns).with_format("torch")


def next_batch(variant: str, source: str) -> Call:
    """Returns a call that takes the next small batch, without workers."""
    divided = 0 if source == TENSORS else "inputs"
    generator = torch.Generator().manual_seed(0)
    dataset = _dataset_in_memory(source)
    loader = make_loader(variant, dataset, BATCH_SIZE, divided, generator=generator)
    return functools.partial(next, endless(loader))
