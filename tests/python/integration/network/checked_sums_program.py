"""Runs collectives and checks their results until FOLDER/stop exists. Arguments: FOLDER PATTERN.

Sums of small integers are exact in any order. New process sets keep opening connections.
"""

import os
import sys
from array import array
from pathlib import Path

import numpy
from hora import _core
from hora.membership import detect as bootstrap

sys.path.insert(0, str(Path(__file__).parents[2]))

from support.jobs import bare as hvd
from support.jobs.bare import ones

folder = sys.argv[1]
pattern = sys.argv[2].encode()
hvd.init()
rank, size = hvd.rank(), hvd.size()


def report(kind, text):
    path = f"{folder}/{kind}.{rank}"
    with open(path + ".tmp", "w", opener=lambda p, f: os.open(p, f, 0o600)) as out:
        out.write(text)
    os.rename(path + ".tmp", path)


report("key", bootstrap.detect(os.environ, timeout=60).key.hex())
sent = pattern * 40
steps = wrong = 0
bases = [numpy.arange(n) * 7 % 1000 for n in (1, 1000, 300_000)]
while True:
    for base in bases:
        local = ((base + 13 * steps) * (rank + 1)).astype("float32")
        expected = ((base + 13 * steps) * (size * (size + 1) // 2)).astype("float32")
        summed = hvd.allreduce_(hvd.Tensor(array("f", local.tobytes())), name=str(len(base)))
        wrong += not numpy.array_equal(summed.values, expected)
    buffer = hvd.Tensor(array("B", sent if rank == 0 else bytes(len(sent))))
    wrong += hvd.broadcast_(buffer, 0, name="pattern").values.tobytes() != sent
    if steps % 5 == 0:
        ends = _core.add_process_set(*_core.plan_process_sets([[0, size - 1]]))
        if rank in (0, size - 1):
            alone = hvd.allreduce_(ones(9), name="ends", process_set=ends)
            wrong += alone.tolist() != [2.0] * 9
        _core.remove_process_set(ends)
    steps += 1
    if steps % 5 == 0:
        report("steps", str(steps))
    stop = hvd.full(1, float(os.path.exists(f"{folder}/stop")))
    if hvd.allreduce_(stop, name="stop", op=hvd.Max).tolist()[0]:
        break
report("result", f"{steps} {wrong}")
