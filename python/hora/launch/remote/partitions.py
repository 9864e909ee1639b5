"""Finds the hosts that an elastic job must exclude after a failure of the data network."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from hora.launch.remote.agent_host import AgentHost
from hora.launch.remote.agent_messages import Probe

STORE = "the store"  # the name of the store among the targets of a probe
_REPORTS_PER_BROKEN_LINK = 2


@dataclass(frozen=True)
class Verdict:
    """The result of a probe. ``excluded`` maps each host to the reason for its exclusion."""

    excluded: dict[AgentHost, str]
    store_host: AgentHost | None  # the new host of the store, or None if it can stay


def choose_excluded(
    weights: Mapping[str, tuple[int, ...]], unreachable: Mapping[str, Collection[str]]
) -> dict[str, list[str]]:
    """Returns the hosts to exclude so that the rest are connected, each with the peers it lacks.

    Repeatedly excludes the host whose unreachable peers have the largest total weight. On a tie, it
    prefers a host that cannot reach the store, and then the last one in ``weights``. A link counts
    as broken if it fails in either direction.
    """
    hosts = list(weights)
    broken = {a: [b for b in hosts if b in unreachable[a] or a in unreachable[b]] for a in hosts}

    def blame(host: str) -> tuple[object, ...]:
        lost = [sum(column) for column in zip(*map(weights.get, broken[host]), strict=True)]
        return lost, STORE in unreachable[host], hosts.index(host)

    excluded = {}
    while any(broken.values()):
        worst = max(broken, key=blame)
        excluded[worst] = broken.pop(worst)
        for peer in excluded[worst]:
            broken[peer].remove(worst)
    return excluded


class PartitionDetector:
    """Lets the agents test all links between their hosts and to the store. Main thread only.

    A link is broken if no connection succeeds for ``timeout_s``, or if ranks have repeatedly failed
    to use it. At most one probe runs at a time.
    """

    def __init__(self, timeout_s: float) -> None:
        self.has_probed = False  # since the last successful rendezvous
        self._timeout_s = timeout_s
        self._number = 0
        self._hosts: Sequence[AgentHost] = ()  # empty unless a probe is running
        self._results: dict[str, set[str]] = {}
        self._rank_reports: Counter[tuple[str, str]] = Counter()

    @property
    def is_running(self) -> bool:
        """Whether results are outstanding."""
        return bool(self._hosts)

    def start(self, hosts: Sequence[AgentHost], store: str) -> None:
        """Starts a probe, which replaces a running one."""
        self.has_probed = True
        self._number += 1
        self._hosts = hosts
        self._results = {}
        for host in hosts:
            targets = {peer.name: peer.offers.probe for peer in hosts if peer is not host}
            targets[STORE] = store
            host.send(Probe(self._number, targets, self._timeout_s))

    def on_rendezvous_complete(self) -> None:
        """Discards all evidence, because the ranks have connected to each other."""
        self.has_probed = False
        self._hosts = ()
        self._rank_reports.clear()

    def on_rank_report(self, host: AgentHost, peer: AgentHost) -> None:
        """Records that a rank on ``host`` could not connect to a rank on ``peer``."""
        if host is not peer:
            self._rank_reports[host.name, peer.name] += 1

    def on_result(
        self, host: AgentHost, number: int, unreachable: Sequence[str], members: set[int]
    ) -> Verdict | None:
        """Records an agent's result. Returns the verdict once all agents have reported."""
        if number != self._number or host not in self._hosts:
            return None
        self._results[host.name] = set(unreachable)
        if len(self._results) < len(self._hosts):
            return None
        hosts, self._hosts = {each.name: each for each in self._hosts}, ()
        for (name, peer), count in self._rank_reports.items():
            if count >= _REPORTS_PER_BROKEN_LINK and name in hosts:
                self._results[name].add(peer)
        # Members count first, because only they have the training state.
        weights = {
            name: (len(members.intersection(each.slots)), len(each.slots))
            for name, each in hosts.items()
        }
        excluded = choose_excluded(weights, self._results)
        kept = [each for name, each in hosts.items() if name not in excluded]
        moves_store = any(STORE in self._results[each.name] for each in kept)
        reasons = {
            hosts[name]: f"{name} cannot exchange data with {', '.join(peers)}"
            for name, peers in excluded.items()
        }
        return Verdict(reasons, kept[0] if moves_store else None)
