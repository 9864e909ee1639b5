"""The start of the programs of test_subgroups.py, which append ``main`` and call ``run_ranks``.

The ranks are forked, so that they import torch once and no launcher ends them after a failure.
"""

import datetime
import multiprocessing
import os
import sys

import torch
import torch.distributed as dist


def total(group=None):
    value = torch.ones(1)
    dist.all_reduce(value, group=group)
    return int(value)


def error_of(group):
    try:
        total(group)
    except RuntimeError as error:
        return f"{type(error).__name__}: {error}"
    raise AssertionError("the allreduce has succeeded")


def count(kind):
    return len(os.listdir(f"/proc/self/{kind}"))


def start(main, rank, size, backend):
    store = dist.FileStore(sys.argv[0] + ".store", -1)
    timeout = datetime.timedelta(seconds=60)
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timeout)
    main(rank, store)


def run_ranks(main, size, backend):
    import hora.torch.distributed.factory  # noqa: F401

    fork = multiprocessing.get_context("fork")
    ranks = [
        fork.Process(target=start, args=(main, rank, size, backend), daemon=True)
        for rank in range(size)
    ]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join(90)
    print([process.exitcode for process in ranks])
