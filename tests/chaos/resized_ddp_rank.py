"""A DDP rank of a job that loses rank 0, continues without it, and then admits its replacement.

It checks its parameters against a single process with the same global batches, and prints the
sizes of the groups in which it has trained.

Usage: horarun -np 3 --min-np 1 python resized_ddp_rank.py FOLDER VARIANT
"""

from __future__ import annotations

import copy
import os
import signal
import sys
import time
from pathlib import Path

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

folder = Path(sys.argv[1])
variant = sys.argv[2]
slot = int(os.environ["RANK"])
KILLED = folder / "killed"
HAS_SHRUNK = folder / "has_shrunk"
FULL_SIZE = 3
KILL_STEP = 2


class RankZeroState(hvd.elastic.State):
    """A state as scripts for Horovod write it, which relies on rank 0 being a survivor."""

    def __init__(self, step: int) -> None:
        super().__init__()
        self.step = step
        self.save()

    def save(self) -> None:
        self.saved = copy.deepcopy((self.step, network.state_dict(), optimizer.state_dict()))

    def restore(self) -> None:
        self.step, parameters, momenta = copy.deepcopy(self.saved)
        network.load_state_dict(parameters)
        optimizer.load_state_dict(momenta)

    def sync(self) -> None:
        self.saved = hvd.broadcast_object(self.saved, 0)
        self.restore()


def make_network() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(1)
    network = nn.Sequential(nn.Linear(5, 40), nn.Tanh(), nn.Linear(40, 2)).double()
    return network, torch.optim.SGD(network.parameters(), lr=0.01, momentum=0.9)


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, rows: slice) -> None:
    batch = torch.randn(6, 5, generator=torch.Generator().manual_seed(step)).double()
    optimizer.zero_grad()
    (model(batch[rows]) - batch[rows, :2]).square().mean().backward()
    if getattr(model, "require_manual_backward_finalization", False):
        model.finalize_backward()
    optimizer.step()


def wrap(group: dist.ProcessGroup | None = None) -> nn.Module:
    options = {"lazy_bucket_allocation": True} if variant == "lazy_buckets" else {}
    model = DistributedDataParallel(network, process_group=group, bucket_cap_mb=0.0005, **options)
    if variant == "manual_finalization":
        model.require_manual_backward_finalization = True
    return model


def set_up() -> nn.Module | None:
    """Returns the model, or None if the training function creates it."""
    if variant == "init_in_function":
        return None
    if variant == "hvd_init_first":
        hvd.init()
        dist.init_process_group("hora", rank=hvd.rank(), world_size=hvd.size())
    else:
        dist.init_process_group(None if variant == "replace_gloo" else "hora")
    dist.barrier()
    if variant == "group_in_function":
        return None
    if variant == "collective_in_setup":
        dist.all_reduce(torch.ones(1))
    if variant == "subgroup":
        dist.new_group([1, 2])
    if variant == "gloo_subgroup":
        dist.new_group(backend="gloo")
    if variant == "fsdp":
        from torch.distributed.fsdp import fully_shard

        return fully_shard(network)
    model = wrap(dist.new_group() if variant == "second_group" else None)
    if variant == "builtin_hook":
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.ALLREDUCE)
    if variant == "stateful_hook":
        model.register_comm_hook(powerSGD_hook.PowerSGDState(None), powerSGD_hook.powerSGD_hook)
    return torch.compile(model, backend="aot_eager") if variant == "compiled" else model


def kill(*_: object) -> None:
    KILLED.touch()
    os.kill(os.getpid(), signal.SIGKILL)


@hvd.elastic.run
def train(state: hvd.elastic.State, model: nn.Module | None) -> None:
    if not dist.is_initialized():
        dist.init_process_group("hora")
    model = model or wrap(dist.new_group())
    rank = dist.get_rank()
    size = dist.get_world_size()
    first_step = state.step
    assert (rank, size) == (hvd.rank(), hvd.size())
    assert rank == slot or size < FULL_SIZE or variant == "own_state"
    sizes.append(size)
    while not (0 < first_step < state.step - 2 and size == FULL_SIZE):
        if state.step == KILL_STEP and variant == "script_error":
            raise RuntimeError("an error of the script")
        if state.step == KILL_STEP and slot == 0 and not KILLED.exists():
            if variant == "fsdp":
                kill()
            network[0].weight.register_hook(kill)  # runs after the first bucket was sent
        take_step(model, optimizer, state.step, slice(rank, None, size))
        state.step += 1
        state.commit()
        if size < FULL_SIZE:
            HAS_SHRUNK.touch()


while KILLED.exists() and not HAS_SHRUNK.exists():  # a replacement that is slow to start
    time.sleep(0.01)
network, optimizer = make_network()
model = set_up()
if variant == "fsdp":
    optimizer = torch.optim.SGD(network.parameters(), lr=0.01)
sizes: list[int] = []
state = RankZeroState(0) if variant == "own_state" else None
state = state or hvd.elastic.TorchState(network, optimizer, step=0)
train(state, model)
reference, reference_optimizer = make_network()
for step in range(state.step):
    take_step(reference, reference_optimizer, step, slice(None))
torch.testing.assert_close(network.state_dict(), reference.state_dict(), rtol=0, atol=1e-12)
print(f"slot {slot} has trained in groups of {sizes}")
dist.destroy_process_group()
