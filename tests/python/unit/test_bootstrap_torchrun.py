"""How torchrun's ranks find each other in a store that may hold the words of earlier ranks."""

from __future__ import annotations

import threading

import pytest
from hora.membership.launchers.torchrun import TorchNotices
from hora.membership.rendezvous.bootstrap_store import HostEntry, ToldError

ENVIRON = {"TORCHELASTIC_RUN_ID": "job", "WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "2"}


class Store:
    """As torch's, in this process."""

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


def notices(store: Store, rank: int = 0, timeout: float = 10) -> TorchNotices:
    return TorchNotices(store, {**ENVIRON, "RANK": str(rank)}, timeout)


def test_words_of_a_dead_rank_0_are_not_believed():
    store = Store()
    notices(store).publish("old")  # and is killed before all have met
    with pytest.raises(RuntimeError, match="rank 0 has not said"):
        notices(store, rank=1, timeout=0.01).read()
    found = []
    reader = threading.Thread(target=lambda: found.append(notices(store, rank=1).read()))
    reader.start()
    rank_0 = notices(store)
    rank_0.publish("new")
    while reader.is_alive():
        rank_0.problem()  # answers those who have come later
    reader.join()
    assert found == ["new"]


def test_nothing_of_the_meeting_is_left():
    store = Store()
    hosts = [HostEntry(0, 2, "h1"), HostEntry(2, 2, "h2")]
    first, other = notices(store), notices(store, rank=2)
    first.add_host(hosts[0])
    other.add_host(hosts[1])
    assert first.hosts(4) == hosts
    first.publish("key")
    other.clear()
    assert any(b"key" in value for value in store.values.values())
    first.clear()
    assert first.problem() == ""
    assert not [key for key in store.values if "host" in key or "meet" in key]


def test_hosts_of_the_last_round_mean_nothing():
    store = Store()
    notices(store).add_host(HostEntry(0, 2, "h1"))  # and is killed
    again = notices(store)
    again.add_host(HostEntry(0, 2, "h3"))
    notices(store, rank=2).add_host(HostEntry(2, 2, "h2"))
    assert [host.name for host in again.hosts(4)] == ["h3", "h2"]


def test_who_has_missed_a_round_follows_the_others():
    store = Store()
    notices(store).leave_problem("no disk")
    late = notices(store, rank=2)  # in the next round, but the first to come there
    late.add_host(HostEntry(2, 2, "h2"))
    again = notices(store)
    again.add_host(HostEntry(0, 2, "h1"))
    assert late.problem() == ""
    assert [host.name for host in again.hosts(4)] == ["h1", "h2"]


def test_a_problem_ends_the_wait_and_the_next_start_does_not_hear_of_it():
    store = Store()
    notices(store, rank=1).leave_problem("no disk")
    with pytest.raises(ToldError, match="no disk"):
        notices(store).read()
    for rank in (0, 1):
        with pytest.raises(RuntimeError):
            notices(store, rank, timeout=0.01).read()
