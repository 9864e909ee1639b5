"""A rank that saves after a signal has ended its loop, while its loaders' workers are busy."""

from __future__ import annotations

import os
import signal
import sys

from torch.utils.data import DataLoader, Dataset
from torchdata.stateful_dataloader import StatefulDataLoader


class EndlessLoad(Dataset):
    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> int:
        if index > 0:
            os.write(1, b"worker is busy\n")
            signal.pause()
        return index


def main(name: str) -> None:
    signal.signal(signal.Signals[name], lambda *_: sys.exit(3))
    loaders = [
        kind(EndlessLoad(), num_workers=4, multiprocessing_context="fork")
        for kind in (DataLoader, StatefulDataLoader)
    ]
    try:
        for _ in zip(*loaders, strict=True):
            os.write(1, b"training\n")
    finally:
        print("saved")


if __name__ == "__main__":
    main(sys.argv[1])
