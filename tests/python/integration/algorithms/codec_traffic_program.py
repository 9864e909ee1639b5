"""Prints the traffic that each codec saves, and the choice of "auto" on a slow link.

Usage: codec_traffic_program.py TC CODEC..., where TC is the path of the program tc.
"""

import logging
import subprocess
import sys
from pathlib import Path

import hora.torch as hvd
import torch


def sent():
    (line,) = (each for each in Path("/proc/net/dev").read_text().splitlines() if "eth0:" in each)
    return int(line.split(":")[1].split()[8])


def bytes_of(**options):
    value = torch.randn(1 << 20)
    hvd.barrier()
    before = sent()
    hvd.allreduce(value, **options)
    return sent() - before


tc, *codecs = sys.argv[1:]
logging.basicConfig(level="INFO")
hvd.init()
plain = bytes_of()
for name in codecs:
    saved = plain / bytes_of(name=name, compression=getattr(hvd, name)())
    if hvd.rank() == 0:
        print(name, "saves", saved)

slow = "qdisc replace dev eth0 root tbf rate 20mbit burst 32kb latency 50ms"
subprocess.run([tc, *slow.split()], check=True)
weight = torch.nn.Parameter(torch.zeros(64, 64))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), compression="auto")
for _ in range(2):
    (weight * torch.randn(64, 64)).sum().backward()
    optimizer.step()
gathered = hvd.allgather(weight.detach()[None])
print("takes", type(optimizer.compression).__name__, torch.equal(gathered[0], gathered[1]))
