"""Three ranks reconfigure their group after rank 0 dies, and again for its replacement."""

import os
import signal
import sys
from datetime import timedelta
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _verify_params_across_processes


def run(rank, is_new):
    def say(message):
        process = f"{rank} new" if is_new else rank
        os.write(1, f"{process}: {message}\n".encode())  # one atomic write

    store = dist.FileStore(sys.argv[1], 3)
    pg_options = SimpleNamespace(enable_reconfigure=True)
    dist.init_process_group("hora", store=store, rank=rank, world_size=3, pg_options=pg_options)
    group = dist.group.WORLD

    def form(number, ranks):
        store.set(f"{number}/{rank}", group.get_reconfigure_handle())
        handles = [store.get(f"{number}/{one}").decode() for one in ranks]
        options = SimpleNamespace(uuid=number, handles=handles, timeout=timedelta(seconds=60))
        group.reconfigure(options).wait()
        values = torch.tensor([10.0**rank])
        dist.all_reduce(values)
        _verify_params_across_processes(group, [values], None)  # C++ knows the size as well
        say(f"{dist.get_rank()} of {dist.get_world_size()}, {values.item():g}")
        return options

    def fail():
        try:
            dist.all_reduce(torch.ones(1))
        except RuntimeError as error:
            say(error)

    if not is_new:
        fail()
        form(1, [0, 1, 2])
        if rank == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        fail()
        form(2, [2, 1])
    last = form(3, [0, 1, 2])
    dist.barrier()
    try:
        group.reconfigure(last)
    except ValueError as error:
        say(error)
    dist.destroy_process_group()


ranks = []
for args in ((0, False), (1, False), (2, False), (0, True)):
    ranks.append(os.fork())
    if ranks[-1] == 0:
        run(*args)
        os._exit(0)
print([os.waitstatus_to_exitcode(os.waitpid(rank, 0)[1]) for rank in ranks])
