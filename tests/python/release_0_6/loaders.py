"""Records the batches, states and pickles of the loaders. Run it with release 0.6.0 installed:

    cd tests/python && horarun -np 2 python -m release_0_6.loaders

``test_release_0_6_loaders.py`` checks that later versions yield the same batches, also after they
have loaded a state or a pickle. Do not regenerate the data with a later version.
"""

from __future__ import annotations

import gzip
import pickle
from itertools import islice
from pathlib import Path

import hora.torch as hvd
import torch
from torch.utils.data import Subset

DATASET = Subset(range(100), range(3, 49, 2))  # 23 samples

OPTIONS = {
    "default": {},
    "in order": {"shuffle": False},
    "drop_last": {"drop_last": True, "seed": 5},
    "one batch": {"batch_size": 12},
    "unbatched": {"batch_size": None},
    "weights": {"weights": [1 + index % 3 for index in range(23)], "num_samples": 16},
    "stratify": {"stratify": [index % 4 for index in range(23)], "read_ahead": 2},
}


def with_zip(loader, epoch):
    return [batch for _, batch in zip(range(len(loader)), loader, strict=False)]


def with_peek(loader, epoch):
    return [next(iter(loader)), *loader]


def with_set_epoch(loader, epoch):
    loader.set_epoch(7 - epoch // 2)
    return with_zip(loader, epoch)


def with_sampler_set_epoch(loader, epoch):
    loader.sampler.set_epoch(epoch + 1)
    return list(loader)


LOOPS = {
    "for": lambda loader, epoch: list(loader),
    "break": lambda loader, epoch: list(islice(loader, 2)),
    "zip": with_zip,
    "peek": with_peek,
    "set_epoch": with_set_epoch,
    "sampler.set_epoch": with_sampler_set_epoch,
}


def data_file():
    return Path(__file__).with_name(f"loaders_rank_{hvd.rank()}_of_{hvd.size()}.pkl.gz")


def make_loader(case):
    return hvd.DistributedDataLoader(DATASET, **{"batch_size": 3, **OPTIONS[case]})


def read_epochs(loader, loop="for"):
    passes = (LOOPS[loop](loader, epoch) for epoch in range(3))
    return [[torch.as_tensor(batch).tolist() for batch in batches] for batches in passes]


def record_resumption(case, loop):
    """Saves a loader after one pass, and reads three more from a loader that resumes it."""
    loader, resumed = make_loader(case), make_loader(case)
    LOOPS[loop](loader, 0)
    state = loader.state_dict()
    resumed.load_state_dict(state)
    return {"state": state, "pickle": pickle.dumps(resumed), "batches": read_epochs(resumed)}


def main():
    hvd.init()
    data = {
        case: {
            "batches": {loop: read_epochs(make_loader(case), loop) for loop in LOOPS},
            "resumptions": [record_resumption(case, loop) for loop in ("for", "break")],
        }
        for case in OPTIONS
    }
    data_file().write_bytes(gzip.compress(pickle.dumps(data), mtime=0))


if __name__ == "__main__":
    main()
