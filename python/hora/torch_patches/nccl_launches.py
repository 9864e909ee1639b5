"""Makes PyTorch's NCCL backend hold a lock during each launch.

Reason: NCCL can deadlock unless all ranks launch PyTorch's and hora's operations in one order.
PyTorch versions: 2.9 and later, which have ``torch.library.get_kernel``.
"""

from __future__ import annotations

import functools
import threading
import warnings
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch._C import _distributed_c10d as c10d
from torch.utils._pytree import tree_leaves

from hora.torch_patches.dynamo import never_compile

# Typed as Any because PyTorch's stubs omit ``unbox``, and to allow the patches.
_ProcessGroup: Any = c10d.ProcessGroup
_Work: Any = c10d.Work


class LaunchLock(Protocol):
    """The lock of one GPU. Launches may nest, and come from any thread."""

    def begin(self, stream: int) -> None:
        """Called before a launch, which will run after the work on ``stream``."""

    def end(self, stream: int) -> None:
        """Called after a launch, whose operation later work on ``stream`` runs after."""


def lock_nccl_launches(lock_of: Callable[[int], LaunchLock | None]) -> object:
    """Installs the patches. The kernels stay registered while the result is alive.

    ``lock_of`` returns the lock for a device index, or None if that device needs none.
    """
    patches = _Patches(lock_of)
    library: Any = torch.library.Library("c10d", "IMPL")  # type: ignore[no-untyped-call]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns when a kernel is overridden
        for name in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
            if name.startswith("c10d::") and (kernel := patches.kernel_for(name)):
                library.impl(name, kernel, "CUDA", with_keyset=True)
    patches.patch_coalescing()
    return library


class _Patches:
    """Wraps the ways in which PyTorch launches NCCL operations."""

    def __init__(self, lock_of: Callable[[int], LaunchLock | None]) -> None:
        self._lock_of = lock_of
        self._is_replay_patched = False
        self._thread = threading.local()  # has_collective: in the current coalesced block

    def kernel_for(self, name: str) -> Any:
        """Returns a wrapper of the operator's CUDA kernel, or None if it takes no process group."""
        operator = getattr(torch.ops.c10d, name.removeprefix("c10d::")).default
        names = [argument.name for argument in operator._schema.arguments]
        if "process_group" not in names:
            return None
        original = torch.library.get_kernel(operator, "CUDA")
        lacks_future = name.startswith(("c10d::gather", "c10d::scatter"))
        wait = _wait_on_current_stream if lacks_future else _wait_on_side_stream
        return functools.partial(self._call_kernel, original, names.index("process_group"), wait)

    @never_compile
    def _call_kernel(
        self, original: Any, group_index: int, wait: Any, keys: Any, *arguments: Any
    ) -> Any:
        tensors = tree_leaves(arguments[:group_index])
        device = next(tensor.device for tensor in tensors if tensor.is_cuda)
        lock = self._lock_for(_ProcessGroup.unbox(arguments[group_index]), device)
        if lock is None:
            return original.call_boxed(keys, *arguments)
        stream = torch.cuda.current_stream(device)
        lock.begin(stream.cuda_stream)
        try:
            result = original.call_boxed(keys, *arguments)
            # There is no work for a synchronous call, or for a message in a coalesced block.
            work = _Work.unbox(result[-1] if isinstance(result, tuple) else result)
            if work is not None:
                self._thread.has_collective = True
                stream = wait(work, stream)
            return result
        finally:
            lock.end(stream.cuda_stream)

    def patch_coalescing(self) -> None:
        """Makes a coalesced block one launch, because NCCL launches its operations at the end."""
        start, end = _ProcessGroup._start_coalescing, _ProcessGroup._end_coalescing

        def start_coalescing(group: Any, device: torch.device) -> None:
            start(group, device)
            if lock := self._lock_for(group, device):
                lock.begin(torch.cuda.current_stream(device).cuda_stream)
                self._thread.has_collective = False

        def end_coalescing(group: Any, device: torch.device) -> Any:
            if not (lock := self._lock_for(group, device)):
                return end(group, device)
            stream = torch.cuda.current_stream(device)
            try:
                if (work := end(group, device)) is not None:
                    # The future has no tensors, so only wait() orders a stream. That releases the
                    # buffers of collectives to the allocator, which only the current stream may do.
                    if not self._thread.has_collective:
                        stream = _side_stream(stream.device)
                    with torch.cuda.stream(stream):
                        work.wait()
                return work
            finally:
                lock.end(stream.cuda_stream)

        _ProcessGroup._start_coalescing = start_coalescing
        _ProcessGroup._end_coalescing = end_coalescing

    def _lock_for(self, group: Any, device: torch.device) -> LaunchLock | None:
        """Returns the lock if a call on ``group`` now launches an NCCL operation, else None."""
        if device.type != "cuda" or group._get_backend(device).name() != "nccl":
            return None
        if not torch.cuda.is_current_stream_capturing():
            index: int | None = device.index
            return self._lock_of(torch.cuda.current_device() if index is None else index)
        if not self._is_replay_patched:
            self._is_replay_patched = True
            self._patch_replay()
        return None

    def _patch_replay(self) -> None:
        """Makes the replay of every CUDA graph a launch, once some graph contains NCCL."""
        graph_class: Any = torch.cuda.CUDAGraph
        original = graph_class.replay

        @functools.wraps(original)
        def replay(graph: Any) -> Any:
            stream = torch.cuda.current_stream()
            if not (lock := self._lock_of(stream.device.index)):
                return original(graph)
            lock.begin(stream.cuda_stream)
            try:
                return original(graph)
            finally:
                lock.end(stream.cuda_stream)

        graph_class.replay = replay


def _wait_on_current_stream(work: Any, current: torch.cuda.Stream) -> torch.cuda.Stream:
    """For gather and scatter, whose future orders no stream except on the root."""
    work.wait()
    return current


def _wait_on_side_stream(work: Any, current: torch.cuda.Stream) -> torch.cuda.Stream:
    """Makes the side stream wait for ``work``, and returns that stream."""
    side = _side_stream(current.device)
    with torch.cuda.stream(side):
        work.get_future().wait()  # unlike work.wait(), this releases no buffers
    return side


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    """Returns a stream that only waits for asynchronous operations."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
