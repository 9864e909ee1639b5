"""The models of the training benchmarks, with their data and optimizers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import nn
from torch.nn import functional

from benchmarks.gpu.resnet import convolution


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


class BasicBlock(nn.Module):
    """Two 3×3 convolutions with a residual connection."""

    def __init__(self, channels: int, width: int) -> None:
        super().__init__()
        stride = width // channels
        self.first = convolution(channels, width, 3, stride)
        self.second = convolution(width, width, 3)
        self.shortcut = convolution(channels, width, 1, stride) if stride > 1 else nn.Identity()

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return (self.second(self.first(images).relu()) + self.shortcut(images)).relu()


Batch = tuple[torch.Tensor, torch.Tensor]  # inputs and targets


@dataclass(frozen=True)
class Workload:
    """What a training step needs. The factories draw from PyTorch's global random generator."""

    name: str
    make_model: Callable[[], nn.Module]
    make_batch: Callable[[], Batch]
    loss: Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
    make_optimizer: Callable[..., torch.optim.Optimizer]
    max_norm: float | None = None  # the step clips the gradients to this global norm

    def batch_of(self, ranks: Iterable[int]) -> Batch:
        """Returns the joined batches of ``ranks``. It seeds the global generator for each."""
        batches = []
        for rank in ranks:
            torch.manual_seed(1 + rank)
            batches.append(self.make_batch())
        inputs, targets = map(torch.cat, zip(*batches))  # noqa: B905 (Horovod has Python 3.9)
        return inputs, targets


def small_mlp() -> nn.Module:
    """Returns the classifier of examples/02_digits_mlp.py: 17,000 parameters in 6 tensors."""
    return nn.Sequential(
        nn.Linear(64, 128),
        nn.ReLU(),
        nn.Linear(128, 64),
        nn.ReLU(),
        nn.Linear(64, 10),
        nn.LogSoftmax(dim=1),
    )


def wide_mlp() -> nn.Module:
    """Returns 12 layers with 28 MB, which exceed most caches."""
    return nn.Sequential(*(x for _ in range(12) for x in (nn.Linear(768, 768), nn.ReLU())))


def resnet18() -> nn.Module:
    """Returns the classifier of 1,000 classes: 11.7 million parameters in 62 tensors."""
    widths = [64, 64, 64, 128, 128, 256, 256, 512, 512]
    return nn.Sequential(
        convolution(3, 64, 7, 2),
        nn.ReLU(),
        nn.MaxPool2d(3, 2, padding=1),
        *map(BasicBlock, widths, widths[1:]),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(512, 1000),
    )


def transformer() -> nn.Module:
    """Returns four of PyTorch's encoder layers: 12.6 million parameters in 48 tensors."""
    options = {"dropout": 0, "activation": "gelu", "batch_first": True, "norm_first": True}
    return nn.Sequential(*(nn.TransformerEncoderLayer(512, 8, **options) for _ in range(4)))


def tiny_layers(tensors: int) -> nn.Module:
    """Returns linear layers of width 16, with ``tensors`` weights and biases in all."""
    layers = [nn.Linear(16, 16) for _ in range(tensors // 2)]
    # With the default weights, most gradients would underflow to zeros, which the transport omits.
    for layer in layers:
        nn.init.orthogonal_(layer.weight)
        nn.init.zeros_(layer.bias)
    return nn.Sequential(*layers)


def sequence_batch(size: int = 4) -> Batch:
    return torch.randn(size, 96, 512), torch.randn(size, 96, 512)


def image_batch() -> Batch:
    return torch.randn(16, 3, 96, 96), torch.randint(1000, (16,))


def digits_batch() -> Batch:
    return torch.rand(32, 64), torch.randint(10, (32,))


def text_batch(size: int = 2) -> Batch:
    text = torch.randint(256, (size, 65))
    return text[:, :-1], text[:, 1:]


def vector_batch(size: int, width: int = 768) -> Batch:
    return torch.rand(size, width), torch.rand(size, width)


def next_byte_loss(logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


SGD = partial(torch.optim.SGD, lr=1e-3, momentum=0.9)
ADAMW = partial(torch.optim.AdamW, lr=1e-4)

DIGITS = Workload("digits MLP", small_mlp, digits_batch, functional.nll_loss, SGD)
RESNET18 = Workload("ResNet-18", resnet18, image_batch, functional.cross_entropy, SGD)
TRANSFORMER = Workload("Transformer", transformer, sequence_batch, functional.mse_loss, SGD)
# Its short computation adds little noise to the time of the communication.
SHORT_TRANSFORMER = replace(TRANSFORMER, make_batch=partial(sequence_batch, 1))
GPT = Workload("small GPT", partial(SmallGPT, 4, 128, 4, 64), text_batch, next_byte_loss, ADAMW)
WIDE = Workload("28 MB MLP", wide_mlp, partial(vector_batch, 64), functional.mse_loss, SGD)
WIDE_ADAMW = replace(
    WIDE, name="28 MB MLP, AdamW", make_batch=partial(vector_batch, 32), make_optimizer=ADAMW
)
WIDE_FUSED = replace(
    WIDE_ADAMW, name="28 MB MLP, fused AdamW", make_optimizer=partial(ADAMW, fused=True)
)
GPT_ADAMW = replace(GPT, name="52 MB GPT, AdamW", make_model=partial(SmallGPT, 4, 512, 8, 64))
GPT_CLIPPED = replace(GPT_ADAMW, name="52 MB GPT, AdamW, clipping", max_norm=1.0)
# Its backward pass lasts about as long as the transfer of its gradients at 1 Gbit/s.
GPT_SGD = replace(
    GPT_ADAMW, name="52 MB GPT", make_batch=partial(text_batch, 6), make_optimizer=SGD
)


def tiny_layers_workload(tensors: int) -> Workload:
    """Returns a step whose time depends on the number of its gradients, not on their bytes."""
    return Workload(
        f"{tensors} tiny tensors",
        partial(tiny_layers, tensors),
        partial(vector_batch, 4, 16),
        functional.mse_loss,
        partial(torch.optim.SGD, lr=1e-5, foreach=True),
    )
