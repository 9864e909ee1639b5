"""A program written for Gloo, for 3 ranks. Each rank writes what it observes to FOLDER/RANK.json.

Usage: gloo_program.py FOLDER
"""

import json
import os
import sys
from datetime import timedelta
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed import monitored_barrier
from torch.distributed.device_mesh import init_device_mesh

FOLDER = Path(sys.argv[1])
RANK = int(os.environ["RANK"])
TIMEOUT = timedelta(seconds=120)
observed = {}


def implementation(backend):
    return "hora" if type(backend).__module__.startswith("hora.") else "torch"


def observe(case, group):
    if group == dist.GroupMember.NON_GROUP_MEMBER:
        return
    total = torch.tensor([RANK + 1.0])
    dist.all_reduce(total, group=group)
    observed[case] = {
        "implementation": implementation(group._get_backend(torch.device("cpu"))),
        "sum": total.item(),
        "names": [dist.get_backend(group), dist.get_backend_config(group), group.name()],
        "devices": sorted(device.type for device in group._device_types),
    }


def initialize(case, backend):
    store = dist.FileStore(str(FOLDER / f"store.{len(observed)}"))
    dist.init_process_group(backend, store=store, rank=RANK, world_size=3, timeout=TIMEOUT)
    observe(case, dist.group.WORLD)


def destroy():
    dist.barrier()
    dist.destroy_process_group()


initialize("cpu:gloo", "cpu:gloo")
monitored_barrier()
destroy()
if not torch.accelerator.is_available():  # otherwise PyTorch chooses NCCL
    initialize("no backend", None)
    destroy()

dist.init_process_group("gloo", timeout=TIMEOUT)
observe("gloo", dist.group.WORLD)
os.environ["HORA_REPLACE_GLOO"] = "0"
observe("reference gloo", dist.new_group(backend="gloo"))
# Up to PyTorch 2.13, a plugin leaves this group without a name. FSDP2 of 2.11 registers "fake".
with mock.patch.dict(dist.Backend._plugins):
    dist.Backend._plugins.pop("FAKE", None)
    observe("reference cpu:gloo", dist.new_group(backend="cpu:gloo"))
os.environ["HORA_REPLACE_GLOO"] = "1"
observe("subgroup", dist.new_group([1, 2]))
observe("subgroup by name", dist.new_group([0, 2], backend=dist.Backend.GLOO))
mesh = init_device_mesh("cpu", (3, 1), mesh_dim_names=("data", "model"))
observe("mesh data", mesh.get_group("data"))
observe("mesh model", mesh.get_group("model"))

# The CPU build of PyTorch has no NCCL. This stand-in records how PyTorch creates it.
created = []


def create_stand_in(options, pg_options):
    rank, size = options.group_rank, options.group_size
    with mock.patch.dict(os.environ, HORA_REPLACE_GLOO="0"):
        created.append((pg_options, dist.ProcessGroupGloo(options.store, rank, size, TIMEOUT)))
    return created[-1][1]


dist.Backend.register_backend("stand_in", create_stand_in, extended_api=True, devices=["cuda"])
mixed = dist.new_group([0, 1], backend="cpu:gloo,cuda:stand_in", pg_options="for the stand-in")
observe("mixed", mixed)
if RANK < 2:
    ((pg_options, stand_in),) = created
    observed["mixed"] |= {
        "pg_options": pg_options,
        "has_stand_in": mixed._get_backend(torch.device("cuda")) is stand_in,
        "stand_in_collectives": stand_in._get_sequence_number_for_group(),
        "is_registered": dist.distributed_c10d._resolve_process_group(mixed.group_name) is mixed,
    }
    dist.destroy_process_group(mixed)

# vLLM and torch.distributed.rpc create their groups like this.
direct = dist.ProcessGroupGloo(dist.FileStore(str(FOLDER / "direct")), RANK, 3, TIMEOUT)
total = torch.tensor([RANK + 1.0])
direct.allreduce([total]).wait()
observed["direct"] = {"sum": total.item(), "implementation": implementation(direct)}

cuda_only = dist.new_group(backend="cuda:gloo")
observed["cuda:gloo"] = implementation(cuda_only._get_backend(torch.device("cuda")))

# The members of a subgroup check each other only if hora does not serve the default group.
store = dist.PrefixStore("second", dist.distributed_c10d._get_default_store())
destroy()
os.environ["HORA_REPLACE_GLOO"] = "0"
dist.init_process_group("gloo", store=store, rank=RANK, world_size=3, timeout=TIMEOUT)
for case, without_switch in (("rank 0 on Gloo", 0), ("rank 2 on Gloo", 2)):
    os.environ["HORA_REPLACE_GLOO"] = "0" if without_switch == RANK else "1"
    observe(case, dist.new_group(timeout=TIMEOUT))
direct = dist.ProcessGroupGloo(dist.PrefixStore("direct", store), RANK, 3, TIMEOUT)
direct.allreduce([total]).wait()
observed["direct, rank 2 on Gloo"] = {"sum": total.item(), "class": type(direct).__name__}
os.environ["HORA_REPLACE_GLOO"] = "1"

with mock.patch("hora.membership.rendezvous.rendezvous.__version__", f"{min(RANK, 1)}.0"):
    observe("two versions", dist.new_group(timeout=TIMEOUT))
if os.geteuid() == 0:
    os.seteuid(65534 if RANK == 1 else 0)
    observe("two users", dist.new_group(timeout=TIMEOUT))
    os.seteuid(0)

if RANK == 1:
    try:
        dist.new_group([1, 2], timeout=timedelta(seconds=0.2))
    except RuntimeError as error:
        observed["missing rank"] = str(error)
destroy()
(FOLDER / f"{RANK}.json").write_text(json.dumps(observed))
