"""Records pickles of divided modules. Run it with release 0.10.0 installed:

    cd tests/python && python -m release_0_10.divided

``test_release_0_10_divided.py`` checks that later versions load the file. Do not regenerate it with
a later version.
"""

from __future__ import annotations

from pathlib import Path

import hora.torch as hvd
import torch
from torch import nn

DATA_FILE = Path(__file__).with_name("divided.pickle")


class Pooling(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding.from_pretrained(torch.arange(10.0).view(5, 2))

    def forward(self, tokens, mask, scale):
        hidden = self.embedding(tokens) * mask[..., None] * scale
        return {"hidden": hidden, "pooled": hidden.sum(1).T}


def make_layers():
    layers = nn.Sequential(nn.Linear(2, 3), nn.Tanh())
    for parameter in layers.parameters():
        parameter.data = torch.linspace(-1, 1, parameter.numel()).view_as(parameter)
    return layers


def main():
    pooling = hvd.data_parallel(
        Pooling(),
        in_dims={"scale": None},
        out_dims={"pooled": 1},
        mask="mask",
        padded=["tokens"],
        padded_results=["hidden"],
        pieces=1,
        shares=[3, 1],
    )
    torch.save({"layers": hvd.data_parallel(make_layers()), "pooling": pooling}, DATA_FILE)


if __name__ == "__main__":
    from release_0_10 import divided  # the pickle must not refer to __main__

    divided.main()
