"""Whole scripts end without a message. They need a real interpreter, which runs finalizers."""

from __future__ import annotations

import re
import sys

import pytest
from support.jobs import launched
from support.package import manual

pytestmark = pytest.mark.cpu_bound

# The names that the README's example assumes.
_SETUP = """
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

def Net():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))

dataset = TensorDataset(torch.arange(1024.0).sin().view(-1, 4), torch.arange(256) % 3)
loss_of, path = nn.CrossEntropyLoss(), "model.pt"
"""
# The lambda refers to the script's variables, which changes the order in which Python frees them.
_SCHEDULER = "scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)\n"

# Python clears the variables of all modules that are still referenced, in reverse order of import.
_LATE_OBJECTS = """
import os, sys
import torch, torch.distributed as dist
import hora.torch as hvd
from hora.data import AsyncDataLoaderMixin, BaseDataLoader
from hora.data.async_loader import read_ahead

class Batches(AsyncDataLoaderMixin, BaseDataLoader):
    def _iterate(self):
        return iter(range(1000))

hvd.init()
dist.init_process_group("hora")
model = torch.nn.BatchNorm1d(1)
optimizer = hvd.wrap_optimizer(torch.optim.Adam(model.parameters()), model)
data = torch.arange(16.0).view(-1, 1)
loaders = [
    hvd.wrap_loader(torch.utils.data.DataLoader(data, 4), optimizer),
    hvd.DistributedDataLoader(data, batch_size=2),
    Batches(),
    read_ahead(range(1000), 2),
]
passes = list(map(iter, loaders))
for _ in range(len(loaders[1]) - 1):  # the last batch decides on the next epoch
    next(passes[1])
model([next(each) for each in passes][0]).sum().backward()
optimizer.step()
state = hvd.elastic.TorchState(model)
state.commit()
handle = hvd.allreduce_async_(torch.ones(4, 4).t()[:2])
hvd.barrier()
layer = torch.nn.BatchNorm1d(1)  # is freed before its optimizer, because nothing else refers to it
last = hvd.wrap_optimizer(torch.optim.SGD(layer.parameters()), layer), dist.group.WORLD
os.modules = [*sys.modules.values()]
"""


def test_example_of_the_readme_with_batch_norm_adam_and_a_scheduler(tmp_path):
    block = next(b for b in manual.ALL if (b.page, b.language) == ("README.md", "diff"))
    script = "".join(line[1:] for line in block.text.splitlines(True) if line[0] != "-")
    changes = {
        r"optim\.SGD": "optim.Adam",
        r"^(?=for )": _SCHEDULER,
        r"^( +)optimizer\.step\(\).*\n": r"\g<0>\1scheduler.step()\n",
    }
    for pattern, replacement in changes.items():
        script, count = re.subn(pattern, replacement, script, count=1, flags=re.MULTILINE)
        assert count == 1, pattern
    (tmp_path / "train.py").write_text(_SETUP + script)
    job = launched.run("-np", 2, sys.executable, "train.py", cwd=tmp_path)
    assert job.stderr == ""
    first, second = (re.findall(rf"\[{rank}\] (.*)", job.stdout) for rank in range(2))
    assert len(first) == 4 and first == second


@pytest.mark.extended
def test_objects_may_be_freed_after_python_has_cleared_the_modules():
    env = {"HORA_CHECK_TENSORS": "1"}
    assert launched.run("-np", 2, sys.executable, "-c", _LATE_OBJECTS, env=env).stderr == ""
