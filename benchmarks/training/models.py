"""The models of the training benchmarks, each with one batch of data."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn import functional


class Block(nn.Module):
    """A pre-norm transformer block: attention and a feed-forward network, each with a residual."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm = nn.LayerNorm(width)
        self.qkv_proj = nn.Linear(width, 3 * width)
        self.out_proj = nn.Linear(width, width)
        self.feed_forward_norm = nn.LayerNorm(width)
        self.feed_forward = nn.Sequential(
            nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Maps ``tokens`` of shape [batch, length, width] to a tensor of the same shape."""
        batch, length, width = tokens.shape
        qkv = self.qkv_proj(self.attention_norm(tokens))
        by_head = qkv.view(batch, length, 3, self.heads, width // self.heads)
        query, key, value = by_head.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        tokens = tokens + self.out_proj(attended.transpose(1, 2).reshape(batch, length, width))
        return tokens + self.feed_forward(self.feed_forward_norm(tokens))


class SmallGPT(nn.Module):
    """A decoder-only transformer that predicts the next byte."""

    def __init__(self, layers: int, width: int, heads: int, length: int) -> None:
        super().__init__()
        self.bytes = nn.Embedding(256, width)
        self.position_embedding = nn.Parameter(0.02 * torch.randn(length, width))
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        self.lm_head = nn.Linear(width, 256, bias=False)

    def forward(self, text: torch.Tensor) -> torch.Tensor:
        """Maps bytes of shape [batch, length] to logits of shape [batch, length, 256]."""
        return self.lm_head(self.norm(self.blocks(self.bytes(text) + self.position_embedding)))


@dataclass(frozen=True)
class Workload:
    """The model, loss function and optimizer factory of a training step."""

    model: nn.Module
    loss_fn: Callable[[nn.Module], torch.Tensor]
    make_optimizer: Callable[[nn.Module], torch.optim.Optimizer]

    @property
    def gradient_bytes(self) -> int:
        """The size of the gradients that each step reduces."""
        return sum(p.numel() * p.element_size() for p in self.model.parameters())


def digits(batch: int = 32) -> Workload:
    """Returns the MLP of examples/02_mnist_mlp.py: 17 thousand parameters in 6 tensors, SGD."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(64, 128),
        nn.ReLU(),
        nn.Linear(128, 64),
        nn.ReLU(),
        nn.Linear(64, 10),
        nn.LogSoftmax(dim=1),
    )
    pixels, labels = torch.rand(batch, 64), torch.randint(10, (batch,))
    return Workload(
        model,
        lambda network: functional.nll_loss(network(pixels), labels),
        lambda network: torch.optim.SGD(network.parameters(), lr=1e-3, momentum=0.9),
    )


def gpt(batch: int = 2) -> Workload:
    """Returns a GPT with 0.9 million parameters in 53 tensors, AdamW and sequence length 64."""
    torch.manual_seed(0)
    model = SmallGPT(layers=4, width=128, heads=4, length=64)
    text = torch.randint(256, (batch, 65))

    def loss_fn(network: nn.Module) -> torch.Tensor:
        return functional.cross_entropy(network(text[:, :-1]).flatten(0, 1), text[:, 1:].flatten())

    return Workload(
        model, loss_fn, lambda network: torch.optim.AdamW(network.parameters(), lr=1e-4)
    )


def wide(batch: int = 64) -> Workload:
    """Returns a 12-layer MLP of width 768 with SGD. Its 28 MB of gradients exceed most caches."""
    torch.manual_seed(0)
    layers = [layer for _ in range(12) for layer in (nn.Linear(768, 768), nn.ReLU())]
    model = nn.Sequential(*layers)
    rows = torch.rand(batch, 768)
    return Workload(
        model,
        lambda network: network(rows).square().mean(),
        lambda network: torch.optim.SGD(network.parameters(), lr=1e-3, momentum=0.9),
    )


WORKLOADS: dict[str, Callable[[], Workload]] = {"digits": digits, "gpt": gpt, "wide": wide}
