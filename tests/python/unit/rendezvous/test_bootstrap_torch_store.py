"""The bootstrap store in torch's store, which may hold data of ranks that were restarted."""

from __future__ import annotations

import collections
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from hora._core import RankRecord
from hora.errors import UsageError
from hora.membership.rendezvous import torch_keys, torch_store
from hora.membership.rendezvous.torch_store import PeerReportedError, TorchStore

dist = pytest.importorskip("torch.distributed")
TIMEOUT_S = 30.0
SHORT_S = 0.01


class BasicStore:
    """A custom store that has only the methods that PyTorch requires."""

    def __init__(self) -> None:
        store = dist.HashStore()
        self.set = store.set
        self.get = store.get
        self.add = store.add

    def check(self, keys):
        raise RuntimeError("not implemented")


class CountingStore:
    """Counts the calls of a store and of its clones by method."""

    def __init__(self, store, calls):
        self.underlying_store = store
        self._calls = calls

    def __getattr__(self, name):
        method = getattr(self.underlying_store, name)

        def call(*arguments):
            self._calls[name] += 1
            result = method(*arguments)
            return CountingStore(result, self._calls) if name == "clone" else result

        return call


def tcp_store():
    timeout = timedelta(seconds=TIMEOUT_S)
    return dist.TCPStore("127.0.0.1", 0, is_master=True, timeout=timeout, wait_for_workers=False)


@pytest.fixture(params=[tcp_store, dist.HashStore, BasicStore], ids=["tcp", "hash", "basic"])
def store(request):
    return request.param()


@pytest.fixture
def start():
    """Runs a function on another thread and returns its future."""
    with ThreadPoolExecutor(32) as pool:
        yield pool.submit


class Rank:
    """One process. Rank 0 replies with the names of all processes."""

    def __init__(self, store, rank, name="new", size=3, timeout=TIMEOUT_S):
        self._record = RankRecord(rank, host_name=name)
        self._size = size
        self.is_waiting = threading.Event()
        self.store = TorchStore(store, rank, size, timeout, self.is_waiting.set)

    def run(self):
        if self._record.rank:
            return self.store.request(self._record, self._size)
        records = self.store.gather(self._record, self._size)
        self.store.reply(text := " ".join(record.host_name for record in records))
        return text


def run_all(start, ranks):
    return [future.result() for future in [start(rank.run) for rank in ranks]]


def run_one_after_another(start, ranks):
    """Starts each rank when the previous one waits."""
    futures = []
    for rank in ranks:
        futures.append(start(rank.run))
        futures[-1].add_done_callback(lambda _, rank=rank: rank.is_waiting.set())
        assert rank.is_waiting.wait(TIMEOUT_S)
    return [future.result() for future in futures]


def time_out(store, rank):
    with pytest.raises(RuntimeError, match="have arrived"):
        Rank(store, rank, "old", timeout=SHORT_S).run()


@pytest.mark.skipif(not hasattr(dist.Store, "clone"), reason="needs Store.clone")
def test_store_calls_per_rank_depend_neither_on_the_size_nor_on_the_wait(start):
    def most_calls(size, run):
        server = tcp_store()
        calls = [collections.Counter() for _ in range(size)]
        ranks = [Rank(CountingStore(server, calls[rank]), rank, size=size) for rank in range(size)]
        assert len(set(run(start, ranks))) == 1
        ranks[0].store.clear()
        return calls[0].total(), max(each.total() for each in calls[1:])

    assert most_calls(3, run_one_after_another) == most_calls(24, run_all) == (14, 8)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0)])
def test_reply_of_an_earlier_round_is_ignored(store, start, order):
    assert run_all(start, [Rank(store, rank, "old") for rank in range(3)]) == ["old old old"] * 3
    ranks = [Rank(store, rank) for rank in order]
    assert run_one_after_another(start, ranks) == ["new new new"] * 3


@pytest.mark.parametrize("absent", [0, 2])
def test_rank_that_missed_a_round_may_be_the_first_in_the_next(store, start, absent):
    others = sorted({0, 1, 2} - {absent})
    for rank in others:
        time_out(store, rank)
    ranks = [Rank(store, rank) for rank in (absent, *others)]
    assert run_one_after_another(start, ranks) == ["new new new"] * 3


def test_waiting_ranks_accept_a_rank_that_tries_again(store, start):
    waiting = [start(Rank(store, 0).run)]
    time_out(store, 1)
    waiting.append(start((retry := Rank(store, 1)).run))
    assert retry.is_waiting.wait(TIMEOUT_S)
    assert [Rank(store, 2).run(), *(each.result() for each in waiting)] == ["new new new"] * 3


def test_timeout_names_the_missing_ranks_and_logs_nothing(store, capfd, monkeypatch):
    with pytest.raises(RuntimeError, match=r"^only 1 of 3 ranks .*: \[0, 2\]. The first of"):
        Rank(store, 1, timeout=SHORT_S).run()
    monkeypatch.setattr(torch_store, "_MAX_LISTED_RANKS", 2)
    with pytest.raises(RuntimeError, match=r"missing ranks: \[1, 2\] and 5 more$"):
        Rank(store, 0, size=8, timeout=SHORT_S).run()
    assert capfd.readouterr().err == ""


def test_error_reaches_waiting_and_late_ranks_but_not_the_next_round(store, start):
    early = Rank(store, 2)
    waiting = start(early.run)
    assert early.is_waiting.wait(TIMEOUT_S)
    Rank(store, 1).store.publish_error("no disk")
    for result in (waiting.result, Rank(store, 0).run):
        with pytest.raises(PeerReportedError, match="no disk"):
            result()
    assert run_all(start, [Rank(store, rank) for rank in range(3)]) == ["new new new"] * 3


def test_error_of_a_rank_that_missed_rounds_is_published_in_the_current_one(store):
    time_out(store, 0)
    time_out(store, 0)
    Rank(store, 1).store.publish_error("no disk")
    with pytest.raises(PeerReportedError, match="no disk"):
        Rank(store, 2).run()


def test_two_processes_with_one_rank_fail_all_ranks(store, start):
    for future in [start(Rank(store, rank).run) for rank in (0, 1, 1)]:
        with pytest.raises(UsageError, match="two processes have rank 1"):
            future.result()


def test_clear_on_rank_0_removes_the_reply_and_the_records(start):
    store = tcp_store()
    ranks = [Rank(store, rank) for rank in range(3)]
    run_all(start, ranks)
    keys = ["hora/none/3-1/1/reply", "hora/none/3-1/1/records"]
    ranks[1].store.clear()
    assert store.check(keys)
    ranks[0].store.clear()
    assert not any(store.check([key]) for key in keys)


def test_ctrl_c_ends_the_wait_and_its_thread_while_the_store_stays_usable(start):
    store = tcp_store()
    rank = Rank(store, 1)

    def interrupt():
        assert rank.is_waiting.wait(TIMEOUT_S)
        store.add("another thread", 1)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    began = time.monotonic()
    try:
        start(interrupt)
        with pytest.raises(KeyboardInterrupt):
            rank.run()
    finally:
        signal.signal(signal.SIGINT, handler)
    assert time.monotonic() - began < TIMEOUT_S
    assert "hora-rendezvous" not in [thread.name for thread in threading.enumerate()]


def test_lost_store_ends_the_wait(start):
    server = tcp_store()
    rank = Rank(dist.TCPStore("127.0.0.1", server.port, timeout=timedelta(seconds=1)), 1)
    waiting = start(rank.run)
    assert rank.is_waiting.wait(TIMEOUT_S)
    del server
    with pytest.raises(dist.DistError):
        waiting.result()


def test_prefix_store_on_a_tcp_store_blocks_instead_of_polling():
    store = dist.PrefixStore("a", dist.PrefixStore("b", tcp_store()))
    assert isinstance(torch_keys.open_keys(store), torch_keys.TcpKeys)


@pytest.fixture
def forbid_sleep(monkeypatch):
    monkeypatch.setattr(torch_keys.time, "sleep", lambda _: pytest.fail("the wait polls"))


def test_hash_store_blocks_instead_of_polling(start, forbid_sleep):
    store = dist.PrefixStore("a", dist.HashStore())
    ranks = [Rank(store, rank) for rank in range(3)]
    assert run_one_after_another(start, ranks) == ["new new new"] * 3
