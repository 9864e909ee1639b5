"""The connectivity probe of an agent, and the choice of the hosts to exclude."""

from __future__ import annotations

import selectors
import socket

import pytest
from hora.launch.ranks.event_loop import handle_ready
from hora.launch.remote.connectivity_probe import ConnectivityProbe
from hora.launch.remote.host_checks import address_of
from hora.launch.remote.partitions import STORE, choose_excluded


@pytest.mark.parametrize(
    ("ranks", "unreachable", "excluded"),
    [
        ((1, 1, 1), {}, ""),
        ((1, 1, 1), {"b": "ac!", "a": "b", "c": "b"}, "b"),
        ((1, 1, 1), {"a": "bc", "b": "a!", "c": "a!"}, "a"),
        ((1, 1, 1, 1), {"b": "cd"}, "b"),
        ((1, 1, 1, 1, 1), {"a": "cde", "b": "cde"}, "ab"),
        ((1, 1, 1, 1), {"a": "cd!", "b": "cd!"}, "ab"),
        ((1, 1, 8), {"c": "ab"}, "ab"),
        ((1, 1, 1), {"b": "c"}, "c"),
    ],
    ids=[
        "healthy", "isolated host", "isolated host of the store", "one direction", "minority",
        "half without the store", "fewer ranks", "tie",
    ],
)  # fmt: skip
def test_excluded_hosts_leave_the_most_ranks_connected(ranks, unreachable, excluded):
    """Hosts are letters, and "!" is the store."""
    weights = {host: (count,) for host, count in zip("abcde", ranks, strict=False)}
    results = {
        host: [STORE if target == "!" else target for target in unreachable.get(host, "")]
        for host in weights
    }
    assert "".join(sorted(choose_excluded(weights, results))) == excluded


def test_probe_reports_only_the_targets_that_never_accept():
    results = []
    with socket.socket() as late, socket.socket() as never, selectors.DefaultSelector() as selector:
        for target in (late, never):
            target.bind(("127.0.0.1", 0))
        targets = {"late": address_of(late), "never": address_of(never)}
        probe = ConnectivityProbe(selector, targets, 1.8, results.append)
        probe.tick()
        late.listen()
        while not results:
            handle_ready(selector, probe.seconds_left())
            probe.tick()
        assert results == [["never"]] and not selector.get_map()
