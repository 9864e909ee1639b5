"""The start of programs that check at exit that no thread is inside NCCL.

test_life_cycle.py appends the rest of each program.
"""

import atexit
import contextlib
import pathlib
import sys

from support.jobs.waiting import wait_until


def has_exited(pid):
    with contextlib.suppress(OSError):
        return "(zombie)" in pathlib.Path("/proc", str(pid), "status").read_text()
    return True


def has_nccl_threads():
    names = set()
    for thread in pathlib.Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # the thread has ended
            names.add((thread / "comm").read_text().strip())
    names.discard("NCCL RAS")  # belongs to the process, not to a communicator
    return any("nccl" in name.lower() for name in names)


@atexit.register  # runs after hora's exit hooks
def check_threads():
    wait_until(lambda: not has_nccl_threads(), "NCCL's threads to end", timeout_s=20)
    print("no thread is inside NCCL", file=sys.stderr)


# hora is imported after the registration above, so that its exit hooks run first.
import hora.torch as hvd  # noqa: E402
import torch  # noqa: E402


def check_allreduce(members=hvd.global_process_set):
    values = torch.ones(4, device=hvd.set_device())
    assert hvd.allreduce(values, op=hvd.Sum, process_set=members).tolist() == [members.size()] * 4
