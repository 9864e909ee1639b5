"""Functions that the programs of test_elastic_training.py share.

The argument of each program is a folder, in which a file "SLOT.STEP" kills that slot once.
"""

import os
import signal
import sys

import torch

me = os.environ["RANK"]
folder = sys.argv[1]


def reach(step):
    moment = f"{folder}/{me}.{step}"
    if os.path.exists(moment):
        os.remove(moment)
        os.kill(os.getpid(), signal.SIGKILL)


def differing(first, second):
    return [name for name in first if not torch.equal(first[name], second[name])]
