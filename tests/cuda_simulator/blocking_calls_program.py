"""Checks which calls of NCCL wait for the peer.

Rank 1 makes each call late: after a delay, or after the call of rank 0 has returned.
"""

import mmap
import os
import time
from ctypes import CDLL, Structure, byref, c_char, c_size_t, c_void_p


class UniqueId(Structure):
    _fields_ = [("internal", c_char * 128)]


def create(function, *arguments):
    handle = c_void_p()
    assert function(byref(handle), *arguments) == 0
    return handle


api = CDLL(None)
nccl = CDLL(os.environ.get("HORA_NCCL_LIBRARY"))
reader, writer = os.pipe()
arrivals = mmap.mmap(-1, 1)
rank = int(os.fork() == 0)
os.close((reader, writer)[rank])
api.cudaSetDevice(rank)
buffer = create(api.cudaMalloc, c_size_t(64))
count = c_size_t(4)
calls = 0


def new_communicator():
    unique_id = UniqueId()
    if rank == 0:
        assert nccl.ncclGetUniqueId(byref(unique_id)) == 0
        os.write(writer, unique_id)
    else:
        os.readv(reader, [unique_id])
    return create(nccl.ncclCommInitRankConfig, 2, unique_id, rank, None)


def waits_for_peer(call):
    global calls
    calls += 1
    if rank == 1:
        time.sleep(0.2)
        arrivals[0] += 1
    assert call() == 0 and arrivals[0] >= calls


def returns_alone(call):
    assert rank == 0 or os.read(reader, 1)
    assert call() == 0
    assert rank == 1 or os.write(writer, b".")


def collective():
    return nccl.ncclAllReduce(buffer, buffer, count, 7, 0, first, None)


def message():
    return (nccl.ncclSend, nccl.ncclRecv)[rank](buffer, count, 7, 1 - rank, first, None)


first, second, third = (new_communicator() for _ in range(3))
for operation in collective, message:
    waits_for_peer(operation)
    returns_alone(operation)
waits_for_peer(lambda: nccl.ncclCommFinalize(first))
returns_alone(lambda: nccl.ncclCommDestroy(first))
waits_for_peer(lambda: nccl.ncclCommDestroy(second))
returns_alone(lambda: nccl.ncclCommAbort(third))
assert rank == 1 or os.wait()[1] == 0
