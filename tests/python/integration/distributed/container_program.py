"""One of two ranks whose host names do not resolve. The arguments are FOLDER RANK ADDRESS."""

import datetime
import socket
import sys

import torch
import torch.distributed as dist
from hora.torch.distributed import HoraProcessGroup

folder = sys.argv[1]
rank = int(sys.argv[2])
address = sys.argv[3]
resolve = socket.getaddrinfo


def resolve_own_name(host, *args, **kwargs):
    return resolve(address if host == f"container{rank}" else host, *args, **kwargs)


def add_up(group):
    total = torch.ones(100_000)
    group.allreduce([total]).wait()
    is_gloo = type(group) is dist.ProcessGroupGloo or (
        type(group) is dist.ProcessGroup and not isinstance(group, HoraProcessGroup)
    )
    print("gloo" if is_gloo else "hora", int(total.min()))


timeout = datetime.timedelta(seconds=60)
socket.gethostname = lambda: f"container{rank}"
# No name resolves, so the devices must select the interface.
for name, device in (("interface", "eth0"), ("hostname", address)):
    options = dist.ProcessGroupGloo._Options()
    options._timeout = timeout
    options._devices = [dist.ProcessGroupGloo.create_device(**{name: device})]
    add_up(dist.ProcessGroupGloo(dist.FileStore(f"{folder}/{name}"), rank, 2, options))
socket.getaddrinfo = resolve_own_name
dist.init_process_group("gloo", f"file://{folder}/world", timeout, 2, rank)
add_up(dist.group.WORLD)
