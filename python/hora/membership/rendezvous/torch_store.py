"""The bootstrap store on top of a ``torch.distributed.Store``, which is not authenticated."""

from __future__ import annotations

import contextlib
import itertools
import json
import socket
from collections.abc import Callable, Mapping
from typing import Any

from hora.membership.rendezvous.bootstrap_store import BootstrapStore

RUN_ID = "TORCHELASTIC_RUN_ID"
NUM_NODES = "GROUP_WORLD_SIZE"


class TorchStore(BootstrapStore):
    """A ``BootstrapStore`` in torch's store. A wait that times out raises RuntimeError.

    torchrun may keep its store when it restarts the ranks, and its nodes disagree on the number of
    restarts. Two mechanisms therefore hide stale data:

    - Records and errors belong to a *round*. A rank that arrives for the second time in one round
      starts the next round.
    - A reader of a value takes a *ticket* from a counter and accepts only a value that was written
      after it took the ticket. The writer rewrites its values whenever ``error`` finds new tickets.

    A custom store needs only ``set``, ``get`` and ``add``. If it has no ``check``, a counter beside
    each key records that the key exists, because ``get`` blocks on a missing key.
    """

    _FIRST_POLL_S = 0.005
    _MAX_POLL_S = 0.1

    def __init__(
        self,
        store: Any,
        environ: Mapping[str, str],
        timeout: float,
        local_error: Callable[[], str] = str,
    ) -> None:
        self._store = store
        size = f"{environ.get('WORLD_SIZE')}-{environ.get(NUM_NODES, '1')}"
        self._prefix = f"hora/{environ.get(RUN_ID, 'none')}/{size}"
        self._ticket_counter = f"{self._prefix}/knocks"
        self._master_addr = environ.get("MASTER_ADDR", "")
        self._values: dict[str, str] = {}  # Set by this rank.
        self._served_ticket = -1  # The last ticket when `_values` were written.
        self._tickets: dict[str, int] = {}  # Taken by this rank, by key.
        self._own_records: list[tuple[str, dict[str, Any]]] = []
        self._read_records: dict[str, list[dict[str, Any]]] = {}  # By "prefix/round/key".
        self._has_check = has_check(store)
        self._round = self._enter_round(environ.get("RANK", ""))
        super().__init__(timeout, local_error)

    def set(self, key: str, value: str) -> None:
        """Writes the value. Later readers see it only while this rank keeps calling ``error``."""
        self._values[key] = value
        self._served_ticket = -1
        self._serve_values()

    def get(self, key: str) -> str | None:
        """Returns the value if it was written after the first ``get`` of this key."""
        if key not in self._tickets:
            self._tickets[key] = int(self._store.add(self._ticket_counter, 1))
        served, _, value = self._read(f"{self._prefix}/{key}").partition(" ")
        return value if served and int(served) >= self._tickets[key] else None

    def add_record(self, key: str, rank: int, record: dict[str, Any]) -> None:
        """Appends the record, and appends it again in every later round."""
        self._own_records.append((key, record))
        self._append(key, record)

    def records(self, key: str) -> list[dict[str, Any]]:
        """Returns the records of the current round, in the order of arrival."""
        path = f"{self._prefix}/{self._round}/{key}"
        records = self._read_records.setdefault(path, [])
        while text := self._read(f"{path}/{len(records) + 1}"):
            records.append(json.loads(text))
        return records

    def publish_error(self, message: str) -> None:
        """Publishes the error for the current round."""
        self._write(f"{self._prefix}/{self._round}/problem", message)

    def clear(self) -> None:
        """On rank 0, removes the data of all ranks, because the values may contain the job key."""
        values, self._values = self._values, {}
        if not values:
            return
        paths = [f"{self._prefix}/{key}" for key in values]
        for path, records in self._read_records.items():
            paths += [f"{path}s", *(f"{path}/{index + 1}" for index in range(len(records)))]
        with contextlib.suppress(RuntimeError):  # The store has shut down, or has no delete_key.
            for key in values:
                self._write(f"{self._prefix}/{key}", "")
            for path in paths if self._has_check else ():
                self._store.delete_key(path)

    def local_address(self) -> str:
        """Returns this host's address on the route to MASTER_ADDR, or "" if there is no route."""
        with contextlib.suppress(OSError):
            routes = socket.getaddrinfo(self._master_addr, 9, type=socket.SOCK_DGRAM)
            family, kind, _, _, address = routes[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)  # Sends nothing.
                return str(probe.getsockname()[0])
        return ""

    def _published_error(self) -> str:
        self._follow_round()
        self._serve_values()
        return self._read(f"{self._prefix}/{self._round}/problem")

    def _timeout_error(self, pending: str) -> Exception:
        return RuntimeError(pending)  # Callers treat it like an error of torch's store.

    def _enter_round(self, rank: str) -> int:
        """Returns the round that this rank takes part in."""
        path = f"{self._prefix}/came/{rank}"
        last = self._read(path)
        current = self._first_open_round(int(last or 0))
        if last == str(current):  # Several ranks may race here; they write the same key.
            self._write(f"{self._prefix}/{current}/ended", "1")
            current += 1
        self._write(path, str(current))
        return current

    def _first_open_round(self, first: int) -> int:
        return next(
            n for n in itertools.count(first) if not self._exists(f"{self._prefix}/{n}/ended")
        )

    def _follow_round(self) -> None:
        """Moves to a newer round. Needed if this rank arrived first or missed the last round."""
        if (current := self._first_open_round(self._round)) != self._round:
            self._round = current
            for key, record in self._own_records:
                self._append(key, record)

    def _append(self, key: str, record: dict[str, Any]) -> None:
        path = f"{self._prefix}/{self._round}/{key}"
        self._write(f"{path}/{self._store.add(f'{path}s', 1)}", json.dumps(record))

    def _serve_values(self) -> None:
        """Rewrites this rank's values if readers have taken tickets since the last write."""
        if (
            self._values
            and (ticket := self._store.add(self._ticket_counter, 0)) != self._served_ticket
        ):
            self._served_ticket = ticket
            for key, value in self._values.items():
                self._write(f"{self._prefix}/{key}", f"{ticket} {value}")

    def _write(self, path: str, value: str) -> None:
        self._store.set(path, value)
        if not self._has_check:
            self._store.add(f"{path}/exists", 1)

    def _exists(self, path: str) -> bool:
        if self._has_check:
            return bool(self._store.check([path]))
        return bool(self._store.add(f"{path}/exists", 0))

    def _read(self, path: str) -> str:
        return bytes(self._store.get(path)).decode() if self._exists(path) else ""


def has_check(store: Any) -> bool:
    """Returns whether torch's ``store`` implements ``check``, which a Python subclass may omit."""
    try:
        store.check(["hora"])
    except RuntimeError:  # A lost connection fails the next call too.
        return False
    return True
