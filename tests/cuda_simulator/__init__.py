"""A simulated CUDA runtime and NCCL for PyTorch's CUDA build. See README.md.

This module has the functions with which a test controls the simulator of its own process.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch

_NANOSECONDS_PER_CYCLE = 20  # A slow clock keeps a sleep kernel pending on a loaded machine.


def replace_operators() -> None:
    """Replaces PyTorch's device code with its CPU kernels. ``import torch`` calls this."""
    import torch

    from cuda_simulator import batch_norm

    libraries = Path(os.environ["HORA_PLUGIN_DIRECTORY"])
    ctypes.CDLL(str(libraries / "operators.so")).simulator_replace_operators()
    batch_norm.register()
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.cuda._sleep = lambda cycles: _library().simulator_sleep(
        _handle(torch.cuda.current_stream()), ctypes.c_int64(cycles * _NANOSECONDS_PER_CYCLE)
    )


def take_violations() -> list[str]:
    """Returns the violations of this process, which then no longer fail the run."""
    path = Path(os.environ["CUDA_SIMULATOR_DIRECTORY"], f"violations.{os.getpid()}")
    if not path.exists():
        return []
    return path.rename(path.with_name(f"taken.{os.getpid()}")).read_text().splitlines()


def count_work() -> Counter[str]:
    """Returns the ``nccl_calls``, ``host_waits`` and ``bytes_to_host`` of this process so far."""
    waits = ctypes.c_uint64()
    nbytes = ctypes.c_uint64()
    _library().simulator_count_work(ctypes.byref(waits), ctypes.byref(nbytes))
    calls = _launch_log().count("\n")
    return Counter(nccl_calls=calls, host_waits=waits.value, bytes_to_host=nbytes.value)


def allreduce_counts() -> list[int]:
    """Returns the number of elements in each NCCL allreduce of this process so far."""
    return [int(count) for count in re.findall(r"ncclAllReduce\(count=(\d+)", _launch_log())]


def nccl_start_stack_bytes() -> int:
    """Returns the stack size of the thread that has last created an NCCL communicator."""
    nbytes = ctypes.c_size_t()
    ctypes.CDLL("libnccl.so.2").simulator_nccl_start_stack(ctypes.byref(nbytes))
    return nbytes.value


def count_queries() -> int:
    """Returns how often this process has asked whether an event or a stream is done."""
    queries = ctypes.c_uint64()
    _library().simulator_count_queries(ctypes.byref(queries))
    return queries.value


def hold(stream: torch.cuda.Stream) -> None:
    """Enqueues a kernel that runs until ``release``. The host runs ahead meanwhile."""
    _library().simulator_hold(_handle(stream))


def release(stream: torch.cuda.Stream) -> None:
    """Ends the kernel that ``hold`` has enqueued."""
    _library().simulator_release(_handle(stream))


@contextlib.contextmanager
def held(stream: torch.cuda.Stream) -> Iterator[torch.cuda.Stream]:
    """Holds ``stream`` until the block ends."""
    hold(stream)
    try:
        yield stream
    finally:
        release(stream)


def limit_allocations(nbytes: int | None) -> None:
    """Makes device allocations of more than ``nbytes`` fail. None removes the limit."""
    _library().simulator_limit_allocations(ctypes.c_size_t(-1 if nbytes is None else nbytes))


def block_queries() -> None:
    """Turns each query of unfinished work into a host wait, as a lock of the driver can."""
    _library().simulator_block_queries()


def delay_nccl_start(seconds: int) -> None:
    """Delays the next creation of an NCCL communicator, in any process of the simulation."""
    Path(os.environ["CUDA_SIMULATOR_DIRECTORY"], "nccl_start_delay").write_text(str(seconds))


def fail_nccl_start() -> None:
    """Makes this process fail to create NCCL communicators, so that its peers wait for it."""
    ctypes.CDLL("libnccl.so.2").simulator_fail_nccl_start()


@contextlib.contextmanager
def lost_device() -> Iterator[None]:
    """Makes CUDA calls fail with an uncorrectable ECC error until the block ends."""
    _library().simulator_set_device_lost(True)
    try:
        yield
    finally:
        _library().simulator_set_device_lost(False)


def _launch_log() -> str:
    logs = Path(os.environ["CUDA_SIMULATOR_DIRECTORY"]).glob(f"launches.{os.getpid()}.*")
    return "".join(log.read_text() for log in logs)


def _library() -> ctypes.CDLL:
    return ctypes.CDLL("libcuda.so.1")


def _handle(stream: torch.cuda.Stream) -> ctypes.c_void_p:
    return ctypes.c_void_p(stream.cuda_stream)
