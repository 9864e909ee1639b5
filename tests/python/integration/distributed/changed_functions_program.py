"""Prints the functions of PyTorch and Python that differ after a job on the backend $BACKEND."""

import importlib.metadata
import os
import pickle
import sys

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard


def train():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    for each in (model, fully_shard(torch.nn.Linear(2, 2))):
        each(torch.ones(2)).sum().backward()
        torch.optim.SGD(each.parameters()).step()
    dist.barrier()


def kernels():
    names = [name for name in torch._C._dispatch_get_all_op_names() if "c10d" in name]
    return {name: torch._C._dispatch_dump(name) for name in names}


def snapshot():
    found = {}
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in ("torch", "os", "sys", "threading", "multiprocessing"):
            for key, value in vars(module).items():
                found[name, key] = value
                if issubclass(type(value), type):
                    found.update({(value, each): one for each, one in vars(value).items()})
    for scheme, handler in sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers.items():
        found[scheme, "_rendezvous_handlers"] = handler
    found[dist.ProcessGroupGloo._Options, "_devices"] = dist.ProcessGroupGloo._Options._devices
    return {
        key: (value, value.__code__ if type(value) is type(snapshot) else None)
        for key, value in found.items()
        if type(value).__name__
        in (
            "function",
            "builtin_function_or_method",
            "instancemethod",
            "type",
            "pybind11_type",
            "staticmethod",
            "classmethod",
            "property",
            "_RoutedAttribute",
        )
    }


# The same job on Gloo makes PyTorch import its modules, and apply its own patches.
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
train()
dist.destroy_process_group()
before = snapshot()
kernels_before = kernels()
for entry in importlib.metadata.entry_points(group="torch.backends"):
    entry.load()()
dist.init_process_group(os.environ["BACKEND"], store=dist.HashStore(), rank=0, world_size=1)
train()
backend = dist.group.WORLD._get_backend(torch.device("cpu"))
assert type(backend).__module__.startswith("hora.")
assert pickle.loads(pickle.dumps(os._exit)) is before["os", "_exit"][0]
after = snapshot()
classes = {owner for owner, _ in before if isinstance(owner, type)}
for owner, name in before.keys() | {key for key in after if key[0] in classes}:
    (value, code), (new_value, new_code) = (x.get((owner, name), (0, 0)) for x in (before, after))
    if new_value is not value:
        print(f"{owner.__name__}.{name}" if isinstance(owner, type) else name)
    elif new_code is not code:
        print(code.co_name)
if kernels() != kernels_before:
    print("torch.ops.c10d")
if hasattr(dist, "BackendBase"):
    assert type(dist.group.WORLD) is dist.ProcessGroup and isinstance(backend, dist.BackendBase)
    assert "hora.legacy_c10d" not in sys.modules
