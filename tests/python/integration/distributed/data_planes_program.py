"""Three ranks on two hosts create groups with equal and with different security modes."""

import os

import torch
import torch.distributed as dist


def report(case, group):
    total = torch.ones(100_000)
    dist.all_reduce(total, group=group)
    backend = group._get_backend(torch.device("cpu"))
    print(case, type(backend).__module__.partition(".")[0], int(total.min()))


dist.init_process_group("gloo")
rank = dist.get_rank()
store = dist.distributed_c10d._get_default_store()
report("world", dist.group.WORLD)
# Ranks with different security modes cannot form a group, and the error shows both modes.
for backend, mode in (("gloo", "auth"), ("gloo", "tls"), ("hora", "auth")):
    if rank == 1:
        os.environ["HORA_DATA_PLANE"] = mode
    try:
        if mode == "auth":
            group = dist.new_group([0, 1], backend=backend)
            if rank < 2:
                report(f"{backend} {mode}", group)
        elif rank < 2:  # unlike a subgroup, this group always has a rendezvous
            dist.ProcessGroupGloo(dist.PrefixStore("own", store), rank, 2)
    except RuntimeError as error:
        print(backend, mode, error)
os.environ.pop("HORA_DATA_PLANE", None)
dist.barrier()
