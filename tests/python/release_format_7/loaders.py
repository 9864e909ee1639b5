"""Records the states, pickles and commits of wrapped loaders. Run it with release 0.7.0 installed:

    cd tests/python && horarun -np 2 python -m release_format_7.loaders

Commit 976d35e7 has written the data. ``test_release_format_7_loaders.py`` checks that later
versions resume it. Do not regenerate the data with a later version.
"""

from __future__ import annotations

import gzip
import io
import pickle
from itertools import islice
from pathlib import Path

import hora.torch as hvd
import numpy
import torch
from torch.utils.data import DataLoader, SubsetRandomSampler

DATA_FILE = Path(__file__).with_name("loaders.pkl.gz")
KEEP_IN = Path(__file__).with_name("loader_keep_in")
SAMPLES = range(101)
STOP = 4  # the number of batches before a state within an epoch

OPTIONS = {
    "own generator": lambda order: {"shuffle": True, "generator": order},
    "NumPy indices": lambda order: {"sampler": SubsetRandomSampler(numpy.arange(101), order)},
    "tensor indices": lambda order: {"sampler": SubsetRandomSampler(torch.arange(101), order)},
    "workers": lambda order: {"sampler": SubsetRandomSampler(SAMPLES, order), "num_workers": 1},
    "global generator": lambda _: {"shuffle": True},
}


def make_loader(case):
    torch.manual_seed(0)
    return DataLoader(SAMPLES, 5, **OPTIONS[case](torch.Generator().manual_seed(3)))


def serialized(state):
    file = io.BytesIO()
    torch.save(state, file)
    return file.getvalue()


def record(case):
    """Returns the states from within and after the first epoch, and a pickle from after it."""
    loader = hvd.wrap_loader(make_loader(case))
    states = [serialized(loader.state_dict()) for _ in loader]
    after = serialized(loader.state_dict())
    return {"within": states[STOP - 1], "after": after, "pickle": pickle.dumps(loader)}


def read_with_commits(directory, count=None):
    """Returns the batches that an elastic job reads. With ``count``, it stops within the epoch."""

    @hvd.elastic.run
    def read(state):
        batches = []
        for batch in islice(state.loader, count):
            batches.append(state.loader.gather(batch).tolist())
            if len(batches) == count:
                state.commit()
                raise SystemExit
        return batches

    state = hvd.elastic.TorchState(loader=hvd.wrap_loader(make_loader("NumPy indices")))
    state.keep_in(directory, every=1)
    return read(state)


def main():
    hvd.init()
    data = {case: record(case) for case in OPTIONS}
    if hvd.rank() == 0:
        DATA_FILE.write_bytes(gzip.compress(pickle.dumps(data), mtime=0))
    read_with_commits(KEEP_IN, STOP)


if __name__ == "__main__":
    main()
