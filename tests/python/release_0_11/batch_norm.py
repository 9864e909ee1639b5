"""Records a model with converted ``BatchNorm`` layers. Run it with release 0.11.0 installed:

    cd tests/python && python -m release_0_11.batch_norm

``test_stored_batch_norm.py`` checks that later versions load the file. Do not regenerate it with a
later version.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import hora.torch as hvd
import torch
from torch import nn

DATA_FILE = Path(__file__).with_name("batch_norm.pickle")


class ActivatedNorm(nn.BatchNorm1d):
    def forward(self, input):
        return super().forward(input).tanh()


def doubled_forward(layer, input):
    return 2 * nn.BatchNorm1d.forward(layer, input)


def trained_model(convert):
    """Returns layers of each kind that the conversion distinguishes, after one forward pass."""
    model = nn.Sequential(nn.BatchNorm1d(3, momentum=None), ActivatedNorm(3), nn.BatchNorm1d(3))
    model[2].forward = partial(doubled_forward, model[2])
    model = convert(model)
    model(torch.arange(12.0).view(4, 3).sin())
    return model


def main():
    hvd.init()
    torch.save(trained_model(hvd.convert_sync_batchnorm), DATA_FILE)


if __name__ == "__main__":
    from release_0_11 import batch_norm  # the pickle must not refer to __main__

    batch_norm.main()
