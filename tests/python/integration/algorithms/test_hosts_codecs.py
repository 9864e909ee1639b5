"""The traffic that codecs save between hosts, and the choice of "auto" on a slow link."""

from __future__ import annotations

import re
import shutil

import pytest
from fork_server import forked_python
from hosts import Hosts

pytest.importorskip("torch")

DEADLINE_S = 110
# The minimum compression ratio of each codec, measured on the network interface.
MIN_RATIOS = {"BF16": 2, "Int8": 3.9, "Int4": 7.3, "OneBit": 25, "TopK": 45}
OVERHEAD = 1.06  # allows for packet headers and control messages

SCRIPT = f"""
import logging, subprocess
from pathlib import Path
import torch
import hora.torch as hvd

def sent():
    (line,) = (each for each in Path("/proc/net/dev").read_text().splitlines() if "eth0:" in each)
    return int(line.split(":")[1].split()[8])

def bytes_of(**options):
    value = torch.randn(1 << 20)
    hvd.barrier()
    before = sent()
    hvd.allreduce(value, **options)
    return sent() - before

logging.basicConfig(level="INFO")
hvd.init()
plain = bytes_of()
for name in {list(MIN_RATIOS)}:
    saved = plain / bytes_of(name=name, compression=getattr(hvd, name)())
    if hvd.rank() == 0:
        print(name, "saves", saved)

slow = "qdisc replace dev eth0 root tbf rate 20mbit burst 32kb latency 50ms"
subprocess.run(["{shutil.which("tc")}", *slow.split()], check=True)
weight = torch.nn.Parameter(torch.zeros(64, 64))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), compression="auto")
for _ in range(2):
    (weight * torch.randn(64, 64)).sum().backward()
    optimizer.step()
gathered = hvd.allgather(weight.detach()[None])
print("takes", type(optimizer.compression).__name__, torch.equal(gathered[0], gathered[1]))
"""


@pytest.mark.skipif(shutil.which("tc") is None, reason="iproute2 has tc")
def test_fewer_bytes_leave_a_host(tmp_path):
    with Hosts(2, tmp_path) as network:
        argv = ("-H", "h1:1,h2:1", "-x", "OMP_NUM_THREADS=1", "--", forked_python(), "-c", SCRIPT)
        code, out, err = network.run("h1", network.horarun(*argv), DEADLINE_S)
    assert code == 0, out + err
    saved = dict(re.findall(r"(\w+) saves ([\d.]+)", out))
    for name, min_ratio in MIN_RATIOS.items():
        assert float(saved[name]) >= min_ratio / OVERHEAD, name
    selected = re.findall(r"takes (\w+) True", out)
    assert selected in (["Int8"] * 2, ["Int4"] * 2), out
    selection = f"compression='auto' selected {selected[0]}: 1 MiB allreduce takes"
    assert len(re.findall(selection, out + err)) == 1
