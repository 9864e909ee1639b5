"""A process with a group of its own forks pairs of ranks, which end in different ways."""

import multiprocessing
import sys
import threading

import hora.torch.distributed  # noqa: F401
import torch
import torch.distributed as dist
from hora.errors import NotInitializedError, PeerFailedError


def run_rank(rank, name, exit_code):
    try:
        dist.all_reduce(torch.ones(1))
        sys.exit("the child has used its parent's group")
    except NotInitializedError:
        dist.destroy_process_group()
    where = f"file://{sys.argv[1]}/{name}"
    dist.init_process_group("hora", init_method=where, rank=rank, world_size=2)
    if rank == 0:

        def send():
            if name == "thread":  # outlives the function
                threading.main_thread().join()
            dist.send(torch.ones(1), 1)

        threading.Thread(target=send).start() if name == "thread" else send()
        return None if exit_code is None else sys.exit(exit_code)
    sender_has_exited.wait()
    message = torch.zeros(1)
    try:
        if exit_code:
            dist.barrier()
        dist.recv(message, 0)
        print(name, message.item(), flush=True)
    except PeerFailedError:
        print(name, "peer failed", flush=True)


dist.init_process_group("hora", store=dist.HashStore(), rank=0, world_size=1)
fork = multiprocessing.get_context("fork")
for case in (("returns", None), ("exits", 0), ("thread", None), ("fails", 3)):
    sender_has_exited = fork.Event()
    sender, receiver = (fork.Process(target=run_rank, args=(rank, *case)) for rank in range(2))
    sender.start(), receiver.start()
    sender.join()
    sender_has_exited.set()
    receiver.join()
dist.all_reduce(torch.ones(1))
