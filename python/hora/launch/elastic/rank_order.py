"""Rank numbers for a job that returns to an earlier size.

The ranks of a host are consecutive, so the numbers follow from the order of the hosts and the order
of the slots within each host. ``previous`` lists the slots of the earlier generation in rank order.
"""

from __future__ import annotations

from collections.abc import Sequence

Hosts = tuple[tuple[int, ...], ...]  # the slots of each host


def order_hosts(hosts: Hosts, previous: Sequence[int]) -> tuple[int, ...]:
    """Returns the indices of the hosts in rank order. New hosts fill the gaps."""
    ranks = {slot: rank for rank, slot in enumerate(previous)}
    lowest = [min((ranks[slot] for slot in slots if slot in ranks), default=-1) for slots in hosts]
    new = [host for host, slots in enumerate(hosts) if slots and lowest[host] < 0]
    order, position = [], 0
    for rank, known in sorted((rank, host) for host, rank in enumerate(lowest) if rank >= 0):
        for host in sorted(new, key=lambda host: -len(hosts[host])):
            if position + len(hosts[host]) <= rank:
                new.remove(host)
                order.append(host)
                position += len(hosts[host])
        order.append(known)
        position += len(hosts[known])
    return (*order, *new)


def order_slots(hosts: Hosts, order: Sequence[int], previous: Sequence[int]) -> Hosts:
    """Gives a slot its previous rank if its host has that rank, and otherwise a free one."""
    result, first = list(hosts), 0
    for host in order:
        own, owners = set(hosts[host]), previous[first : first + len(hosts[host])]
        others = iter(slot for slot in hosts[host] if slot not in owners)
        result[host] = tuple(slot if slot in own else next(others) for slot in owners)
        first += len(own)
    return tuple(result)
