"""The process group that hands CUDA tensors to PyTorch's NCCL backend where NCCL can be used.

The choice depends on the GPU of each rank, which is known only at its first CUDA operation. The
rules are those of the engine's ``SelectGpuBackend``. In all other cases the engine runs the
operation, and it reports why it does not use NCCL.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from hora import _core
from hora.errors import StallError, WaitTimeoutError
from hora.torch.distributed.collectives import Collectives
from hora.torch.distributed.communicator import Communicator, GroupSpec
from hora.torch.distributed.design import design
from hora.torch.distributed.device_group import routes_by_device, start_batch, start_p2p
from hora.torch.distributed.dist_errors import add_dist_class, raising_dist_errors
from hora.torch.distributed.nccl_groups import PairGroup, create_nccl_group, gpu_identity
from hora.torch.distributed.p2p import GPU_IDENTITY_TAG, GPU_ROUTE_TAG, PointToPoint
from hora.torch.distributed.reductions import BITWISE
from hora.torch.distributed.work import CombinedWork, CompletionThread, Work
from hora.torch.nccl_order import order_torch_launches

_REDUCTIONS = ("allreduce", "reduce", "_reduce")  # prefixes of method names
_DIGEST_BYTES = 16
_GPU_POLL_S = 0.001


@routes_by_device
class RoutingProcessGroup(design.Group):
    """A group that routes each CUDA call to NCCL or to the engine. It also works without NCCL."""

    nccl_options: Any = None  # the program's ``pg_options``; used if they are NCCL's

    def _attach(self, spec: GroupSpec, number: int) -> None:
        super()._attach(spec, number)
        self._selection = _Selection(spec, self._p2p, self._communicator)
        self._nccl_lock = threading.Lock()
        # This rank's GPU, once the collectives use NCCL. All ranks set it in the same call.
        self._nccl_device: torch.device | None = None
        self._is_connected_eagerly = False
        self._batch_device: torch.device | None = None  # set while NCCL coalesces operations
        self._pairs: dict[int, PairGroup] = {}  # by peer
        self.device_group = None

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
        is_message = method in ("send", "recv")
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
            if not (is_in_block or self._is_connected_eagerly or self.size() <= 2):
                return self._pair_group(peer, device)
        elif method.startswith(_REDUCTIONS) and any(map(_is_bitwise, arguments)):
            return None
        group = self._route_device(device)
        if is_in_block and group is not None and self._batch_device is None:
            group._start_coalescing(device)
            self._batch_device = device
        return group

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

    def _end_coalescing(self, device: torch.device | None = None) -> Any:
        works = self._coalesced
        on_hora = Collectives._end_coalescing(self)
        device, self._batch_device = self._batch_device, None
        on_nccl = None if device is None else self.device_group._end_coalescing(device)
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
        on_nccl = start_batch(group, untagged) if group else None
        on_hora = super()
        return [on_nccl if group and op.tag == 0 else start_p2p(on_hora, op) for op in operations]

    def barrier(self, *args: Any, **kwargs: Any) -> Any:
        """Completes once all ranks have arrived and all earlier collectives are done."""
        if self._nccl_device is None or self.device_group is None:
            return super().barrier(*args, **kwargs)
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


class _Selection:
    """Decides whether this rank and some peers can use NCCL. Thread-safe.

    At its first CUDA operation, each rank sends the identity of its GPU to the peers on its host
    and to rank 0. It receives only the identities that it needs, so a send waits for no third rank.
    """

    def __init__(
        self, spec: GroupSpec, p2p: PointToPoint, communicator: Communicator | None
    ) -> None:
        """``communicator`` is None while the group is not connected."""
        self._spec = spec
        self._p2p = p2p
        self._is_local = communicator.is_local if communicator else lambda _: False
        self._is_on_one_host = communicator is not None and communicator.is_on_one_host
        has_nccl = communicator is not None and dist.is_nccl_available()
        self._requested = spec.setting("HORA_GPU_BACKEND") if has_nccl else "staged"
        if self._requested == "auto" and not self._is_on_one_host:
            order_torch_launches()  # the engine uses NCCL within each host
        is_automatic = self._requested == "auto" and self._is_on_one_host
        self.is_nccl_possible = is_automatic or self._requested in ("nccl", "prefer-nccl")
        self._lock = threading.RLock()
        self._identities: dict[int, bytes] = {}  # by group rank: digests of the GPU and the setup
        self._is_allowed_for_all: bool | None = None

    def allows_nccl(self, device: torch.device, peers: Iterable[int]) -> bool:
        """Blocks until local ``peers`` have started a CUDA operation, unless settings decide."""
        if not (self._is_on_one_host or self.is_nccl_possible):
            return False
        is_allowed = self._are_compatible(device, filter(self._is_local, peers))
        if is_allowed and not self._is_on_one_host:
            _core.log_nccl_between_hosts(self._spec.ranks[self._spec.rank])
        return is_allowed

    def allows_nccl_for_all(self, device: torch.device) -> bool:
        """Like ``allows_nccl``, for the whole group. Between hosts, rank 0 decides for all."""
        ranks = range(self._spec.size)
        if self._is_on_one_host or not self.is_nccl_possible:
            return self.allows_nccl(device, ranks)
        with self._lock:
            if self._is_allowed_for_all is None:
                is_root = self._spec.rank == 0
                answer = bytes([self._are_compatible(device, ranks if is_root else ())])
                if is_root:
                    self._send(answer, ranks, GPU_ROUTE_TAG)
                else:
                    answer = self._receive(0, 1, GPU_ROUTE_TAG)
                self._is_allowed_for_all = any(answer) and self.allows_nccl(device, ())
            return self._is_allowed_for_all

    def _are_compatible(self, device: torch.device, peers: Iterable[int]) -> bool:
        with self._lock:
            own = self._identities.get(self._spec.rank) or self._announce(device)
        if self._requested == "staged":
            return False
        gpus = {own[:_DIGEST_BYTES]}
        for peer in set(peers) - {self._spec.rank}:
            identity = self._identities.get(peer) or self._receive_identity(peer)
            if identity[:_DIGEST_BYTES] in gpus or identity[_DIGEST_BYTES:] != own[_DIGEST_BYTES:]:
                return False
            gpus.add(identity[:_DIGEST_BYTES])
        return True

    def _announce(self, device: torch.device) -> bytes:
        gpu = ""
        setup = self._requested
        if self._requested != "staged":
            gpu = gpu_identity(device)
            setup += f" {torch.cuda.nccl.version()}"  # type: ignore[no-untyped-call]
        identity = self._identities[self._spec.rank] = _digest(gpu) + _digest(setup)
        self._send(identity, {0, *filter(self._is_local, range(self._spec.size))}, GPU_IDENTITY_TAG)
        return identity

    def _receive_identity(self, peer: int) -> bytes:
        with self._lock:
            if peer not in self._identities:
                self._identities[peer] = self._receive(peer, 2 * _DIGEST_BYTES, GPU_IDENTITY_TAG)
            return self._identities[peer]

    def _send(self, data: bytes, peers: Iterable[int], tag: int) -> None:
        message = torch.tensor(list(data), dtype=torch.uint8, device="cpu")
        for peer in set(peers) - {self._spec.rank}:
            self._p2p.send(message, peer, tag)

    @raising_dist_errors()
    def _receive(self, peer: int, nbytes: int, tag: int) -> bytes:
        message = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        try:
            self._p2p.receive(message, peer, tag).wait()
        except StallError:
            awaited = f"rank {self._spec.ranks[peer]}"
            if tag == GPU_ROUTE_TAG:
                awaited += " or a rank that it waits for"
            raise StallError(
                f"timed out: {awaited} has not started a CUDA operation in this group for "
                f"{self._spec.timeout_s:g} s. Check that it makes the same calls, or pass a longer "
                "timeout="
            ) from None
        return bytes(message.tolist())


def _digest(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:_DIGEST_BYTES]


def _is_bitwise(argument: Any) -> bool:
    op = getattr(argument, "reduceOp", argument)
    op = getattr(op, "op", op)
    return type(op) is dist.ReduceOp.RedOpType and op in BITWISE
