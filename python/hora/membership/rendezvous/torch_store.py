"""The bootstrap store on top of a ``torch.distributed.Store``, which is not authenticated."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from hora._internal.running_clock import RunningClock
from hora.errors import ErrorReason, UsageError
from hora.membership import native
from hora.membership.rendezvous.torch_keys import innermost_store, open_keys
from hora.membership.rendezvous.torch_monitor import open_monitor, unconnected_ranks

_MAX_LISTED_RANKS = 32


class PeerReportedError(UsageError):
    """An init failure that was already published to all ranks and need not be reported again."""

    def __init__(self, message: str) -> None:
        super().__init__(message, reason=ErrorReason.PEER_INIT_FAILED)


class TorchStore:
    """The core's ``BootstrapStore`` in torch's store. A wait that times out raises RuntimeError.

    csrc/hora/membership/bootstrap/rendezvous/bootstrap_store.h has the contract of each method.

    torchrun may keep its store when it restarts the ranks, and its nodes disagree on the number of
    restarts. All data therefore belongs to a *round*. Each rank counts its own rounds in the store,
    and ends a round when it enters the next one. Ranks that find their round ended move on.

    In a round, every rank appends its record, and three events follow:

    - ``opened``: rank 0 has arrived. Only then do the other ranks confirm their records, so rank 0
      never accepts the record of a process that died before rank 0 started.
    - ``confirmed``: the last rank has confirmed its record.
    - ``replied``: rank 0 has written its reply.

    An error or the end of the round triggers all three events.

    ``hvd.init()`` and the C++ API have no ``Store`` object, and must work without PyTorch. They
    connect to MASTER_ADDR:MASTER_PORT themselves, and use the *sessions* of
    csrc/hora/membership/bootstrap/rendezvous/tcp_store.cc.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        timeout: float,
        check: Callable[[], object] = str,
        *,
        global_ranks: Sequence[int] = (),
    ) -> None:
        """``check`` is called during the waits, and raises to end them.

        ``global_ranks`` are the numbers by which a timeout names the ranks of a subgroup.
        """
        self._timeout = timeout
        self._clock = RunningClock()
        self._check = check
        self._store = store
        self._keys = open_keys(store)
        self._monitor: native.RendezvousMonitor | None = None
        self._prefix = f"hora/none/{size}-1"  # As in other versions, so that ranks compare theirs.
        self._ranks = range(size)
        self._global_ranks = global_ranks or self._ranks
        self._rank = rank
        self._master_addr = getattr(innermost_store(store), "host", "")
        self._round = 0  # Before this rank has entered one.
        self._has_replied = False

    def gather(self, own: native.RankRecord, size: int) -> list[native.RankRecord]:
        """Waits until all other ranks have confirmed their records."""
        with self._monitored():
            while True:
                self._arrive(own)
                self._keys.notify(self._key("opened"), self._ranks)
                self._wait("confirmed", own.rank)
                if not self._is_round_over():
                    return sorted(self._records(), key=lambda record: record.rank)

    def reply(self, text: str) -> None:
        """Writes the reply and wakes the other ranks."""
        self._has_replied = True
        self._keys.write(self._key("reply"), text)
        self._keys.notify(self._key("replied"), self._ranks)

    def request(self, own: native.RankRecord, size: int) -> str:
        """Confirms the record once rank 0 has arrived, and waits for the reply."""
        with contextlib.closing(self._keys), self._monitored():
            while True:
                self._arrive(own)
                self._wait("opened", own.rank)
                if self._keys.add(self._key("confirmations"), 1) == size - 1:
                    self._keys.notify(self._key("confirmed"), [0])
                self._wait("replied", own.rank)
                if text := self._keys.read(self._key("reply")):
                    return text
                if not self._is_round_over():
                    raise RuntimeError("rank 0 has left the rendezvous")

    def missing_ranks(self) -> list[int]:
        """Returns the ranks that have not arrived in this round."""
        arrived = {record.rank for record in self._records()}
        return [rank for rank in self._ranks if rank not in arrived]

    def publish_error(self, message: str) -> None:
        """Publishes the error for the current round."""
        if self._round == 0:
            self._enter_next_round()
            while self._has_round_ended():
                self._enter_next_round()
        self._keys.write(self._key("error"), message)
        self._interrupt(self._round)

    def clear(self) -> None:
        """On rank 0, removes the records and the reply, which may contain the job key."""
        self._keys.close()
        has_replied, self._has_replied = self._has_replied, False
        if has_replied:
            with contextlib.suppress(RuntimeError):  # The store has shut down.
                self._keys.erase(self._key("reply"))
                self._keys.erase_list(self._key("records"))

    def local_address(self) -> str:
        """Returns this host's address on the route to the TCPStore, or "" if there is none."""
        with contextlib.suppress(OSError):
            # For a str, Python would import its IDNA codec, which takes several milliseconds.
            routes = socket.getaddrinfo(os.fsencode(self._master_addr), 9, type=socket.SOCK_DGRAM)
            family, kind, _, _, address = routes[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)  # Sends nothing.
                return str(probe.getsockname()[0])
        return ""

    @contextlib.contextmanager
    def _monitored(self) -> Iterator[None]:
        self._monitor = open_monitor(self._store, self._rank, self._global_ranks)
        with contextlib.closing(self._monitor):
            yield

    def _key(self, name: str, round_number: int = 0) -> str:
        return f"{self._prefix}/{round_number or self._round}/{name}"

    def _records(self) -> list[native.RankRecord]:
        return [
            native.RankRecord.from_json(line) for line in self._keys.read_list(self._key("records"))
        ]

    def _arrive(self, own: native.RankRecord) -> None:
        previous = self._round
        self._enter_next_round()
        if previous and self._round != previous + 1:  # Each would end the other's rounds forever.
            cause = f"two processes have rank {own.rank}. Give each process its own rank"
            self.publish_error(native.init_failure_message(cause))
            raise UsageError(cause)
        self._keys.append(self._key("records"), own.to_json())

    def _enter_next_round(self) -> None:
        self._round = self._keys.add(f"{self._prefix}/rounds/{self._rank}", 1)
        if self._round > 1 and self._keys.add(self._key("ended", self._round - 1), 1) == 1:
            self._interrupt(self._round - 1)

    def _interrupt(self, round_number: int) -> None:
        """Withdraws the reply of a round and ends all of its waits."""
        self._keys.write(self._key("reply", round_number), "")
        for event, ranks in (("replied", self._ranks), ("opened", self._ranks), ("confirmed", [0])):
            self._keys.notify(self._key(event, round_number), ranks)

    def _has_round_ended(self) -> bool:
        return self._keys.add(self._key("ended"), 0) > 0

    def _is_round_over(self) -> bool:
        """Returns whether the round has ended. Otherwise raises its error, if it has one."""
        if self._has_round_ended():
            return True
        if message := self._keys.read(self._key("error")):
            raise PeerReportedError(message)
        return False

    def _wait(self, event: str, rank: int) -> None:
        self._keys.wait(self._key(event), rank, self._check_wait)

    def _check_wait(self) -> None:
        """Raises if the wait must end for a reason that the store does not know of."""
        self._check()
        if self._monitor is not None and self._monitor.has_question():
            with contextlib.suppress(RuntimeError, UsageError):  # A query must not fail the wait.
                missing = unconnected_ranks(self._store, len(self._ranks))
                self._monitor.answer(missing or self.missing_ranks())
        if self._clock.now() >= self._timeout:
            # Callers treat it like an error of torch's store.
            raise RuntimeError(self._describe_missing_ranks())

    def _describe_missing_ranks(self) -> str:
        if not (missing := self.missing_ranks()):
            return "rank 0 has not published an address"
        size = len(self._ranks)
        unlisted = len(missing) - _MAX_LISTED_RANKS
        listed = [self._global_ranks[rank] for rank in missing[:_MAX_LISTED_RANKS]]
        text = f"only {size - len(missing)} of {size} ranks have arrived; missing ranks: {listed}"
        if unlisted > 0:
            text += f" and {unlisted} more"
        if missing[0] == 0 and len(missing) > 1:
            text += ". The first of them may only be waiting for the others in PyTorch's store"
        return text
