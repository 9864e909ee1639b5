"""Writes the compatibility test data in this directory. Run it with release 0.6.0 installed:

    cd tests/python && horarun -np 2 python -m release_0_6.make

Each case trains with ``wrap_optimizer`` for a few steps, and saves the model and the optimizer.
Do not regenerate the data with a later version.
"""

from __future__ import annotations

import gzip
import pickle
from pathlib import Path

import hora.torch as hvd
from release_format_2.make import ADAM, ALWAYS, BEFORE, make_model, torch_save, train

# The options of wrap_optimizer by case.
OPTIONS = {
    "default": {},
    "part_of_the_model": {},
    "accumulation": {"backward_passes_per_step": 2, "overlap": True, "groups": 2},
    "int4": {"compression": hvd.Int4(**ALWAYS)},
    "sharded": {"algorithm": hvd.ShardedUpdate()},
}


def data_file():
    return Path(__file__).with_name(f"rank_{hvd.rank()}_of_2.pkl.gz")


def make_training(case):
    model = make_model()
    trained = model[1] if case == "part_of_the_model" else model
    return model, hvd.wrap_optimizer(ADAM(trained.parameters()), model, **OPTIONS[case])


def record(case):
    model, optimizer = make_training(case)
    train(case, model, optimizer, BEFORE)
    return {
        "objects": torch_save((model, optimizer)),
        "state_dicts": torch_save((model.state_dict(), optimizer.state_dict())),
    }


if __name__ == "__main__":
    hvd.init()
    data = {case: record(case) for case in OPTIONS}
    data_file().write_bytes(gzip.compress(pickle.dumps(data), mtime=0))
