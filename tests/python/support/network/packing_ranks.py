"""The steps that the ranks of test_hosts_packing.py run."""

from __future__ import annotations

import hashlib

import hora.torch as hvd
import torch
import torch.distributed as dist

from benchmarks.cluster.network import sent_bytes

ROWS = 5000
WIDTH = 384
USED_ROWS = 50


def tokens_of(rank):
    return torch.randperm(ROWS, generator=torch.Generator().manual_seed(rank))[:USED_ROWS]


def sent_share(model, synchronize, rank, barrier):
    """Returns the bytes that this host sends for a backward pass, relative to the gradient."""
    row = torch.randn(WIDTH, generator=torch.Generator().manual_seed(0))
    barrier()
    before = sent_bytes()["eth0"]
    (model(tokens_of(rank)) * row).sum().backward()
    synchronize()
    barrier()
    sent = sent_bytes()["eth0"] - before
    (weight,) = model.parameters()
    expected = torch.bincount(torch.cat([tokens_of(0), tokens_of(1)]), minlength=ROWS) / 2
    assert torch.equal(weight.grad, expected[:, None] * row)
    return sent / weight.nbytes


def train_with_optimizer():
    hvd.init()
    model = torch.nn.Embedding(ROWS, WIDTH)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    hvd.broadcast_parameters(model, root_rank=0)
    return sent_share(model, optimizer.synchronize, hvd.rank(), hvd.barrier)


def train_with_ddp():
    dist.init_process_group("hora")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Embedding(ROWS, WIDTH))
    return sent_share(model, lambda: None, dist.get_rank(), dist.barrier)


def run_operations():
    """Returns the bytes that this host sends in each operation, and a digest of its result."""
    dist.init_process_group("hora")
    hvd.init()
    rank = dist.get_rank()
    torch.manual_seed(rank)

    def exchange(tensor):
        request = dist.isend(tensor, 1 - rank)
        dist.recv(received := torch.empty_like(tensor), 1 - rank)
        request.wait()
        return received

    def gather_as_bytes(tensor):
        return hvd.allgather(tensor.view(torch.uint8))

    outcomes = {}
    for dtype in (torch.float32, torch.bfloat16):
        for operation in (
            hvd.allreduce,
            hvd.reducescatter,
            hvd.allgather,
            hvd.alltoall,
            exchange,
            gather_as_bytes,
        ):
            tensor = torch.randn(1 << 20).to(dtype)
            dist.barrier()
            before = sent_bytes()["eth0"]
            result = operation(tensor)
            dist.barrier()
            digest = hashlib.sha256(result.view(torch.uint8).numpy()).hexdigest()
            outcomes[operation.__name__, dtype] = sent_bytes()["eth0"] - before, digest
    return outcomes
