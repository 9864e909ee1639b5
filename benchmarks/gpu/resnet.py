"""ResNet-50, the standard allreduce workload: 161 tensors of 64 to 2.4 million elements."""

from __future__ import annotations

from collections import OrderedDict

import torch
from torch import nn

_STAGES = ((3, 64, 1), (4, 128, 2), (6, 256, 2), (3, 512, 2))  # blocks, width, first stride


def convolution(channels: int, out: int, size: int, stride: int = 1) -> nn.Sequential:
    """Returns a convolution with batch normalization."""
    return nn.Sequential(
        nn.Conv2d(channels, out, size, stride, padding=size // 2, bias=False), nn.BatchNorm2d(out)
    )


class Bottleneck(nn.Module):
    """1×1, 3×3 and 1×1 convolutions with a residual connection."""

    def __init__(self, channels: int, width: int, stride: int) -> None:
        super().__init__()
        out = 4 * width
        self.conv1 = convolution(channels, width, 1)
        self.conv2 = convolution(width, width, 3, stride)
        self.conv3 = convolution(width, out, 1)
        is_same = channels == out and stride == 1
        self.shortcut = nn.Identity() if is_same else convolution(channels, out, 1, stride)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        """Takes an NCHW tensor and returns one with ``4 * width`` channels."""
        inner = self.conv2(self.conv1(images).relu()).relu()
        return (self.conv3(inner) + self.shortcut(images)).relu()


def resnet50(classes: int = 1000) -> nn.Sequential:
    """Returns the model (25.6 million parameters): [batch, 3, 224, 224] -> [batch, classes]."""
    layers: list[tuple[str, nn.Module]] = [
        ("stem", convolution(3, 64, 7, 2)),
        ("relu", nn.ReLU(inplace=True)),
        ("pool", nn.MaxPool2d(3, 2, padding=1)),
    ]
    channels = 64
    for stage, (blocks, width, stride) in enumerate(_STAGES):
        for block in range(blocks):
            bottleneck = Bottleneck(channels, width, stride if block == 0 else 1)
            layers.append((f"stage{stage}_{block}", bottleneck))
            channels = 4 * width
    layers += [
        ("mean", nn.AdaptiveAvgPool2d(1)),
        ("flat", nn.Flatten()),
        ("classes", nn.Linear(channels, classes)),
    ]
    return nn.Sequential(OrderedDict(layers))
