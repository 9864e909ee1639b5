"""Convergence of local SGD on a small language model trained on Python's reference manual."""

from __future__ import annotations

import functools

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

pytestmark = [
    pytest.mark.ranks(4),
    pytest.mark.slow,
    pytest.mark.cpu_only("the text is on the CPU"),
]

STEPS = 300
BATCH = 16
LENGTH = 64
WIDTH = 64


@functools.cache
def text():
    """Returns the training tokens, the validation tokens and the vocabulary size."""
    from pydoc_data.topics import topics

    everything = "\n".join(topics[name] for name in sorted(topics))
    known = {character: number for number, character in enumerate(sorted(set(everything)))}
    numbers = torch.tensor([known[character] for character in everything])
    return numbers[:-40_000], numbers[-40_000:], len(known)


class LanguageModel(nn.Module):
    """Two layers of a transformer that predicts the next character."""

    def __init__(self, characters):
        super().__init__()
        torch.manual_seed(1)
        self.characters = nn.Embedding(characters, WIDTH)
        self.positions = nn.Parameter(torch.randn(LENGTH, WIDTH) / 10)
        layer = nn.TransformerEncoderLayer(
            WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.scores = nn.Linear(WIDTH, characters)

    def forward(self, rows):
        future = torch.ones(LENGTH, LENGTH, dtype=torch.bool).triu(1)
        return self.scores(self.layers(self.characters(rows) + self.positions, mask=future))

    def loss(self, rows):
        return cross_entropy(self(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())


def validation_loss(hvd, algorithm=None, **options):
    training, validation, characters = text()
    model = LanguageModel(characters)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.AdamW(model.parameters(), lr=1e-3), algorithm=algorithm, **options
    )
    generator = torch.Generator().manual_seed(hvd.rank())
    window = torch.arange(LENGTH + 1)
    for _ in range(STEPS):
        starts = torch.randint(len(training) - LENGTH, (BATCH, 1), generator=generator)
        optimizer.zero_grad()
        model.loss(training[starts + window]).backward()
        optimizer.step()
    optimizer.flush()
    with torch.no_grad():
        loss = model.loss(validation[: 500 * (LENGTH + 1)].view(500, -1)).item()
    hvd.print_rank0(f"language: loss {loss:.3f} by {type(algorithm).__name__} {options}")
    return loss


def diloco(parameters):
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


@pytest.mark.timeout(600)
def test_local_sgd_converges_like_synchronous_training(hvd):
    synchronous = validation_loss(hvd)
    assert validation_loss(hvd, hvd.LocalSGD(10, diloco)) <= synchronous + 0.02
    assert validation_loss(hvd, hvd.LocalSGD(30, diloco)) <= synchronous + 0.05
    plain_local_sgd = validation_loss(hvd, hvd.LocalSGD(30))
    assert plain_local_sgd <= synchronous + 0.06
    four_bits = hvd.Int4(inside_hosts=True)
    assert validation_loss(hvd, hvd.LocalSGD(30), compression=four_bits) <= plain_local_sgd + 0.02
    # Ten exchanges of 2 % each cannot send every parameter even once.
    top_k = hvd.TopK(share=0.02, inside_hosts=True)
    assert validation_loss(hvd, hvd.LocalSGD(30), compression=top_k) <= plain_local_sgd + 0.15
