"""The agreement of a process group's ranks on the route of their CUDA tensors.

The choice depends on the GPU of each rank, which is known only at its first CUDA operation. The
rules are those of the engine's ``SelectGpuBackend``.
"""

from __future__ import annotations

import hashlib
import struct
import threading
from collections.abc import Iterable
from typing import NamedTuple

import torch
import torch.distributed as dist

from hora import _core
from hora.config.env_vars import GPU_BACKEND_BY_NETWORK
from hora.errors import StallError
from hora.torch.distributed.communicator import Communicator, GroupSpec
from hora.torch.distributed.dist_errors import raising_dist_errors
from hora.torch.distributed.nccl_groups import gpu_identity
from hora.torch.distributed.p2p import GPU_IDENTITY_TAG, GPU_ROUTE_TAG, PointToPoint
from hora.torch.nccl_order import order_torch_launches

_DIGEST_BYTES = 16
_ROUTE = struct.Struct("???250p")
# The parts of a rank's identity, which ends with the route that the rank proposes.
_GPU = slice(_DIGEST_BYTES)
_SETUP = slice(_DIGEST_BYTES, 2 * _DIGEST_BYTES)
_IDENTITY_BYTES = 2 * _DIGEST_BYTES + _ROUTE.size


class _Route(NamedTuple):
    """The route that the whole group takes between hosts, or the one that one rank proposes."""

    allows_nccl: bool
    favors_staging: bool = False
    nccl_uses_tcp: bool = False
    reason: str = ""

    def pack(self) -> bytes:
        """Returns a message of a fixed size, in which the reason may be truncated."""
        return _ROUTE.pack(*self[:-1], self.reason.encode())

    @staticmethod
    def unpack(message: bytes) -> _Route:
        """Reverses ``pack``."""
        allows_nccl, favors_staging, nccl_uses_tcp, reason = _ROUTE.unpack(message)
        return _Route(allows_nccl, favors_staging, nccl_uses_tcp, reason.decode(errors="ignore"))


class RouteSelection:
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
        self._communicator = communicator
        is_forbidden = spec.setting("HORA_DATA_PLANE") == "tls" and not self._is_on_one_host
        if self._requested == "auto" and not self._is_on_one_host:
            order_torch_launches()  # the engine uses NCCL within each host
        is_automatic = self._requested == "auto" and self._is_on_one_host
        is_preferred = self._requested in ("nccl", "prefer-nccl", GPU_BACKEND_BY_NETWORK)
        self.is_nccl_possible = is_automatic or (is_preferred and not is_forbidden)
        self._lock = threading.RLock()
        self._identities: dict[int, bytes] = {}  # by group rank
        self._route: _Route | None = None  # set once the ranks of several hosts have agreed

    def allows_nccl(self, device: torch.device, peers: Iterable[int]) -> bool:
        """Blocks until local ``peers`` have started a CUDA operation, unless settings decide."""
        if not (self._is_on_one_host or self.is_nccl_possible):
            return False
        return self._are_compatible(device, filter(self._is_local, peers))

    def allows_nccl_for_all(self, device: torch.device) -> bool:
        """Like ``allows_nccl``, for the whole group. Between hosts, rank 0 decides for all."""
        ranks = range(self._spec.size)
        if self._is_on_one_host or not self.is_nccl_possible:
            return self.allows_nccl(device, ranks)
        return self._agree(device).allows_nccl

    def favors_staging(self, device: torch.device) -> bool:
        """Returns whether hora's transport should carry the calls that it makes faster.

        Blocks like ``allows_nccl_for_all``.
        """
        if self._is_on_one_host or not self.is_nccl_possible:
            return False
        return self._agree(device).favors_staging

    def report_use_of_nccl(self) -> str:
        """Warns if NCCL connects hosts, and returns a description of the route. Never blocks."""
        if self._is_on_one_host:
            return "PyTorch's NCCL backend"
        route = self._route or _Route(allows_nccl=True)  # single messages need no agreement
        _core.log_nccl_between_hosts(
            self._spec.ranks[self._spec.rank],
            staging_may_be_faster=route.nccl_uses_tcp and not route.favors_staging,
            is_partial=route.favors_staging,
        )
        text = "PyTorch's NCCL backend, without encryption"
        if route.favors_staging:
            text = f"hora's transport in all_reduce and broadcast, and otherwise {text}"
        return f"{text}: {route.reason}" if route.reason else text

    def _agree(self, device: torch.device) -> _Route:
        with self._lock:
            if self._route is None:
                ranks = range(self._spec.size)
                is_root = self._spec.rank == 0
                is_compatible = self._are_compatible(device, ranks if is_root else ())
                if is_root:
                    route = self._combine_proposals() if is_compatible else _Route(False)
                    self._send(route.pack(), ranks, GPU_ROUTE_TAG)
                else:
                    route = _Route.unpack(self._receive(0, _ROUTE.size, GPU_ROUTE_TAG))
                if route.favors_staging:
                    order_torch_launches()  # the engine uses NCCL within each host
                self._route = route
            return self._route

    def _propose_route(self) -> _Route:
        if self._is_on_one_host or self._communicator is None:
            return _Route(allows_nccl=True)
        if self._requested != GPU_BACKEND_BY_NETWORK:
            return _Route(allows_nccl=True, reason=f"HORA_GPU_BACKEND={self._requested} is set")
        network = _core.assess_network_of_group(self._communicator.number)
        return _Route(True, network.favors_staging, network.nccl_uses_tcp, network.reason)

    def _combine_proposals(self) -> _Route:
        """Requires the identities of all ranks."""
        identities = (self._identities[rank] for rank in range(self._spec.size))
        proposals = [_Route.unpack(each[-_ROUTE.size :]) for each in identities]
        for rank, proposal in zip(self._spec.ranks, proposals, strict=True):
            if not proposal.favors_staging:
                uses_tcp = all(each.nccl_uses_tcp for each in proposals)
                return _Route(True, False, uses_tcp, f"on rank {rank}, {proposal.reason}")
        return proposals[0]

    def _are_compatible(self, device: torch.device, peers: Iterable[int]) -> bool:
        with self._lock:
            own = self._identities.get(self._spec.rank) or self._announce(device)
        if self._requested == "staged":
            return False
        gpus = {own[_GPU]}
        for peer in set(peers) - {self._spec.rank}:
            identity = self._identities.get(peer) or self._receive_identity(peer)
            if identity[_GPU] in gpus or identity[_SETUP] != own[_SETUP]:
                return False
            gpus.add(identity[_GPU])
        return True

    def _announce(self, device: torch.device) -> bytes:
        gpu = ""
        setup = self._requested
        if self._requested != "staged":
            gpu = gpu_identity(device)
            setup += f" {torch.cuda.nccl.version()}"  # type: ignore[no-untyped-call]
        identity = _digest(gpu) + _digest(setup) + self._propose_route().pack()
        self._identities[self._spec.rank] = identity
        self._send(identity, {0, *filter(self._is_local, range(self._spec.size))}, GPU_IDENTITY_TAG)
        return identity

    def _receive_identity(self, peer: int) -> bytes:
        with self._lock:
            if peer not in self._identities:
                self._identities[peer] = self._receive(peer, _IDENTITY_BYTES, GPU_IDENTITY_TAG)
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
