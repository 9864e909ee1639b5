"""Makes PyTorch's NCCL backends hold a lock during each launch.

Reason: NCCL can deadlock unless all ranks launch PyTorch's and hora's operations in one order.
The hooks of ``ProcessGroup`` cannot hold the lock: they exist per group, no hook follows a call
that raises, and none surrounds the launch at the end of a coalesced block.
PyTorch versions: 2.9 and later, which have ``torch.library.get_kernel``.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch._C import _distributed_c10d as c10d

from hora._internal.script_warnings import warn
from hora.torch_patches.dynamo import never_compile

if TYPE_CHECKING:
    from hora._core import ExternalLaunches as LaunchLock

# Typed as Any because PyTorch's stubs omit ``unbox``, and to allow the patches.
_ProcessGroup: Any = c10d.ProcessGroup
_Work: Any = c10d.Work
# A backend of hora takes the lock in its engine, or passes the call to a group of NCCL.
_BACKENDS_WITHOUT_NCCL = ("fake", "gloo", "hora", "mpi")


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


@dataclass
class _Block:
    """A coalesced block, which is one launch because NCCL launches its operations at the end."""

    lock: LaunchLock
    has_collective: bool = False
    tensors: list[torch.Tensor] = field(default_factory=list)
    # PyTorch 2.14's nccl2 launches a collective at once, and the block's work does not cover it.
    futures: list[Any] = field(default_factory=list)

    def add(self, work: Any, tensors: list[torch.Tensor], is_message: bool) -> None:
        """Records a call of the block."""
        self.has_collective |= not is_message
        self.tensors += tensors
        if work is not None and (future := _future_with_tensors(work)) is not None:
            self.futures.append(future)


class _Patches:
    """Wraps the ways in which PyTorch launches NCCL operations."""

    def __init__(self, lock_of: Callable[[int], LaunchLock | None]) -> None:
        self._lock_of = lock_of
        self._is_replay_patched = False
        self._blocks: dict[Any, _Block] = {}  # the open blocks, by process group

    def kernel_for(self, name: str) -> Any:
        """Returns a wrapper of the operator's CUDA kernel, or None if it takes no process group."""
        operator = getattr(torch.ops.c10d, name.removeprefix("c10d::")).default
        names = [argument.name for argument in operator._schema.arguments]
        if "process_group" not in names:
            return None
        original = torch.library.get_kernel(operator, "CUDA")
        is_message = name.startswith(("c10d::send", "c10d::recv"))
        group_index = names.index("process_group")
        return functools.partial(self._call_kernel, original, group_index, is_message)

    @never_compile
    def _call_kernel(
        self, original: Any, group_index: int, is_message: bool, keys: Any, *arguments: Any
    ) -> Any:
        tensors = _cuda_tensors_in(arguments[:group_index])
        group = _ProcessGroup.unbox(arguments[group_index])
        if block := self._blocks.get(group):
            result = original.call_boxed(keys, *arguments)
            block.add(_work_in(result), tensors, is_message)
            return result
        if not (lock := self._lock_for(group, tensors[0].device)):
            return original.call_boxed(keys, *arguments)
        stream = torch.cuda.current_stream(tensors[0].device)
        lock.begin(stream.cuda_stream)
        try:
            result = original.call_boxed(keys, *arguments)
            if (work := _work_in(result)) is not None:
                stream = _stream_after(work, stream, tensors if is_message else None)
            return result
        finally:
            lock.end(stream.cuda_stream)

    def patch_coalescing(self) -> None:
        """Holds the lock for the whole of a coalesced block."""
        start, end = _ProcessGroup._start_coalescing, _ProcessGroup._end_coalescing
        blocks, lock_for = self._blocks, self._lock_for

        def start_coalescing(self: Any, device_type: torch.device) -> None:
            start(self, device_type)
            if self not in blocks and (lock := lock_for(self, device_type)):
                lock.begin(torch.cuda.current_stream(device_type).cuda_stream)
                blocks[self] = _Block(lock)

        def end_coalescing(self: Any, device_type: torch.device) -> Any:
            if not (block := blocks.pop(self, None)):
                return end(self, device_type)
            stream = torch.cuda.current_stream(device_type)
            try:
                if (work := end(self, device_type)) is not None:
                    messages = None if block.has_collective else block.tensors
                    stream = _stream_after(work, stream, messages)
                with torch.cuda.stream(stream):
                    for future in block.futures:
                        future.wait()
                return work
            finally:
                block.lock.end(stream.cuda_stream)

        _ProcessGroup._start_coalescing = start_coalescing
        _ProcessGroup._end_coalescing = end_coalescing

    def _lock_for(self, group: Any, device: torch.device) -> LaunchLock | None:
        """Returns the lock if a call on ``group`` now launches an NCCL operation, else None."""
        if device.type != "cuda" or not _uses_nccl(group._get_backend(device).name()):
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
        original, lock_of = graph_class.replay, self._lock_of

        @functools.wraps(original)
        def replay(self: Any) -> Any:
            stream = torch.cuda.current_stream()
            if not (lock := lock_of(stream.device.index)):
                return original(self)
            lock.begin(stream.cuda_stream)
            try:
                return original(self)
            finally:
                lock.end(stream.cuda_stream)

        graph_class.replay = replay


@functools.cache
def _uses_nccl(backend: str) -> bool:
    """Returns whether the backend of this name uses NCCL. Warns once if that is unknown.

    The names include "nccl", "nccl2" and "nccl-lazy". The wrapper of TORCH_DISTRIBUTED_DEBUG has
    the name of the backend that it wraps.
    """
    if "nccl" in backend.lower():
        return True
    if backend not in _BACKENDS_WITHOUT_NCCL:
        warn(
            f'hora does not order its NCCL operations with those of the backend "{backend}". If '
            "that backend uses NCCL, the two can deadlock. Wait for hora's operations before you "
            "call it, and call torch.cuda.synchronize() before and after",
        )
    return False


def _cuda_tensors_in(value: Any) -> list[torch.Tensor]:
    """Returns the CUDA tensors in nested lists, faster than PyTorch's ``tree_leaves``."""
    if isinstance(value, (list, tuple)):
        return [tensor for item in value for tensor in _cuda_tensors_in(item)]
    return [value] if getattr(value, "is_cuda", False) else []


def _work_in(result: Any) -> Any:
    """Returns the work in the result of an operator. A synchronous call has none."""
    return _Work.unbox(result[-1] if isinstance(result, tuple) else result)


def _stream_after(
    work: Any, current: torch.cuda.Stream, messages: list[torch.Tensor] | None
) -> torch.cuda.Stream:
    """Makes a stream wait for ``work``, and returns it. Avoids delaying ``current`` if possible.

    ``messages`` has the tensors of a work that only sends and receives, and is otherwise None.
    """
    side = _side_stream(current.device)
    if (future := _future_with_tensors(work)) is not None:
        with torch.cuda.stream(side):
            future.wait()
        return side
    # Unlike the future, the work releases its buffers to the allocator, which reuses them on the
    # current stream. Only a collective has buffers other than the caller's tensors.
    stream = current if messages is None else side
    for tensor in messages or ():
        tensor.record_stream(side)
    with torch.cuda.stream(stream):
        _block_current_stream(work)
    return stream


def _future_with_tensors(work: Any) -> Any:
    """Returns the work's future, unless it has no tensor and therefore orders no stream."""
    try:
        future = work.get_future()
        value = future.value()
    except RuntimeError:  # the work has no future, or the future has undefined tensors
        return None
    return future if _cuda_tensors_in(value) else None


def _block_current_stream(work: Any) -> None:
    if torch.__version__ >= "2.16":
        work.block_current_stream()  # unlike wait(), never blocks the host
    else:
        work.wait()  # the older nccl2 implements only this


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    """Returns a stream that only waits for asynchronous operations."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
