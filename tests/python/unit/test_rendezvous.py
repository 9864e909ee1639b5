"""Finding the ranks of one host when the launcher does not provide the local rank."""

from __future__ import annotations

import pytest
from hora.membership.rendezvous import rendezvous
from hora.membership.rendezvous.bootstrap_store import RANKS, HostEntry, publish_host
from hora.membership.rendezvous.file_store import FileStore
from hora.membership.topology import RankTopology


@pytest.mark.parametrize(
    ("rank", "others", "expected"),
    [(2, {0: "far", 1: "far", 3: "here"}, (0, 2)), (3, {0: "far", 1: "far", 2: "far"}, (0, 1))],
)
def test_local_rank_and_size_are_found_through_the_store(
    monkeypatch, tmp_path, rank, others, expected
):
    monkeypatch.setattr(rendezvous, "host_identity", lambda: "here")
    store = FileStore("job", {"HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}, 5)
    for other, host in others.items():
        publish_host(store, HostEntry(other, 1, host), RANKS)
    topology = rendezvous.find_local_ranks(RankTopology.partial(rank, 4), store)
    assert (topology.local_rank, topology.local_size) == expected
    store.clear()


def test_known_local_rank_does_not_use_the_store():
    topology = RankTopology.partial(1, 4, 1, 2)
    assert rendezvous.find_local_ranks(topology, None) is topology
