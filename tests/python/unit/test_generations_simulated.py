"""A randomized simulation of failures, restarts and host changes in an elastic job."""

from __future__ import annotations

import os
import random

import pytest
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.generations import Generation
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.topology import HostLayout

SEEDS = int(os.environ.get("SEEDS", "500"))  # per test case


class Simulation:
    """A ``RankTransport`` whose processes behave like ranks, in an order that the seed chooses."""

    def __init__(self, seed: int, sizes: tuple[int, ...], min_size: int) -> None:
        self.random = random.Random(seed)
        self.min_size = min_size
        self.ranks = [Rank(slot, "here") for slot in range(sum(sizes))]
        self.controller = ElasticController(HostLayout(sizes), self, ElasticSpec(min_size))
        self.hosts = [list(HostLayout(sizes).ranks_of(host)) for host in range(len(sizes))]
        self.generation_of = dict.fromkeys(range(sum(sizes)), 1)  # of each live process
        self.waiting: set[int] = set()
        self.notified: set[int] = set()
        self.released: set[int] = set()
        self.current = Generation(1, tuple(map(tuple, self.hosts)))

    # --- RankTransport ---

    def send(self, slot: int, message: protocol.Message) -> None:
        if message == protocol.MembershipChanged():
            self.notified.add(slot)
        elif message == protocol.Released():
            self.released.discard(slot)
            self.leaving.append(slot)
        elif not isinstance(message, protocol.PeerExited):
            assert message == protocol.RetryRendezvous()
            self.waiting.discard(slot)

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        assert 0 <= peer.rank < self.current.size

    def start_generation(self, generation: Generation) -> None:
        members = generation.slots
        assert generation.number == self.current.number + 1
        assert len(members) == len(set(members)) >= self.min_size
        assert set(members) == self.waiting - set(self.leaving)
        assert all(set(own) <= set(self.hosts[host]) for host, own in enumerate(generation.hosts))
        self.current = generation
        self.generation_of |= dict.fromkeys(members, generation.number)
        self.waiting.clear()
        self.notified.clear()

    # --- events ---

    def exit(self, slot: int, exit_code: int) -> None:
        self.ranks[slot].exit_code = exit_code
        del self.generation_of[slot]
        self.waiting.discard(slot)
        self.controller.on_ranks_exited([self.ranks[slot]])
        self.controller.generations.advance()

    def join(self, slot: int) -> None:
        self.waiting.add(slot)
        number = self.generation_of[slot]
        self.controller.handle_message(self.ranks[slot], protocol.JoinRequest(number, number > 0))

    def add_host(self) -> None:
        slots = range(len(self.ranks), len(self.ranks) + 2)
        self.controller.generations.place(slots, len(self.hosts))
        self.hosts.append(list(slots))
        self.ranks += [Rank(slot, "here", is_member=False) for slot in slots]
        self.generation_of |= dict.fromkeys(slots, 0)

    def ready_to_join(self) -> list[int]:
        """Returns the slots that are new, were notified, or have lost a peer."""
        is_broken = any(
            self.generation_of.get(slot, 0) == 0 or slot in self.waiting
            for slot in self.current.slots
        )
        return [
            slot
            for slot, number in self.generation_of.items()
            if slot not in self.waiting and (is_broken or number == 0 or slot in self.notified)
        ]

    def step(self, *, faults: bool) -> bool:
        """Simulates one event. Returns False if none is possible."""
        self.leaving: list[int] = []
        targets = {
            "join": self.ready_to_join(),
            "restart": [rank.slot for rank in self.ranks if rank.exit_code],
            "kill": list(self.generation_of) if faults and len(self.generation_of) >= 2 else [],
            "add": [None] if faults and len(self.hosts) <= 4 else [],
            "release": self.hosts[1:] if faults and not self.released else [],
        }
        weights = {"join": 12, "restart": 4, "kill": 2, "add": 1, "release": 1}
        possible = [event for event in targets if targets[event]]
        if not possible:
            return False
        (event,) = self.random.choices(possible, [weights[event] for event in possible])
        target = self.random.choice(targets[event])
        if event == "join":
            self.join(target)
        elif event == "kill":
            self.exit(target, -9)
        elif event == "add":
            self.add_host()
        elif event == "release":
            self.released |= set(target) & self.generation_of.keys()
            self.controller.generations.release(target)
        else:
            self.ranks[target] = Rank(target, "here", is_member=False)
            self.generation_of[target] = 0
        for slot in self.leaving:
            self.exit(slot, 0)
        return True


@pytest.mark.parametrize(("sizes", "min_size"), [((4,), 1), ((2, 2), 1), ((2, 1, 2), 3)], ids=str)
def test_every_live_process_ends_up_in_the_last_generation(sizes, min_size):
    for seed in range(SEEDS):
        job = Simulation(seed, sizes, min_size)
        for _ in range(60):
            job.step(faults=True)
        steps = 0
        while job.step(faults=False):
            steps += 1
            assert steps < 1000, f"seed {seed}: the job does not settle"
        generations = set(job.generation_of.values())
        assert generations == {job.current.number}, f"seed {seed}: {job.generation_of}"
        assert not job.waiting, f"seed {seed}: {job.waiting} are still waiting"
