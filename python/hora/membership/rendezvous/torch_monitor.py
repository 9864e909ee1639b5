"""Explains the waits in PyTorch's store, in a warning and to ``hora status``.

Without torchrun, rank 0 waits in the constructor of its ``TCPStore`` until all ranks have
connected. PyTorch only counts them, so each rank also appends its number to a key.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import parse_qsl, urlparse

from hora.errors import UsageError
from hora.membership import native
from hora.membership.rendezvous.torch_keys import innermost_store
from hora.membership.store import endpoint

_ARRIVALS = "hora/arrivals"


def monitor_creation(url: str, results: Iterator[Any]) -> Iterator[Any]:
    """Yields the ``results`` of PyTorch's handler for an "env://" or "tcp://" ``url``."""
    has_agent = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    with contextlib.ExitStack() as stack:
        # PyTorch reports invalid arguments, and the backend a core that cannot be loaded.
        with contextlib.suppress(KeyError, TypeError, ValueError, UsageError):
            stack.callback(_monitor_of_url(url, has_agent).close)
        store, rank, size = next(results)
    if rank != 0 and not has_agent:
        with contextlib.suppress(RuntimeError):  # The rendezvous reports a lost store.
            store.append(_ARRIVALS, f" {rank}")
    yield store, rank, size
    yield from results


def open_monitor(store: Any, rank: int, global_ranks: Sequence[int]) -> native.RendezvousMonitor:
    """Returns the monitor of a rendezvous through ``store``. The caller must close it."""
    inner = innermost_store(store)
    identity = "" if list(global_ranks) == list(range(len(global_ranks))) else str(global_ranks)
    if _is_tcp_store(inner):
        address = endpoint(inner.host, inner.port)
    elif path := getattr(inner, "path", ""):
        address = f"the file {path}"
    else:  # Only the launcher distinguishes the jobs that use such a store.
        address = f"the program's {type(inner).__name__}"
        identity = f"{os.getppid()} {identity}"
    return native.RendezvousMonitor(rank, global_ranks, address, identity)


def unconnected_ranks(store: Any, size: int) -> list[int]:
    """Returns the ranks for which rank 0 still waits in the constructor of its ``TCPStore``."""
    inner = innermost_store(store)
    if not _is_tcp_store(inner) or not inner.check([_ARRIVALS]):
        return []
    arrived = set(inner.get(_ARRIVALS).split())
    return [rank for rank in range(1, size) if b"%d" % rank not in arrived] if arrived else []


def _is_tcp_store(store: Any) -> bool:
    return type(store).__name__ == "TCPStore" and type(store).__module__.startswith("torch.")


def _monitor_of_url(url: str, has_agent: bool) -> native.RendezvousMonitor:
    parts = urlparse(url)
    query = dict(parse_qsl(parts.query))
    rank = int(query.get("rank") or os.environ["RANK"])
    size = int(query.get("world_size") or os.environ["WORLD_SIZE"])
    if parts.scheme == "env":
        host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    else:
        host, port = parts.hostname or "", parts.port or 0
    key = "" if has_agent else f"/{_ARRIVALS}"  # TCPStore prefixes its keys with a slash.
    return native.RendezvousMonitor(rank, range(size), endpoint(host, port), "", (host, port, key))
