"""The first process kills itself once a spare has imported ``mark``. Its replacement continues."""

import os
import select
import signal
import sys
import time

import mark
from hora.elastic import run
from support.jobs.pidfd import pidfd_open


class State:
    def sync(self):
        pass

    def restore(self):
        pass

    def on_reset(self):
        pass


def spares():
    pids = [int(name.split(".")[1]) for name in os.listdir(mark.FOLDER) if "imported" in name]
    return [pid for pid in pids if pid != os.getpid()]


@run
def train(state):
    memory = int(os.environ["HORA_MEMORY_FD"].split(",")[0])
    if os.fstat(memory).st_size:
        return
    os.pwrite(memory, b"state", 0)
    while os.environ["HORA_SPARES"] != "0" and not spares():
        time.sleep(0.01)
    if "spare" in sys.argv:
        ends = pidfd_open(spares()[0])
        os.kill(spares()[0], signal.SIGKILL)
        select.select([ends], [], [])
    os.killpg(0, signal.SIGKILL)


train(State())
