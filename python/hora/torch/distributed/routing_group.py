"""The process group that hands CUDA tensors to PyTorch's NCCL backend where NCCL can be used.

In all other cases the engine runs the operation, and it reports why it does not use NCCL.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from hora import _core
from hora.errors import NotInitializedError, PeerFailedError, WaitTimeoutError
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.design import design
from hora.torch.distributed.device_group import routes_by_device, start_batch, start_p2p
from hora.torch.distributed.dist_errors import add_dist_class
from hora.torch.distributed.gpu_route import RouteSelection
from hora.torch.distributed.nccl_groups import PairGroup, create_nccl_group
from hora.torch.distributed.reductions import BITWISE
from hora.torch.distributed.work import CombinedWork, CompletionThread, Work

_REDUCTIONS = ("allreduce", "reduce", "_reduce")  # prefixes of method names
# These use hora's transport where the network favors it. FSDP2 and pipelines need NCCL's others.
_STAGED_METHODS = ("allreduce", "allreduce_coalesced", "broadcast")
_MESSAGES = ("send", "recv")
_GPU_POLL_S = 0.001


@routes_by_device
class RoutingProcessGroup(design.Group):
    """A group that routes each CUDA call to NCCL or to the engine. It also works without NCCL."""

    nccl_options: Any = None  # the program's ``pg_options``; used if they are NCCL's

    def _attach(self, spec: GroupSpec, number: int) -> None:
        super()._attach(spec, number)
        self._selection = RouteSelection(spec, self._p2p, self._communicator)
        self._nccl_lock = threading.Lock()
        # This rank's GPU, once the collectives use NCCL. All ranks set it in the same call.
        self._nccl_device: torch.device | None = None
        self._is_connected_eagerly = False
        self._batch_device: torch.device | None = None  # set while NCCL coalesces operations
        self._pairs: dict[int, PairGroup] = {}  # by peer
        self.device_group = None
        # If the collectives take both routes, each waits for the earlier ones on the other route.
        self._has_staged_calls = False
        self._last_nccl_work: Any = None
        self._has_collective_in_block = False  # on NCCL; the block's work then stands for it

    @property
    def supports_coalescing(self) -> bool:  # type: ignore[override]
        """Whether ``batch_isend_irecv`` should use a coalesced block, which returns one work.

        Without that, two ranks that both send first would deadlock in NCCL. A subclass of
        ``ProcessGroup`` has the method ``batch_isend_irecv`` instead.
        """
        if isinstance(self, dist.ProcessGroup) or not self._selection.is_nccl_possible:
            return False
        return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]

    def _route(self, method: str, tensor: torch.Tensor, arguments: Sequence[Any]) -> Any:
        """Keeps the calls that NCCL lacks: sparse and bitwise reductions, and tagged messages."""
        # Tracing must not communicate. The kernel of the traced operator asks again.
        is_message = method in _MESSAGES
        is_deferred = (is_message or self.device_group is None) and self._is_traced()
        if is_deferred or not tensor.is_cuda or tensor.is_sparse or method == "recv_anysource":
            return None
        device = tensor.device
        is_in_block = self._coalesced is not None
        if is_message:
            peer, tag = (*arguments, 0)[1:3]
            is_valid = tag == 0 and peer in range(self.size())
            if not (is_valid and self._selection.allows_nccl(device, [peer])):
                return None
            self._check_peers(peer)
            if not (is_in_block or self._is_connected_eagerly or self.size() <= 2):
                return self._pair_group(peer, device)
        elif _is_bitwise_reduction(method, arguments) or self._is_staged(method, device):
            return None
        group = self._route_device(device)
        if group is not None and not is_message:
            self._check_peers()
        if is_in_block and group is not None and self._batch_device is None:
            group._start_coalescing(device)
            self._batch_device = device
        return group

    def _is_staged(self, method: str, device: torch.device) -> bool:
        """Returns whether the network favors staging a collective.

        On such a network, this also orders the call after the collectives of the other route.
        """
        if not self._selection.favors_staging(device):
            return False
        # Only NCCL's operations can be captured, and only once it is connected.
        if self._nccl_device is not None and torch.cuda.is_current_stream_capturing():
            return False
        is_staged = method in _STAGED_METHODS
        if is_staged:
            work, self._last_nccl_work = self._last_nccl_work, None
            if work is not None:
                work.wait()
        elif self._has_staged_calls:
            self._order.wait_for_all()
        self._has_staged_calls = is_staged
        return is_staged

    def _forward(self, group: Any, method: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        try:
            work = super()._forward(group, method, args, kwargs)
        except dist.DistError:
            self._check_peers()
            raise
        if method not in _MESSAGES and self._batch_device is None:
            self._remember_nccl_work(work)
        elif method not in _MESSAGES:
            self._has_collective_in_block = True
        return work

    def _remember_nccl_work(self, work: Any) -> None:
        assert self._nccl_device is not None
        is_needed = self._selection.favors_staging(self._nccl_device)
        if is_needed and work is not None and not torch.cuda.is_current_stream_capturing():
            self._last_nccl_work = work

    def _check_peers(self, peer: int | None = None) -> None:
        """Raises the loss of ``peer``, by default of any member, which NCCL would not name."""
        try:
            _core.check_peers(self.number)
        except PeerFailedError as error:
            if peer is None or self._spec.ranks[peer] in error.ranks:
                raise add_dist_class(error)  # noqa: B904 - it is the same error
        except NotInitializedError:  # NCCL reports that the group is destroyed
            pass

    def _route_device(self, device: torch.device) -> Any:
        if device.type != "cuda":
            return None
        if self._nccl_device is None and self._selection.allows_nccl_for_all(device):
            with self._nccl_lock:
                if self.device_group is None:
                    self._adopt(self._create_nccl_group(self._spec, device, self.group_name))
            self._nccl_device = device
        return self.device_group

    def _pair_group(self, peer: int, device: torch.device) -> PairGroup:
        """Returns the group for single messages. The device group would need all ranks."""
        if peer not in self._pairs:
            ranks = sorted({self.rank(), peer})
            name = f"{self.group_name}:pair:{ranks[0]}:{ranks[-1]}"
            spec = self._spec_of_split(ranks, name, timedelta(seconds=self._spec.timeout_s))
            assert spec is not None
            self._pairs[peer] = PairGroup(self._create_nccl_group(spec, device, name))
        return self._pairs[peer]

    def _create_nccl_group(self, spec: GroupSpec, device: torch.device, name: str) -> Any:
        _core.set_torch_nccl_route(self.number, self._selection.report_use_of_nccl())
        group = create_nccl_group(spec, device, name, self.nccl_options)
        group._set_group_desc(self.group_desc)
        return group

    def _device_groups(self) -> list[Any]:
        # All ranks shut their groups down in one order.
        pairs = [self._pairs[peer].group for peer in sorted(self._pairs)]
        return [*super()._device_groups(), *pairs]

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Selects the backend and connects NCCL. PyTorch calls this for ``device_id=``."""
        super().eager_connect_single_device(device)
        if group := self._route_device(device):
            group._get_backend(device).eager_connect_single_device(device)
            self._is_connected_eagerly = True

    def _start_coalescing(self, device: torch.device | None = None) -> None:
        """Opens a block. NCCL joins it at its first operation, because a backend gets no device."""
        Collectives._start_coalescing(self)
        self._has_collective_in_block = False

    def _end_coalescing(self, device: torch.device | None = None) -> Any:
        works = self._coalesced
        on_hora = Collectives._end_coalescing(self)
        device, self._batch_device = self._batch_device, None
        on_nccl = None if device is None else self.device_group._end_coalescing(device)
        if on_nccl is not None and self._has_collective_in_block:
            self._remember_nccl_work(on_nccl)
        if device is None or on_nccl is None or not works:
            return on_hora if on_nccl is None else on_nccl
        on_gpu = _NcclWork(self._completions, on_nccl, device)
        return CombinedWork(self._completions, [on_hora, on_gpu])

    def batch_isend_irecv(self, operations: Sequence[dist.P2POp]) -> list[Any]:
        """Starts the untagged operations as one NCCL batch, if possible, and stages the others.

        Returns one work per operation, as on the CPU. The operations of the NCCL batch share one
        work.
        """
        device = operations[0].tensor.device
        untagged = [operation for operation in operations if operation.tag == 0]
        peers = [operation.group_peer for operation in untagged]
        # Check the peers first, to avoid waiting for other ranks if NCCL is already ruled out.
        is_possible = device.type == "cuda" and peers and self._selection.allows_nccl(device, peers)
        group = self._route_device(device) if is_possible else None
        for peer in peers if group else ():
            self._check_peers(peer)
        on_nccl = start_batch(group, untagged) if group else None
        on_hora = super()
        return [on_nccl if group and op.tag == 0 else start_p2p(on_hora, op) for op in operations]

    def barrier(self, *args: Any, **kwargs: Any) -> Any:
        """Completes once all ranks have arrived and all earlier collectives are done."""
        if self._nccl_device is None or self.device_group is None:
            return super().barrier(*args, **kwargs)
        self._check_peers()
        options = dist.distributed_c10d.BarrierOptions()
        options.asyncOp = True
        options.device = self._nccl_device
        work = self.device_group.barrier(options)
        on_gpu = _NcclWork(self._completions, work, self._nccl_device, blocks=True)
        on_cpu = super().barrier(*args, **kwargs)
        return CombinedWork(self._completions, [on_cpu, on_gpu])

    def _create_subgroup(self, spec: GroupSpec) -> design.Group:
        return RoutingProcessGroup(spec)


class _NcclWork(Work):
    """A work of NCCL as a part of a ``CombinedWork``."""

    def __init__(
        self,
        completions: CompletionThread,
        work: dist.Work,
        device: torch.device,
        *,
        blocks: bool = False,
    ) -> None:
        """With ``blocks``, ``wait`` blocks the host, which nccl2's own does not."""
        super().__init__(completions, [])
        self._work = work
        self._device = device
        self._blocks = blocks

    def _wait(self, limit_s: float | None) -> None:
        # NCCL's own wait with a timeout would abort the communicator.
        deadline = time.monotonic() + (limit_s or 0)
        while limit_s is not None and not self._poll():
            if time.monotonic() > deadline:
                message = f"NCCL operation: wait timed out after {limit_s:g} s; wait again"
                raise add_dist_class(WaitTimeoutError(message))
            time.sleep(_GPU_POLL_S)
        with torch.cuda.device(self._device):  # the completion thread would otherwise use GPU 0
            self._work.wait()
            if self._blocks:
                torch.cuda.current_stream().synchronize()

    def _poll(self) -> bool:
        return self._work.is_completed()


def _is_bitwise_reduction(method: str, arguments: Sequence[Any]) -> bool:
    return method.startswith(_REDUCTIONS) and any(map(_is_bitwise, arguments))


def _is_bitwise(argument: Any) -> bool:
    op = getattr(argument, "reduceOp", argument)
    op = getattr(op, "op", op)
    return type(op) is dist.ReduceOp.RedOpType and op in BITWISE
