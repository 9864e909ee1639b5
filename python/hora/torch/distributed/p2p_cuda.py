"""Point-to-point operations on CUDA tensors, through one engine group per pair of ranks.

NCCL has no tags and runs the operations of a group in order. The pair's group forms in the
background on first use. Each message is a broadcast named after its sender, tag and sequence
number, so the n-th ``send`` matches the n-th ``recv`` whatever else is in flight.
"""

from __future__ import annotations

import itertools
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch._C._distributed_c10d import PrefixStore

from hora import _core
from hora.errors import WaitTimeoutError
from hora.torch.distributed.communicator import Communicator, GroupSpec
from hora.torch.distributed.work import CompletionThread, Work
from hora.torch.operations.submission import Options, start_in_place

# Names are reused to hit the response cache, so at most this many messages per tag are in flight.
_NAMES_PER_TAG = 1024


class CudaPointToPoint:
    """The CUDA sends and receives of one rank in one process group."""

    def __init__(self, spec: GroupSpec) -> None:
        self._spec = spec
        self._pairs: dict[int, _Pair] = {}

    def exchange(self, tensor: torch.Tensor, peer: int, tag: int, is_send: bool) -> Work:
        """Starts to send ``tensor`` to ``peer``, or to receive into it."""
        if peer not in self._pairs:
            self._pairs[peer] = _Pair(self._spec, peer)
        pair = self._pairs[peer]
        return Work(pair.completions, [pair.start(tensor, tag, is_send)], [tensor])

    def apply_timeout(self) -> None:
        """Applies the group's current timeout."""
        for pair in self._pairs.values():
            pair.apply_timeout(self._spec.timeout_s)

    def close(self) -> None:
        """Leaves all pair groups, which fails their pending operations."""
        for pair in self._pairs.values():
            pair.close()
        self._pairs = {}


class _Pair:
    """The engine group of this rank and one peer."""

    def __init__(self, parent: GroupSpec, peer: int) -> None:
        self._peer = peer
        self._index = int(parent.rank > peer)  # this rank's index in the pair
        low, high = sorted((parent.rank, peer))
        store = PrefixStore(f"messages/{low}-{high}", parent.store)
        ranks = (parent.ranks[low], parent.ranks[high])
        self._spec = GroupSpec(self._index, ranks, store, parent.timeout_s, parent.key)
        self.completions = CompletionThread(len(ranks))
        self._names: dict[tuple[int, int], Iterator[int]] = defaultdict(
            lambda: itertools.cycle(range(_NAMES_PER_TAG))
        )
        self._communicator: Communicator | None = None
        self._failure: Exception | None = None
        self._lock = threading.Lock()
        self._deferred: list[_DeferredOperation] = []  # submitted once the group has formed
        self._thread = threading.Thread(target=self._connect, name="hora-messages", daemon=True)
        self._thread.start()

    def start(self, tensor: torch.Tensor, tag: int, is_send: bool) -> _DeferredOperation:
        """Submits the message, or defers it until the group has formed."""
        sender = self._index if is_send else 1 - self._index
        with self._lock:
            name = f"message {tag} of {sender}, {next(self._names[sender, tag])}"
            peer = -1 if is_send else self._peer
            operation = _DeferredOperation(peer, lambda group: _submit(name, tensor, sender, group))
            if self._communicator is None and self._failure is None:
                self._deferred.append(operation)
            else:
                operation.begin(self._communicator, self._failure)
        return operation

    def apply_timeout(self, timeout_s: float) -> None:
        """Sets the timeout of messages started from now on."""
        with self._lock:
            self._spec.timeout_s = timeout_s
            if self._communicator is not None:
                self._communicator.apply_timeout()

    def close(self) -> None:
        """Leaves the group, if it has formed."""
        with self._lock:
            if self._communicator is not None:
                self._communicator.leave()
        self.completions.close()

    def _connect(self) -> None:
        communicator, failure = None, None
        try:
            communicator = Communicator(self._spec)
        except Exception as error:
            failure = error
        with self._lock:
            self._communicator, self._failure = communicator, failure
            for operation in self._deferred:
                operation.begin(communicator, failure)
            self._deferred = []


def _submit(name: str, tensor: torch.Tensor, sender: int, group: int) -> _core.Handle:
    options = Options(_core.BROADCAST, root_rank=sender, process_set=group)
    flat = tensor.view(-1) if tensor.is_contiguous() else tensor
    return start_in_place(name, flat, options)


class _DeferredOperation:
    """Implements ``work.Operation`` for a message whose submission may be deferred."""

    def __init__(self, source: int, submit: Callable[[int], _core.Handle]) -> None:
        self._source = source
        self._submit = submit
        self._has_begun = threading.Event()
        self._handle: _core.Handle | None = None
        self._failure: Exception | None = None

    def begin(self, communicator: Communicator | None, failure: Exception | None) -> None:
        """Submits the message, or records the group's ``failure``. Called once."""
        try:
            if communicator is not None:
                self._handle = self._submit(communicator.number)
            self._failure = failure
        except Exception as error:
            self._failure = error
        self._has_begun.set()

    def wait(self, timeout: float | None = None) -> Any:
        """Blocks until the message has been submitted and has completed."""
        if not self._has_begun.wait(timeout):
            raise WaitTimeoutError(f"timed out after {timeout} s waiting for the peer rank to join")
        if self._failure is not None:
            raise self._failure
        assert self._handle is not None
        return self._handle.wait(timeout)

    def completed(self) -> bool:
        """Returns whether ``wait`` would return without blocking."""
        if not self._has_begun.is_set():
            return False
        return self._handle is None or self._handle.completed()

    def source(self) -> int:
        """Returns the sender's rank, or -1 for a send."""
        return self._source
