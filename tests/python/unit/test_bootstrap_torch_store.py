"""The bootstrap store in torch's store, which may hold data of ranks that were restarted."""

from __future__ import annotations

import threading

import pytest
from hora.membership.rendezvous.bootstrap_store import (
    ENDPOINT,
    HostEntry,
    PeerReportedError,
    gather_hosts,
    publish_host,
)
from hora.membership.rendezvous.torch_store import TorchStore

ENVIRON = {"TORCHELASTIC_RUN_ID": "job", "WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "2"}


class Store:
    """An in-process substitute for torch's store."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def add(self, key: str, amount: int) -> int:
        with self._lock:
            total = int(self.values.get(key, b"0")) + amount
            self.values[key] = str(total).encode()
            return total

    def set(self, key: str, value: str) -> None:
        self.values[key] = value.encode()

    def get(self, key: str) -> bytes:
        return self.values[key]

    def compare_set(self, key: str, expected: str, desired: str) -> None:
        with self._lock:
            if self.values.get(key, b"") == expected.encode():
                self.values[key] = desired.encode()

    def check(self, keys: list[str]) -> bool:
        return all(key in self.values for key in keys)

    def delete_key(self, key: str) -> None:
        self.values.pop(key, None)


def client(store: Store, rank: int = 0, timeout: float = 10) -> TorchStore:
    return TorchStore(store, {**ENVIRON, "RANK": str(rank)}, timeout)


def test_value_of_a_dead_rank_0_is_ignored():
    store = Store()
    client(store).set(ENDPOINT, "old")  # This rank is killed before the rendezvous completes.
    with pytest.raises(RuntimeError, match="rank 0 has not published"):
        client(store, rank=1, timeout=0.01).wait(ENDPOINT)
    values = []
    reader = threading.Thread(target=lambda: values.append(client(store, rank=1).wait(ENDPOINT)))
    reader.start()
    rank_0 = client(store)
    rank_0.set(ENDPOINT, "new")
    while reader.is_alive():
        rank_0.error()  # Serves the readers that arrive later.
    reader.join()
    assert values == ["new"]


def test_clear_on_rank_0_removes_all_rendezvous_data():
    store = Store()
    hosts = [HostEntry(0, 2, "h1"), HostEntry(2, 2, "h2")]
    first, other = client(store), client(store, rank=2)
    publish_host(first, hosts[0])
    publish_host(other, hosts[1])
    assert gather_hosts(first, 4) == hosts
    first.set(ENDPOINT, "key")
    other.clear()
    assert any(b"key" in value for value in store.values.values())
    first.clear()
    assert first.error() == ""
    assert not [key for key in store.values if "host" in key or ENDPOINT in key]


def test_hosts_of_an_earlier_round_are_ignored():
    store = Store()
    publish_host(client(store), HostEntry(0, 2, "h1"))  # This rank is killed.
    restarted = client(store)
    publish_host(restarted, HostEntry(0, 2, "h3"))
    publish_host(client(store, rank=2), HostEntry(2, 2, "h2"))
    assert [host.name for host in gather_hosts(restarted, 4)] == ["h3", "h2"]


def test_rank_that_missed_a_round_moves_to_the_current_one():
    store = Store()
    client(store).publish_error("no disk")
    late = client(store, rank=2)  # Belongs to the next round, but arrives before it starts.
    publish_host(late, HostEntry(2, 2, "h2"))
    restarted = client(store)
    publish_host(restarted, HostEntry(0, 2, "h1"))
    assert late.error() == ""
    assert [host.name for host in gather_hosts(restarted, 4)] == ["h1", "h2"]


def test_error_ends_the_wait_but_does_not_affect_the_next_round():
    store = Store()
    client(store, rank=1).publish_error("no disk")
    with pytest.raises(PeerReportedError, match="no disk"):
        client(store).wait(ENDPOINT)
    for rank in (0, 1):
        with pytest.raises(RuntimeError, match="rank 0 has not published"):
            client(store, rank, timeout=0.01).wait(ENDPOINT)
