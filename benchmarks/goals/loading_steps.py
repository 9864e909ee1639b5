"""Steps that load their batches in the training process. The functions run on the ranks."""

from __future__ import annotations

import itertools
import random
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import hora.torch as hvd
import numpy
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from benchmarks.goals import balance_models, models, scaling_steps
from benchmarks.goals.loader_steps import endless
from benchmarks.goals.results import DDP_ON_GLOO, PARALLEL, PARALLEL_DIVIDED, WRAPPED_LOADER
from benchmarks.goals.sentences import labeled_sentences

FILE_SIZE = 500, 375  # that of a typical image of ImageNet
FILES = 256
SENTENCES_PER_TEXT = 4

_loading_s: list[float] = []  # of each step
_outside_model_s: list[float] = []  # the time of each step's call, minus that of the model


@dataclass(frozen=True)
class Case:
    """ResNet-18 on JPEG files, or MiniLM on texts if ``pixels`` is 0."""

    pixels: int  # the width and the height of the model's input
    batch_size: int  # of all ranks together
    turns: int

    @property
    def name(self) -> str:
        data = f"ResNet-18, JPEG files at {self.pixels} pixels" if self.pixels else "MiniLM, texts"
        return f"{data}, batch {self.batch_size}"


def write_images(folder: str) -> None:
    """Writes JPEG files with random crops of the two photographs that scikit-learn contains."""
    from PIL import Image
    from sklearn.datasets import load_sample_images

    photographs = [Image.fromarray(each) for each in load_sample_images().images]
    generator = random.Random(0)
    width, height = FILE_SIZE
    for index, photograph in zip(range(FILES), itertools.cycle(photographs)):
        left = generator.randrange(photograph.width - width)
        top = generator.randrange(photograph.height - height)
        crop = photograph.crop((left, top, left + width, top + height))
        crop.save(Path(folder, f"{index}.jpg"), quality=90)


class _Images(Dataset[Any]):
    """Decodes in the dataset, because each rank of ``parallel_loader`` runs a ``collate_fn``."""

    def __init__(self, folder: str, pixels: int) -> None:
        self._paths = sorted(Path(folder).iterdir())
        self._size = pixels, pixels

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> tuple[tuple[torch.Tensor], int]:
        from PIL import Image

        with Image.open(self._paths[index]) as image:
            array = numpy.array(image.resize(self._size, Image.Resampling.BILINEAR))
        inputs = torch.from_numpy(array).permute(2, 0, 1).contiguous() / 127.5 - 1
        return (inputs,), int(self._paths[index].stem)


def _texts_and_collation() -> tuple[list[tuple[str, int]], Callable[..., Any]]:
    from transformers import AutoTokenizer

    checkpoint = balance_models.CHECKPOINTS[balance_models.ENCODER]
    tokenizer = AutoTokenizer.from_pretrained(checkpoint, local_files_only=True)
    groups = zip(*[iter(labeled_sentences())] * SENTENCES_PER_TEXT, strict=False)
    texts = [(" ".join(line for line, _ in group), group[0][1] % 2) for group in groups]

    def collate(samples: list[tuple[str, int]]) -> tuple[tuple[torch.Tensor, ...], torch.Tensor]:
        tokens = tokenizer([text for text, _ in samples], padding=True, return_tensors="pt")
        return (tokens.input_ids, tokens.attention_mask), torch.tensor([x for _, x in samples])

    return texts, collate


def prepare(case: Case, variant: str, folder: str) -> None:
    """Selects a step that loads the next batch. ``folder`` has the files of ``write_images``."""
    if case.pixels:
        torch.manual_seed(0)
        module = models.resnet18()
        optimizer = models.SGD(module.parameters())
        samples, collate = _Images(folder, case.pixels), None
    else:
        module = balance_models.load_model(balance_models.ENCODER, is_tiny=False)
        optimizer = balance_models.make_optimizer(module)
        samples, collate = _texts_and_collation()
    model, optimizer = scaling_steps.distribute(module, optimizer)
    sampler = DistributedSampler(samples, shuffle=False) if variant == DDP_ON_GLOO else None
    batch_size = case.batch_size // (sampler.num_replicas if sampler else 1)
    loader = DataLoader(samples, batch_size, sampler=sampler, collate_fn=collate, drop_last=True)
    if variant == WRAPPED_LOADER:
        loader = hvd.wrap_loader(loader, optimizer)
    elif variant != DDP_ON_GLOO:
        model = hvd.data_parallel(model)
    if variant in (PARALLEL, PARALLEL_DIVIDED):
        loader = hvd.parallel_loader(loader, 0 if variant == PARALLEL_DIVIDED else None)
    batches = endless(loader)
    times: list[float] = []
    module.register_forward_pre_hook(lambda *_: times.append(time.perf_counter()))
    module.register_forward_hook(lambda *_: times.append(time.perf_counter()))

    def step() -> None:
        times[:] = [time.perf_counter()]
        inputs, labels = next(batches)
        times.append(time.perf_counter())
        outputs = model(*inputs)
        start, loaded, entered, left = times
        _outside_model_s.append(time.perf_counter() - left + entered - loaded)
        _loading_s.append(loaded - start)
        nn.functional.cross_entropy(outputs if case.pixels else outputs.logits, labels).backward()
        optimizer.step()
        optimizer.zero_grad()

    scaling_steps.select_training(step, module)


def mean_loading_s(steps: int) -> float:
    """Returns the mean time for which the last steps have loaded their batches."""
    return statistics.fmean(_loading_s[-steps:])


def times_outside_model(steps: int) -> list[float]:
    """Returns what the last calls have added to the model's time, including waits for others."""
    return _outside_model_s[-steps:]
