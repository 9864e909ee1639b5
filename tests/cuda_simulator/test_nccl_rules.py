"""A run fails if its ranks break a rule of NCCL, although every rank exits with status 0."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

FUNCTIONS = """
import os
from ctypes import CDLL, Structure, byref, c_char, c_size_t, c_void_p

class UniqueId(Structure):
    _fields_ = [("internal", c_char * 128)]

def create(function, *arguments):
    handle = c_void_p()
    assert function(byref(handle), *arguments) == 0
    return handle

def allreduce(comm, stream=0, count=4, dtype=7, op=0):
    buffer = buffers[stream]
    api.ncclAllReduce(buffer, buffer, c_size_t(count), dtype, op, comm, streams[stream])

api = CDLL(None)
"""
# Two ranks with two communicators, `a` and `b`, and two streams with a buffer each.
PREAMBLE = """
rank = int(os.fork() == 0)
api.cudaSetDevice(rank)
a, b = (create(api.ncclCommInitRank, 2, UniqueId(name), rank) for name in (b"a", b"b"))
streams = [create(api.cudaStreamCreateWithFlags, 1) for _ in range(2)]
buffers = [create(api.cudaMalloc, c_size_t(64)) for _ in range(2)]
allreduce(a), allreduce(b), api.cudaDeviceSynchronize()  # the first calls wait for the peer
"""
EPILOGUE = """
api.cudaDeviceSynchronize()
if rank == 0:
    assert os.wait()[1] == 0
    print("finished")
"""
WRONG_PROGRAMS = {
    "different launch orders": (
        "for i in (rank, 1 - rank): allreduce((a, b)[i], stream=i)",
        r"launch order: process \d+ launches ncclAllReduce.* before .*; process \d+ launches",
    ),
    "concurrent communicators": (
        "allreduce(a); allreduce(b, stream=1)",
        "launch order: .* concurrently with another communicator",
    ),
    "different counts": ("allreduce(a, count=4 + rank)", "mismatch: .*count=4.*count=5"),
    "different types": ("allreduce(a, dtype=(2, 7)[rank])", "mismatch: .*type=2.*type=7"),
    "different operators": ("allreduce(a, op=rank)", "mismatch: .*op=0.*op=1"),
    "different roots": (
        "api.ncclBcast(buffers[0], c_size_t(4), 7, rank, a, streams[0])",
        "mismatch: .*root=0.*root=1",
    ),
    "different message sizes": (
        "call = (api.ncclSend, api.ncclRecv)[rank]\n"
        "call(buffers[0], c_size_t(4 + rank), 7, 1 - rank, a, streams[0])",
        "mismatch: .*ncclSend/ncclRecv",
    ),
    "race with a collective": (
        "allreduce(a); api.cudaMemsetAsync(buffers[0], 0, c_size_t(1), streams[1])",
        "race: .* after the write by ncclAllReduce",
    ),
    "destroyed communicator": ("api.ncclCommAbort(a); allreduce(a)", "NCCL usage: .* destroyed"),
    "implicit context": (
        "import threading\n"
        "thread = threading.Thread(target=create, args=(api.cudaEventCreate,))\n"
        "thread.start(); thread.join()",
        "context: .* creates a context on cuda:0, but the process already has one on cuda:1",
    ),
}


def run(program: str) -> subprocess.CompletedProcess[str]:
    return run_script(FUNCTIONS + PREAMBLE + program + EPILOGUE)


def run_script(script: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "cuda_simulator", sys.executable, "-S", "-c", script]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.stdout == "finished\n", result.stderr
    return result


@pytest.mark.parametrize("name", WRONG_PROGRAMS)
def test_wrong_program_fails_the_run(name):
    program, pattern = WRONG_PROGRAMS[name]
    result = run(program)
    assert result.returncode == 1 and re.search(pattern, result.stderr), result.stderr


def test_ordered_communicators_pass():
    result = run("allreduce(a); allreduce(b); allreduce(a)")
    assert (result.returncode, result.stderr) == (0, "")


def test_communicator_of_one_rank_needs_no_order():
    result = run(
        "own = create(api.ncclCommInitRank, 1, UniqueId(b'own%d' % rank), 0)\n"
        "allreduce(a); allreduce(own, stream=1); allreduce(a)"
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_rounding_of_an_allreduce_depends_on_the_position():
    script = """
from ctypes import c_float
rank = int(os.fork() == 0) or 2 * int(os.fork() == 0)
api.cudaSetDevice(rank)
comm = create(api.ncclCommInitRank, 3, UniqueId(b"a"), rank)
streams, buffers = [None], [create(api.cudaMalloc, c_size_t(12))]
values = (c_float * 3)(*[(1e9, 1, -1e9)[rank]] * 3)
api.cudaMemcpy(buffers[0], values, c_size_t(12), 1)
allreduce(comm, count=3)
api.cudaMemcpy(values, buffers[0], c_size_t(12), 2)
if rank == 0:
    assert os.wait()[1] == os.wait()[1] == 0 and list(values) == [0, 1, 0], list(values)
    print("finished")
"""
    assert run_script(FUNCTIONS + script).returncode == 0


def test_abort_ends_an_operation_whose_peer_is_missing():
    result = run(
        "if rank == 0:\n"
        "    allreduce(a)\n"
        "    assert all(api.cudaStreamQuery(streams[0]) == 600 for _ in range(1000))\n"
        "    api.ncclCommAbort(a)"
    )
    assert (result.returncode, result.stderr) == (0, "")


def test_violation_fails_the_test_that_ignores_it(tmp_path):
    test = tmp_path / "test_wrong.py"
    test.write_text("import ctypes\ndef test_wrong(): ctypes.CDLL(None).cudaMallocManaged()")
    result = subprocess.run(
        [sys.executable, "-m", "pytest"], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert result.returncode == 1 and "CUDA simulator: unimplemented" in result.stdout
