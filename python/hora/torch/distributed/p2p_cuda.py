"""Messages between GPUs: each two ranks that speak have a group of the engine to themselves.

NCCL knows no tags, and orders what it does for a group. This one forms in the background when one
of the two speaks first. In it, a message is a broadcast whose name says who sends it, its tag, and
its number: so the n-th ``send`` meets the n-th ``recv``, whatever else the two have under way.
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
from hora.torch.distributed.communicator import Members, Membership
from hora.torch.distributed.work import Finisher, Work
from hora.torch.operations.submission import Options, start_in_place

__all__ = ["DeviceMessages"]

# The engine remembers what ranks agreed on by name, so that names come again. Only so many messages
# of one tag may be under way.
_NAMES = 1024


class DeviceMessages:
    """Those of one rank in one process group."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._pairs: dict[int, _Pair] = {}

    def exchange(self, tensor: torch.Tensor, peer: int, tag: int, is_mine: bool) -> Work:
        """Sends the tensor, or receives into it. Returns at once."""
        if peer not in self._pairs:
            self._pairs[peer] = _Pair(self._membership, peer)
        pair = self._pairs[peer]
        return Work(pair.finisher, [pair.start(tensor, tag, is_mine)], [tensor])

    def apply_patience(self) -> None:
        """After that of the group has changed."""
        for pair in self._pairs.values():
            pair.apply_patience(self._membership.patience_s)

    def close(self) -> None:
        """Ends what is open."""
        for pair in self._pairs.values():
            pair.close()
        self._pairs = {}


class _Pair:
    """The group of two ranks."""

    def __init__(self, among: Membership, peer: int) -> None:
        self._peer = peer
        self._place = int(among.rank > peer)  # of this rank in the group
        low, high = sorted((among.rank, peer))
        store = PrefixStore(f"messages/{low}-{high}", among.store)
        ranks = (among.ranks[low], among.ranks[high])
        self._membership = Membership(self._place, ranks, store, among.patience_s, among.key)
        self.finisher = Finisher(ranks)
        self._names: dict[tuple[int, int], Iterator[int]] = defaultdict(
            lambda: itertools.cycle(range(_NAMES))
        )
        self._members: Members | None = None
        self._failure: Exception | None = None
        self._lock = threading.Lock()
        self._waiting: list[_Operation] = []  # until the group has formed
        self._thread = threading.Thread(target=self._form, name="hora-messages", daemon=True)
        self._thread.start()

    def start(self, tensor: torch.Tensor, tag: int, is_mine: bool) -> _Operation:
        """Submits at once, or as soon as there is a group."""
        sender = self._place if is_mine else 1 - self._place
        with self._lock:
            name = f"message {tag} of {sender}, {next(self._names[sender, tag])}"
            peer = -1 if is_mine else self._peer
            operation = _Operation(peer, lambda group: _submit(name, tensor, sender, group))
            if self._members is None and self._failure is None:
                self._waiting.append(operation)
            else:
                operation.begin(self._members, self._failure)
        return operation

    def apply_patience(self, patience_s: float) -> None:
        """For messages from now on."""
        with self._lock:
            self._membership.patience_s = patience_s
            if self._members is not None:
                self._members.apply_patience()

    def close(self) -> None:
        """Leaves the group, if it has formed."""
        with self._lock:
            if self._members is not None:
                self._members.leave()
        self.finisher.close()

    def _form(self) -> None:
        members, failure = None, None
        try:
            members = Members(self._membership)
        except Exception as error:
            failure = error
        with self._lock:
            self._members, self._failure = members, failure
            for operation in self._waiting:
                operation.begin(members, failure)
            self._waiting = []


def _submit(name: str, tensor: torch.Tensor, sender: int, group: int) -> _core.Handle:
    options = Options(_core.BROADCAST, root_rank=sender, process_set=group)
    flat = tensor.view(-1) if tensor.is_contiguous() else tensor
    return start_in_place(name, flat, options)


class _Operation:
    """Stands for a handle that there may not be yet."""

    def __init__(self, source: int, submit: Callable[[int], _core.Handle]) -> None:
        self._source = source
        self._submit = submit
        self._has_begun = threading.Event()
        self._handle: _core.Handle | None = None
        self._failure: Exception | None = None

    def begin(self, members: Members | None, failure: Exception | None) -> None:
        """Called once."""
        try:
            if members is not None:
                self._handle = self._submit(members.number)
            self._failure = failure
        except Exception as error:
            self._failure = error
        self._has_begun.set()

    def wait(self, timeout: float | None = None) -> Any:
        """As of a handle."""
        if not self._has_begun.wait(timeout):
            raise WaitTimeoutError(f"the other rank has not come within {timeout} s")
        if self._failure is not None:
            raise self._failure
        assert self._handle is not None
        return self._handle.wait(timeout)

    def completed(self) -> bool:
        """As of a handle."""
        if not self._has_begun.is_set():
            return False
        return self._handle is None or self._handle.completed()

    def source(self) -> int:
        """As of a handle."""
        return self._source
