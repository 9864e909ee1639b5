"""Which ranks share a host, where no launcher says so."""

from __future__ import annotations

import pytest
from hora.membership.rendezvous import rendezvous as meeting
from hora.membership.rendezvous.bootstrap_store import RANK, HostEntry
from hora.membership.topology import Position


class Notices:
    """Of four ranks; the others have been here."""

    def __init__(self, machines):
        self.entries = [HostEntry(rank, 1, machine) for rank, machine in machines.items()]

    def add_host(self, entry, kind):
        assert kind == RANK
        self.entries.append(entry)

    def hosts(self, size, kind):
        assert (size, kind) == (4, RANK)
        return self.entries


@pytest.mark.parametrize(
    ("rank", "others", "place"),
    [(2, {0: "far", 1: "far", 3: "here"}, (0, 2)), (3, {0: "far", 1: "far", 2: "far"}, (0, 1))],
)
def test_ranks_find_out_who_is_on_their_host(monkeypatch, rank, others, place):
    monkeypatch.setattr(meeting, "this_network", lambda: "here")
    found = meeting.find_host(Position(rank, 4, 0, 0, "mpich", ""), Notices(others))
    assert (found.local_rank, found.local_size) == place


def test_what_is_known_is_not_asked():
    position = Position(1, 4, 1, 2, "torchrun", "")
    assert meeting.find_host(position, None) is position
