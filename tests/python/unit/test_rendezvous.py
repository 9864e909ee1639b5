"""The rendezvous when the launcher does not say which ranks share a host."""

from __future__ import annotations

import collections
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from hora.errors import UsageError
from hora.membership.rendezvous import file_store, rendezvous
from hora.membership.rendezvous.file_store import FileStore
from hora.membership.topology import RankTopology


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Runs one rank per letter of ``hosts``, on that host, and returns their futures."""
    own, sides = threading.local(), []
    monkeypatch.setattr(rendezvous, "host_identity", lambda: own.host)
    monkeypatch.setattr(rendezvous, "resolve", lambda name: "127.0.0.1")
    monkeypatch.setattr(rendezvous, "_LINGER_S", 0)

    def run_rank(rank, hosts):
        own.host, threading.current_thread().name = hosts[rank], f"rank {rank}"
        store = FileStore("job", {"HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}, 30)
        sides.append(side := rendezvous.Rendezvous(store, {}, "slurm", "renumber them"))
        return side.run(RankTopology.partial(rank, len(hosts)))

    def run_all(hosts):
        with ThreadPoolExecutor(len(hosts)) as pool:
            return [pool.submit(run_rank, rank, hosts) for rank in range(len(hosts))]

    yield run_all
    for side in sides:
        side.abandon()


def test_local_rank_and_size_are_found_through_the_store(run):
    found = [future.result() for future in run("aabccc")]
    assert [each.local_rank for each in found] == [0, 1, 0, 0, 1, 2]
    assert [each.local_size for each in found] == [2, 2, 1, 3, 3, 3]


def test_ranks_that_are_not_numbered_host_by_host_all_fail(run):
    for future in run("aba"):
        with pytest.raises(UsageError, match=r"has 2 from rank 0, .* has 1 from rank 1\): renumb"):
            future.result()


def test_ranks_other_than_0_read_only_the_reply(run, monkeypatch):
    read, names = file_store._read, collections.defaultdict(set)

    def recording_read(path, **options):
        names[threading.current_thread().name].add(path.name)
        return read(path, **options)

    monkeypatch.setattr(file_store, "_read", recording_read)
    assert all(future.result().size == 6 for future in run("abcdef"))
    assert [names[f"rank {rank}"] for rank in range(1, 6)] == [{"job.meet"}] * 5
