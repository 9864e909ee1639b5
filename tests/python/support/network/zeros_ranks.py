"""The steps that the ranks of test_hosts_zeros.py run."""

from __future__ import annotations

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
    barrier()
    before = sent_bytes()["eth0"]
    model(tokens_of(rank)).sum().backward()
    synchronize()
    barrier()
    sent = sent_bytes()["eth0"] - before
    (weight,) = model.parameters()
    expected = torch.bincount(torch.cat([tokens_of(0), tokens_of(1)]), minlength=ROWS) / 2
    assert torch.equal(weight.grad, expected[:, None].expand(ROWS, WIDTH))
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
