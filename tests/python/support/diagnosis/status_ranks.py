"""The ranks of test_status.py. The test calls these functions; see benchmarks/cluster/ranks.py."""

from __future__ import annotations

import ctypes
import os
import sys
import time
from multiprocessing.connection import Client
from pathlib import Path

import hora.torch as hvd
import torch
import torch.distributed as dist

# A terminal would change its title if this name reached it unescaped.
UNSAFE_NAME = "pipeline\x1b]0;title\x07"
PAIRS = {"tensor": [0, 1], UNSAFE_NAME: [1, 2], "expert": [0, 2]}

_state = {}


def initialize(api):
    if api == "horovod":
        hvd.init()
    else:
        dist.init_process_group("gloo")
    _state.update(is_horovod=api == "horovod", rank=int(os.environ["RANK"]))


def allreduce(count=1):
    if _state["is_horovod"]:
        hvd.allreduce_(torch.randn(count), name=f"values.{count}")
    else:
        dist.all_reduce(torch.randn(count))


def allreduce_repeatedly(steps, count):
    for _ in range(steps):
        allreduce(count)


def allreduce_with_delays(late_ranks, delay_s):
    """Runs a step for each entry, in which that rank is late. Returns the times in allreduce."""
    times = []
    for late in late_ranks:
        time.sleep(delay_s * (late == _state["rank"]))
        start = time.monotonic()
        allreduce()
        times.append(time.monotonic() - start)
    return times


def run_equal_steps(stop_file):
    """Runs steps of 0.2 s on every rank, until one of them sees the file."""
    is_stopped = torch.zeros(1)
    while not is_stopped:
        time.sleep(0.2)
        is_stopped.fill_(stop_file.exists())
        if _state["is_horovod"]:
            hvd.allreduce_(is_stopped, name="is_stopped")
        else:
            dist.all_reduce(is_stopped)


def hold_gil_and_allreduce(holder, fifo):
    """The holder keeps the GIL until a writer opens the FIFO."""
    if _state["rank"] == holder:
        os.close(ctypes.PyDLL(None).open(os.fsencode(fifo), os.O_RDONLY))
    allreduce()


def deadlock():
    """Each of three ranks waits in another pair."""
    rank = _state["rank"]
    name = list(PAIRS)[_state["rank"]]
    if _state["is_horovod"]:
        sets = [hvd.add_process_set(pair) for pair in PAIRS.values()]
        hvd.allreduce(torch.ones(1), name=name, process_set=sets[rank])
    else:
        groups = [dist.new_group(pair, group_desc=desc) for desc, pair in PAIRS.items()]
        dist.all_reduce(torch.ones(1), group=groups[rank])


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[4]))
    sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # the calls name this module
    from benchmarks.cluster.ranks import serve

    serve(Client(f"{sys.argv[1]}/{os.environ['RANK']}"))
