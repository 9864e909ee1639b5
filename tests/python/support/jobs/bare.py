"""A torch-free subset of ``hora.torch``, so that test ranks start ten times faster.

    from support.jobs import bare as hvd
    hvd.init()
    hvd.synchronize(hvd.allreduce_async_(hvd.ones(1000), name="x", op=hvd.Sum))

It uses the real engine. Tensors are arrays with only the attributes that the engine reads.
"""

from __future__ import annotations

import os
from array import array
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from hora import _core
from hora.core.ops import ReduceOp
from hora.errors import HoraError, NotInitializedError, PeerFailedError
from hora.membership.secret_file import read_secret
from hora.runtime import (
    cross_rank,
    cross_size,
    init,
    is_initialized,
    local_rank,
    local_size,
    rank,
    shutdown,
    size,
)

# Preambles that define ``hvd`` and ``ones`` in a test program, from this module or from torch.
BARE = f"""
import sys
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
from support.jobs import bare as hvd
from support.jobs.bare import ones
"""
TORCH = """
import hora.torch as hvd
from torch import ones
"""

__all__ = [
    "BARE", "TORCH", "HoraError", "Max", "NotInitializedError", "PeerFailedError", "Sum", "Tensor",
    "allreduce_", "allreduce_async_", "broadcast_", "cross_rank", "cross_size", "full", "init",
    "is_initialized", "local_rank", "local_size", "ones", "parameter_client", "rank", "shutdown",
    "size", "synchronize",
]  # fmt: skip

Max = ReduceOp.MAX
Sum = ReduceOp.SUM
_DTYPES = {"f": "torch.float32", "q": "torch.int64", "B": "torch.uint8"}


class Tensor:
    """A contiguous 1-D CPU tensor of float32 ("f"), int64 ("q") or uint8 ("B")."""

    layout = "torch.strided"
    device = SimpleNamespace(type="cpu", index=None)

    def __init__(self, values: array[Any]) -> None:
        self.values = values
        self.dtype = _DTYPES[values.typecode]
        self.shape = [len(values)]

    def __len__(self) -> int:
        return len(self.values)

    def data_ptr(self) -> int:
        """Returns the address of the data, which never changes."""
        return self.values.buffer_info()[0]

    def is_contiguous(self) -> bool:
        """Returns True."""
        return True

    def tolist(self) -> list[Any]:
        """Returns the elements."""
        return self.values.tolist()


def full(count: int, value: float) -> Tensor:
    """Returns ``count`` copies of ``value``."""
    return Tensor(array("f", [value]) * count)


def ones(count: int) -> Tensor:
    """Returns ``count`` ones."""
    return full(count, 1.0)


def allreduce_async_(
    tensor: Tensor, name: str, op: ReduceOp, process_set: int = 0, priority: int = 0
) -> _core.Handle:
    """Works like the function in ``hora.torch``, but takes the id of the process set."""
    options = _core.Options(
        _core.ALLREDUCE, reduce_op=op, process_set=process_set, priority=priority
    )
    return _core.submit(name, tensor, tensor, options)


def allreduce_(tensor: Tensor, name: str, op: ReduceOp = Sum, process_set: int = 0) -> Tensor:
    """Runs ``allreduce_async_`` and waits for it. ``op`` defaults to Sum."""
    synchronize(allreduce_async_(tensor, name, op, process_set))
    return tensor


def broadcast_(tensor: Tensor, root_rank: int, name: str) -> Tensor:
    """Works like the function in ``hora.torch``."""
    options = _core.Options(_core.BROADCAST, root_rank=root_rank)
    synchronize(_core.submit(name, tensor, tensor, options))
    return tensor


def synchronize(handle: _core.Handle) -> None:
    """Blocks until the operation is done; raises its error."""
    handle.wait()


def parameter_client() -> _core.ParameterClient:
    """Returns a synchronous client for the job's parameter servers."""
    secret = read_secret(Path(os.environ["HORA_SECRET_FILE"]))
    index = int(os.environ.get("RANK", "0"))
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    return _core.ParameterClient(
        os.environ["HORA_SERVERS"].split(","),
        secret.job_id,
        bytes.fromhex(secret.key),
        index,
        (1, index, ranks),
        0,
        True,
        60,
    )
