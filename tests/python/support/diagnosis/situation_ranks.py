"""Programs in which users ask why a job is slow or stuck. situations.py runs and records them.

Each function runs on all ranks until the job is terminated. Its docstring states the cause.
Recorded stacks count lines from the start of a function: record a program again after editing it.
"""

from __future__ import annotations

import io
import itertools
import os
import signal
import sys
import threading
import time
from datetime import timedelta

import hora
import numpy

RANK = int(os.environ.get("RANK", "0"))
FOREVER = sys.maxsize


def query_in(seconds):
    """Tells the recorder when to query the job."""
    if RANK == 0:
        print(f"query in {seconds} process {os.getpid()}", flush=True)


def hang():
    threading.Event().wait()


def steps(count, seconds, late=None, late_s=0.0):
    hora.init()
    for _ in range(count):
        time.sleep(late_s if late == RANK else seconds)
        hora.allreduce(numpy.ones(1), name="loss")


def distributed():
    import torch.distributed as dist

    dist.init_process_group("gloo")
    dist.barrier()
    return dist


def ddp_step():
    """Returns a function that trains on one batch."""
    import torch

    distributed()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))

    def train_with_ddp():
        time.sleep(0.1)
        model(torch.ones(1)).sum().backward()

    return train_with_ddp


def horovod_step():
    """Returns a function that trains on one batch."""
    import hora.torch as hvd
    import torch

    hvd.init()
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())

    def train_with_horovod():
        time.sleep(0.1)
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()

    return train_with_horovod


def loader(load):
    """Returns an endless DataLoader whose worker calls ``load`` with each index."""
    import torch

    class Samples(torch.utils.data.IterableDataset):
        def __iter__(self):
            return (load(index) or index for index in itertools.count())

    return torch.utils.data.DataLoader(Samples(), num_workers=1, multiprocessing_context="fork")


def run_pipeline(stage_s, microbatches):
    import torch

    dist = distributed()
    while True:
        for direction in [1] * microbatches + [-1] * microbatches:
            if 0 <= RANK - direction < dist.get_world_size():
                dist.recv(torch.zeros(1), RANK - direction)
            time.sleep(stage_s)
            if 0 <= RANK + direction < dist.get_world_size():
                dist.isend(torch.zeros(1), RANK + direction)


# --- Jobs that advance ---------------------------------------------------------------------------


def healthy():
    """None."""
    steps(60, 0.2)
    query_in(33)
    steps(FOREVER, 0.2)


def single_rank():
    """None; one rank makes steps of 1 ms."""
    steps(1, 0)
    query_in(3)
    steps(FOREVER, 0.001)


def long_steps():
    """None; the query comes late in a step of 10 s."""
    steps(4, 10)
    query_in(6)
    steps(FOREVER, 10)


def pipeline():
    """None; the stages wait for half of the time."""
    query_in(25)
    run_pipeline(0.2, microbatches=2)


def pipeline_with_long_stages():
    """None; a stage waits for 16 s in each step."""
    query_in(75)
    run_pipeline(4, microbatches=1)


def pipeline_with_slow_stage():
    """Rank 1 has too many layers."""
    query_in(25)
    run_pipeline(0.4 if RANK == 1 else 0.1, microbatches=4)


def straggler():
    """Rank 1 computes longer."""
    steps(1, 0)
    query_in(10)
    steps(FOREVER, 0.05, late=1, late_s=0.25)


def straggler_in_long_steps():
    """Rank 1 computes longer, in steps of which 30 s contain only three."""
    steps(8, 4, late=1, late_s=10)
    query_in(7)
    steps(FOREVER, 4, late=1, late_s=10)


def recovered_straggler():
    """None; rank 1 was slow until 33 s ago."""
    steps(20, 0.2, late=1, late_s=1)
    query_in(33)
    steps(FOREVER, 0.2)


def new_straggler():
    """Rank 2 is slow. Rank 1 has cost more, but has recovered."""
    steps(30, 0.2, late=1, late_s=1.5)
    query_in(33)
    steps(FOREVER, 0.2, late=2, late_s=0.4)


def ranks_take_turns():
    """In each step, another rank is slow."""
    steps(1, 0)
    query_in(15)
    for step in itertools.count():
        steps(1, 0.1, late=step % 3, late_s=0.6)


def all_ranks_slow_down():
    """The steps have become longer on all ranks."""
    steps(60, 0.2)
    query_in(33.5)
    steps(FOREVER, 1)


def rank_in_join():
    """None; rank 0 has no batches left, and waits in join while rank 1 trains."""
    import hora.torch as hvd

    steps(10, 0.1)
    query_in(8)
    if RANK == 0:
        hvd.join()
    steps(FOREVER, 0.1)


def training_thread():
    """None; the main thread has made the calls of the setup, and another thread trains."""
    steps(10, 0.1)
    thread = threading.Thread(target=steps, args=(FOREVER, 0.1))
    thread.start()
    query_in(8)
    thread.join()


def slow_loaders():
    """The loader of every rank is slow."""
    train = ddp_step()
    for index in loader(lambda _: time.sleep(2)):
        train()
        if index == 5:
            query_in(0.9)


# --- Jobs in which no rank waits -----------------------------------------------------------------


def first_step():
    """None; the first step is long."""
    steps(3, 0)
    query_in(6)
    steps(FOREVER, 300)


def repeated_pause():
    """None; all ranks evaluate, as they did before."""
    steps(10, 0.2)
    steps(1, 12)
    steps(10, 0.2)
    query_in(6)
    steps(1, 12)


def frozen():
    """All ranks are stuck outside hora."""
    steps(10, 0.1)
    query_in(15)
    hang()


def frozen_after_long_steps():
    """All ranks are stuck, after steps of 5 s."""
    steps(4, 5)
    query_in(12)
    hang()


def report_metrics():
    while True:
        time.sleep(0.2)
        hora.allreduce(numpy.ones(1), name="metrics")


def frozen_with_heartbeats():
    """All main threads are stuck, while a thread of each rank keeps making calls."""
    hora.init()
    threading.Thread(target=report_metrics, daemon=True).start()
    steps(10, 0.1)
    query_in(8)
    hang()


def frozen_loaders():
    """The loader of every rank is stuck."""
    train = ddp_step()
    for index in loader(lambda index: index == 20 and hang()):
        train()
        if index == 19:
            query_in(20)


# --- Jobs in which ranks wait for one ------------------------------------------------------------


def stuck_loader():
    """The loader of rank 1 is stuck."""
    train = ddp_step()
    for index in loader(lambda index: (RANK, index) == (1, 20) and hang()):
        train()
        if index == 19:
            query_in(12)


def evaluate():
    time.sleep(3600)


def rank_0_evaluates():
    """Rank 0 evaluates after an epoch, while rank 1 has begun the next one."""
    train = ddp_step()
    for _epoch in range(2):
        for _batch in range(20):
            train()
        query_in(12)
        if RANK == 0:
            evaluate()


def rank_0_saves():
    """Rank 0 saves a checkpoint to a file system that hangs."""
    import torch

    class HangingFile(io.BytesIO):
        def write(self, data):
            hang()

    train = horovod_step()
    for batch in range(40):
        train()
        if RANK == 0 and batch == 20:
            query_in(12)
            torch.save({}, HangingFile())


def lock():
    """Rank 1 waits for a lock that it holds."""
    train, held = ddp_step(), threading.Lock()
    for batch in range(40):
        if batch == 20:
            query_in(12)
        if RANK == 1 and batch >= 19:
            held.acquire()
        train()


def exception_handler():
    """An exception has ended the loop of rank 1, and its handler hangs."""
    train = ddp_step()
    try:
        for batch in range(40):
            if batch == 20:
                query_in(12)
            if (RANK, batch) == (1, 20):
                raise MemoryError
            train()
    except MemoryError:
        hang()


def uneven_batches():
    """Rank 0 has one batch less."""
    train = ddp_step()
    for _batch in range(20 + RANK):
        train()
    query_in(12)
    evaluate()


def uneven_batches_with_horovod():
    """Rank 0 has one batch less."""
    train = horovod_step()
    for _batch in range(20 + RANK):
        train()
    query_in(12)
    evaluate()


def monitored_barrier():
    """Rank 1 is late for a monitored barrier."""
    dist = distributed()
    for _step in range(10):
        time.sleep(0.1)
        dist.barrier()
    query_in(6)
    if RANK == 1:
        hang()
    dist.monitored_barrier(timeout=timedelta(hours=1))


def stopped_rank():
    """Rank 1 has received SIGSTOP."""
    steps(10, 0.1)
    query_in(6)
    if RANK == 1:
        os.kill(os.getpid(), signal.SIGSTOP)
    steps(1, 0)


def stuck_rank_with_heartbeats():
    """Rank 1 is stuck, while a thread of each rank keeps making calls."""
    dist = distributed()
    group = dist.new_group()

    def send_heartbeats():
        while True:
            time.sleep(0.5)
            dist.barrier(group)

    threading.Thread(target=send_heartbeats, daemon=True).start()
    query_in(12)
    if RANK == 1:
        hang()
    dist.barrier()


# --- Deadlocks -----------------------------------------------------------------------------------


def call_in_another_group():
    """Rank 1 calls a barrier of another group in the middle of the loop."""
    import torch.distributed as dist

    train = ddp_step()
    group = dist.new_group(group_desc="metrics")
    for batch in range(40):
        if batch == 20:
            query_in(15)
        train()
        dist.barrier(group if (RANK, batch) == (1, 20) else None)


def conditional_collective():
    """Only rank 0 averages a metric after an epoch."""
    train = horovod_step()
    for _epoch in range(2):
        for _batch in range(20):
            train()
        query_in(12)
        if RANK == 0:
            hora.allreduce(numpy.ones(1), name="accuracy")


def uneven_batches_before_a_metric():
    """Rank 0 has one batch less, and all ranks average a metric after an epoch."""
    train = horovod_step()
    for _epoch in range(2):
        for _batch in range(20 + RANK):
            train()
        query_in(12)
        hora.allreduce(numpy.ones(1), name="accuracy")


def new_group_of_members():
    """Only the members of each group call new_group."""
    dist = distributed()
    query_in(8)
    for ranks in [0, 1], [1, 2]:
        if RANK in ranks:
            dist.barrier(dist.new_group(ranks))
    dist.barrier()


if __name__ == "__main__":
    globals()[sys.argv[1]]()
