"""Records a divided module and a loader's state. Run it with release 0.11.0 installed:

    cd tests/python && python -m release_0_11.divided

``test_release_0_11_divided.py`` checks that later versions load the file. Do not regenerate it with
a later version.
"""

from __future__ import annotations

import math
from pathlib import Path

import hora.torch as hvd
import torch
from torch import nn

DATA_FILE = Path(__file__).with_name("divided.pickle")


class Scores(nn.Module):
    def forward(self, source_mask, target_mask):
        scores = source_mask.sum(1, keepdim=True) * target_mask.float()
        return {"scores": scores.masked_fill(~target_mask, -math.inf)}


class NoisyIndices(torch.utils.data.Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, index):
        return index + torch.rand(())


def make_loader():
    from torchdata.stateful_dataloader import StatefulDataLoader

    return hvd.parallel_loader(StatefulDataLoader(NoisyIndices(), 4, shuffle=True))


def main():
    hvd.init()
    hvd.set_seed(0)
    scores = hvd.data_parallel(
        Scores(),
        mask=["source_mask", "target_mask"],
        padded_results=[[], {"scores": {"fill": -math.inf}}],
        stride=[2, 1],
        pieces=1,
    )
    loader = make_loader()
    batches = iter(loader)
    next(batches)
    state = loader.state_dict()
    torch.save({"scores": scores, "loader": state, "remaining": list(batches)}, DATA_FILE)


if __name__ == "__main__":
    from release_0_11 import divided  # the pickle must not refer to __main__

    divided.main()
