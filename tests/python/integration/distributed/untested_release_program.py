"""The start of programs in which hora fails on a release of PyTorch that is newer than tested."""

import importlib.metadata
import os

import hora._internal.torch_releases as releases
import torch
import torch.distributed as dist

releases.NEWEST = (2, 10)
os.environ["HORA_REPLACE_GLOO"] = "1"
for entry in importlib.metadata.entry_points(group="torch.backends"):
    entry.load()()
from hora.torch.distributed import HoraProcessGroup, factory  # noqa: E402

rank = int(os.environ["RANK"])
c10d = dist.distributed_c10d
register = c10d._register_process_group
find_spec = factory._group_spec


def serves(group):
    total = torch.ones(1)
    dist.all_reduce(total, group=group)
    assert total.item() == 2
    return "hora" if isinstance(group, HoraProcessGroup) else "gloo"


def fail(*_):
    raise TypeError("the interface has changed")


def break_hora(when, ranks):
    c10d._register_process_group = register
    factory._group_spec = find_spec
    if rank in ranks and when == "before the rendezvous":
        factory._group_spec = fail
    elif rank in ranks:
        c10d._register_process_group = lambda name, group: (
            fail if isinstance(group, HoraProcessGroup) else register
        )(name, group)
