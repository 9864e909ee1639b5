"""What ``make chaos`` does, at its smallest size."""

from __future__ import annotations

import causes
import pytest
from storm import KINDS
from table import Fault, markdown

pytestmark = pytest.mark.unhurried


def skip_without(cause: str) -> None:
    if reason := causes.CAUSES[cause].why_not:
        pytest.skip(reason)


@pytest.mark.parametrize("way", causes.BACKENDS)
def test_ranks_are_struck_within_operations_and_recoveries(tmp_path, way):
    skip_without(way)
    faults = causes.storm(0, 4, tmp_path, way, count=3)
    print(markdown({way: faults}))
    assert {fault.kind for fault in faults} == set(KINDS)


# A rank connects with the store, then with its host's first rank, then with its peers.
POINTS = [("shm", call, 1) for call in ("recvmsg", "clone3")]
POINTS += [("tcp", "socket", 4), ("tcp", "sendmsg", 5), ("tcp", "sendmsg", 9)]
POINTS += [("gloo", "socket", 4), ("gloo", "sendmsg", 14)]


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize(("way", "call", "nth"), POINTS)
def test_a_rank_is_killed_in_a_system_call(tmp_path, rank, way, call, nth):
    skip_without("points")
    skip_without(way)
    causes.traced(tmp_path, 3, rank, f"{call}:signal=KILL:when={nth}", way)
    assert "SIGKILL" in (tmp_path / "output").read_text()


@pytest.mark.parametrize(
    ("way", "rank", "inject", "said"),
    [
        ("tcp", 0, "socket:error=EMFILE:when=2", "Too many open files"),
        ("tcp", 2, "clone3:error=EAGAIN:when=1", "cannot start the thread"),
        ("shm", 0, "sendmsg:error=ENOBUFS:when=4", ""),
        ("shm", 2, "sendmsg:error=ENOBUFS:when=2", ""),
    ],
)
def test_a_call_that_fails_while_ranks_meet_ends_no_other_rank(tmp_path, way, rank, inject, said):
    skip_without("calls")
    causes.traced(tmp_path, 3, rank, inject, way)
    assert said in (tmp_path / "output").read_text()


@pytest.mark.parametrize("failure", ["recvmsg:error=ENOMEM", "sendmsg:error=ENOBUFS"])
def test_a_kernel_that_is_short_of_memory_breaks_no_connection(tmp_path, failure):
    skip_without("calls")
    causes.traced(tmp_path, 3, 1, f"{failure}:when=2", "tcp")  # in each thread of each group
    assert (tmp_path / "output").read_text().count('"groups": [3]') == 3


def test_the_table_has_the_slowest_faults():
    faults = [Fault("kill", ms / 1e3, 0.001) for ms in range(201)]
    assert markdown({"shm": faults}).endswith("|   201 | 100, 198, 200 | 1, 1, 1 |")


@pytest.mark.parametrize("way", ["shm", "tcp"])
def test_an_allocation_that_fails_ends_no_other_rank(tmp_path, way):
    skip_without("new")
    library = causes.build_no_memory(tmp_path)
    for nth in range(1650, 1900, 50):  # while ranks meet; earlier ones are of the import
        (folder := tmp_path / str(nth)).mkdir()
        causes.within(folder, 3, 0, causes.without_memory(library, nth), way)
        assert "an allocation fails" in (folder / "output").read_text()
