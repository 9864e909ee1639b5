"""Compares results with and without helper threads, also after a fork."""

import os

import hora.torch as hvd
import torch
from engine_threads import helpers, wait_until


def results():
    torch.manual_seed(hvd.rank())
    found = []
    for dtype in (torch.float32, torch.bfloat16):
        x = torch.randn(700_002).to(dtype)
        shared = hvd.symmetric_empty(700_002, dtype=dtype).copy_(x)
        found += [
            hvd.allreduce(x, prescale_factor=0.3),
            hvd.allreduce_(shared).clone(),
            *hvd.grouped_allreduce(x.split(50_001)),
            hvd.reducescatter(x),
            hvd.allgather(x),
            hvd.alltoall(x),
            hvd.broadcast(x, 1),
        ]
    assert hvd.metrics()["in_place_bytes"] > 0
    return [tensor.view(torch.uint8) for tensor in found]


hvd.init()
expected = results()
assert not helpers()  # two ranks own one core each
hvd.shutdown()

threads = 2 + int(os.environ["RANK"])
os.environ["HORA_THREADS"] = str(threads)
hvd.init()
assert all(map(torch.equal, results(), expected))
assert len(helpers()) == threads - 1
wait_until(lambda: all(") S " in (task / "stat").read_text() for task in helpers()))

if (child := os.fork()) == 0:
    hvd.shutdown()
    raise SystemExit(7)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
assert all(map(torch.equal, results(), expected))

hvd.shutdown()
wait_until(lambda: not helpers())
print("done")
