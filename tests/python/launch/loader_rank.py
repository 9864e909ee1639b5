"""A rank whose handler of SIGTERM needs the workers of three loaders."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import time

from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader


def main() -> None:
    loaders = [
        kind(range(100), num_workers=1, multiprocessing_context=context)
        for kind, context in [
            (DataLoader, "fork"),
            (StatefulDataLoader, "fork"),
            (DataLoader, "forkserver"),
        ]
    ]
    batches = zip(*loaders, strict=True)
    next(batches)
    other = subprocess.Popen(["sleep", "1000"])

    def finish(*_: object) -> None:
        print("other child:", other.wait())
        print("remaining batches:", len(list(batches)))
        os._exit(0)

    signal.signal(signal.SIGTERM, finish)
    print("workers:", len(multiprocessing.active_children()))
    while True:
        time.sleep(0.1)


if __name__ == "__main__":
    main()
