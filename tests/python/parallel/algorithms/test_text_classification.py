"""Accuracy with a codec: a small BERT predicts the stdlib package of three source lines."""

from __future__ import annotations

import functools
import random
import re
import sysconfig
from collections import Counter
from pathlib import Path

import pytest
import torch
from torch import nn

pytestmark = [pytest.mark.ranks(4), pytest.mark.slow]

PACKAGES = (
    "asyncio", "ctypes", "email", "http", "idlelib", "importlib",
    "logging", "multiprocessing", "tkinter", "unittest", "urllib", "xml",
)  # fmt: skip
VOCABULARY = 10_000
LENGTH = 48
WIDTH = 64
EPOCHS = 3
BATCH = 64


def texts_of(package):
    """Yields each snippet as a word list. An identifier counts both whole and in parts."""
    folder = Path(sysconfig.get_path("stdlib"), package)
    files = [
        path
        for path in sorted(folder.rglob("*.py"))
        if "test/" not in str(path.relative_to(folder))
    ]
    source = "\n".join(path.read_text("utf-8") for path in files)
    lines = list(dict.fromkeys(line.strip() for line in source.splitlines()))
    for at in range(0, len(lines), 3):
        text = " ".join(lines[at : at + 3])
        parts = [part.lower() for part in re.findall(r"[A-Z]?[a-z]+", text)]
        if words := list(dict.fromkeys(re.findall(r"\w+", text) + parts)):
            yield words[:LENGTH]


@functools.cache
def corpus():
    """Returns (token IDs, labels) for the training set and for the test set."""
    rng = random.Random(0)
    texts = []
    for label, package in enumerate(PACKAGES):
        found = list(texts_of(package))
        texts += [(words, label) for words in rng.sample(found, min(1500, len(found)))]
    rng.shuffle(texts)
    tested = len(texts) // 10
    counts = Counter(word for words, _ in texts[tested:] for word in words)
    numbers = {word: 2 + index for index, (word, _) in enumerate(counts.most_common(VOCABULARY))}
    rows = [torch.tensor([numbers.get(word, 1) for word in words]) for words, _ in texts]
    rows = nn.utils.rnn.pad_sequence(rows, batch_first=True)
    labels = torch.tensor([label for _, label in texts])
    return (rows[tested:], labels[tested:]), (rows[:tested], labels[:tested])


class Classifier(nn.Module):
    """A two-layer transformer with mean pooling."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.words = nn.Embedding(VOCABULARY + 2, WIDTH)
        nn.init.normal_(self.words.weight, std=0.02)
        self.positions = nn.Parameter(torch.zeros(LENGTH, WIDTH))
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.scores = nn.Linear(WIDTH, len(PACKAGES))

    def forward(self, rows):
        rows = rows[:, rows.any(0)]
        mask = rows > 0
        found = self.words(rows) + self.positions[: rows.shape[1]]
        found = self.layers(found, src_key_padding_mask=~mask) * mask[..., None]
        return self.scores(found.sum(1) / mask.sum(1, keepdim=True))


def accuracy(hvd, **options):
    """Trains the classifier and returns its test accuracy in percent."""
    training, (new_rows, new_labels) = corpus()
    model = Classifier()
    groups = [{"params": [model.words.weight]}]
    groups += [{"params": [one for one in model.parameters() if one is not model.words.weight]}]
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(groups, fused=True), groups=1, **options)
    samples = torch.utils.data.TensorDataset(*training)
    loader = hvd.DistributedDataLoader(samples, BATCH // hvd.size(), drop_last=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, [5e-3, 5e-4], EPOCHS * len(loader))
    for _ in range(EPOCHS):
        for rows, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(rows), labels).backward()
            optimizer.step()
            schedule.step()
    with torch.no_grad():
        return 100 * (model(new_rows).argmax(1) == new_labels).float().mean().item()


@pytest.mark.timeout(600)
def test_int8_keeps_the_accuracy(hvd):
    exact = accuracy(hvd)
    coded = accuracy(hvd, compression=hvd.Int8(inside_hosts=True))
    hvd.print_rank0(f"texts: {exact:.1f} %, with Int8 {coded:.1f} %")
    assert exact >= 82
    assert coded >= exact - 1
