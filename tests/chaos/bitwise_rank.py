"""Training worker that kills itself at a step if the file SLOT.STEP exists.

Its last line holds the SHA-256 of the training state and the longest time between two commits.
"""

from __future__ import annotations

import hashlib
import os
import signal
import sys
import time
from itertools import pairwise

import hora.torch as hvd
import torch

hvd.init()
slot = os.environ["RANK"]
folder = sys.argv[1]
torch.manual_seed(1)
samples = torch.randn(64, 8)
model = torch.nn.Sequential(
    torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Dropout(0.2), torch.nn.Linear(16, 3)
)
optimizer = hvd.wrap_optimizer(torch.optim.Adam(model.parameters()), model)
sampler = hvd.elastic.ElasticSampler(samples, seed=2)
state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, epoch=0, step=0)
committed: list[float] = []


def commit() -> None:
    committed.append(time.monotonic())
    state.commit()


@hvd.elastic.run
def train(state: hvd.elastic.TorchState) -> None:
    """Trains for four epochs and commits every step."""
    while state.epoch < 4:
        for batch in torch.utils.data.DataLoader(samples, 4, sampler=sampler):
            kill_file = f"{folder}/{slot}.{state.step}"
            if os.path.exists(kill_file):
                os.remove(kill_file)
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            model(batch).square().sum().backward()
            optimizer.step()
            sampler.record_batch(0, len(batch))
            state.step += 1
            commit()
        state.epoch += 1
        sampler.set_epoch(state.epoch)
        commit()


train(state)
moments = [value for entry in optimizer.state_dict()["state"].values() for value in entry.values()]
digest = hashlib.sha256()
for value in (*model.state_dict().values(), *moments, torch.get_rng_state()):
    digest.update(torch.as_tensor(value).numpy().tobytes())
pause = max(later - earlier for earlier, later in pairwise(committed))
os.write(1, f"{digest.hexdigest()} {pause}\n".encode())
