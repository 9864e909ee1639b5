"""Divides the batch size by the number of ranks, and grows from two ranks to three.

Usage: batch_size_rank.py FILE, where the host discovery script offers a third slot if FILE exists.
"""

import sys
import time
from pathlib import Path

import hora.torch as hvd

hvd.init()
loader = hvd.DistributedDataLoader(range(120), 12 // hvd.size())


@hvd.elastic.run
def train(state):
    for batch in loader:
        state.seen += hvd.allgather(batch).tolist()
        state.commit()
        while hvd.size() < 3 and len(state.seen) == 48:
            Path(sys.argv[1]).touch()
            time.sleep(0.05)
            state.commit()  # raises when the new rank is ready


state = hvd.elastic.TorchState(loader=loader, seen=[])
train(state)
assert sorted(state.seen) == list(range(120))
print(f"each sample once, with batch_size={loader.batch_size}")
