"""Computes real gradients once, so that all libraries and releases of PyTorch send the same bits.

A recording is a file with one tensor, whose rows are the flattened gradients of the ranks.
"""

from __future__ import annotations

from pathlib import Path

import torch
from torch import nn

from benchmarks.goals import models
from benchmarks.goals.sentences import labeled_sentences

FLOAT32 = "float32"
AUTOCAST = "autocast"  # float32 gradients of a forward pass under bfloat16 autocast
BFLOAT16 = "bfloat16"
EMBEDDING = "embedding"  # a table of BERT-Tiny's size, of which a batch uses few rows
RANKS = 4
TOKENS = 128  # of a rank's batch


def _gpt_gradient(kind: str, text: bytes) -> torch.Tensor:
    model = models.SmallGPT(layers=3, width=256, heads=4, length=TOKENS)
    model.to(torch.bfloat16 if kind == BFLOAT16 else torch.float32)
    tokens = torch.tensor([list(text[: TOKENS + 1])])
    with torch.autocast("cpu", torch.bfloat16, enabled=kind == AUTOCAST):
        loss = models.next_byte_loss(model(tokens[:, :-1]), tokens[:, 1:])
    loss.backward()
    return nn.utils.parameters_to_vector(parameter.grad for parameter in model.parameters())


def _embedding_gradient(rank: int) -> torch.Tensor:
    table = nn.Embedding(30_522, 128)
    generator = torch.Generator().manual_seed(rank)
    tokens = torch.randint(table.num_embeddings, (TOKENS,), generator=generator)
    table(tokens).backward(torch.randn(TOKENS, table.embedding_dim, generator=generator))
    return table.weight.grad.flatten()


def record(kind: str, folder: str) -> str:
    """Returns the recording of a kind of gradients in ``folder``, and writes it if necessary."""
    path = Path(folder, f"{kind}.pt")
    if not path.exists():
        lines = [line for line, _ in labeled_sentences()]
        rows = []
        for rank in range(RANKS):
            torch.manual_seed(0)  # all ranks have the same model
            text = " ".join(lines[rank::RANKS]).encode()
            rows += [_embedding_gradient(rank) if kind == EMBEDDING else _gpt_gradient(kind, text)]
        torch.save(torch.stack(rows), path)
    return str(path)
