"""Ranks fail, come and ask for another group in any order: who lives is in the last one."""

from __future__ import annotations

import os
import random
from types import SimpleNamespace

import pytest
from hora.launch.elastic.generations import Generation, Generations
from hora.launch.ranks.exit_report import ExitReport
from hora.membership import launcher_protocol as protocol
from hora.membership.topology import HostLayout

SEEDS = int(os.environ.get("SEEDS", "500"))  # for each case


class World:
    """All processes of a job, each of which does what a rank would do; the seed chooses who."""

    def __init__(self, seed: int, sizes: tuple[int, ...], least: int) -> None:
        self.chance = random.Random(seed)
        self.least = least
        self.ranks = [self.process(number) for number in range(sum(sizes))]
        self.generations = Generations(HostLayout(sizes), self, least)
        self.hosts = [list(HostLayout(sizes).ranks_of(host)) for host in range(len(sizes))]
        self.knows = dict.fromkeys(range(sum(sizes)), 1)  # the group of each one that lives
        self.asked: set[int] = set()
        self.awaited: set[int] = set()
        self.released: set[int] = set()
        self.now = Generation(1, tuple(map(tuple, self.hosts)))

    @staticmethod
    def process(number: int) -> SimpleNamespace:
        return SimpleNamespace(
            rank=number, exit_code=None, is_lost=False, where="here", exit_report=ExitReport()
        )

    # --- what the launcher says ---

    def answer(self, process: int, words: protocol.Message) -> None:
        if words == protocol.MembershipChanged():
            self.awaited.add(process)
        elif words == protocol.Released():
            self.released.discard(process)
            self.leaving.append(process)
        elif not isinstance(words, protocol.PeerExited):
            assert words == protocol.RetryRendezvous()
            self.asked.discard(process)

    def begin(self, generation: Generation) -> None:
        members = [process for own in generation.hosts for process in own]
        assert generation.number == self.now.number + 1
        assert len(members) == len(set(members)) >= self.least
        assert set(members) == self.asked - set(self.leaving)
        assert all(set(own) <= set(self.hosts[host]) for host, own in enumerate(generation.hosts))
        self.now = generation
        self.knows |= dict.fromkeys(members, generation.number)
        self.asked.clear()
        self.awaited.clear()

    # --- what happens ---

    def end(self, process: int, exit_code: int) -> None:
        self.ranks[process].exit_code = exit_code
        del self.knows[process]
        self.asked.discard(process)
        self.generations.ended([self.ranks[process]])
        self.generations.go_on()

    def ask(self, process: int) -> None:
        self.asked.add(process)
        knows = self.knows[process]
        self.generations.hear(process, protocol.JoinRequest(knows, knows > 0))

    def add_host(self) -> None:
        numbers = range(len(self.ranks), len(self.ranks) + 2)
        self.hosts.append(list(numbers))
        self.ranks += map(self.process, numbers)
        self.generations.add_host(numbers)
        self.knows |= dict.fromkeys(numbers, 0)

    def who_may_ask(self) -> list[int]:
        """Who comes, is awaited, or has lost somebody of the group."""
        members = {process for own in self.now.hosts for process in own}
        is_broken = any(self.knows.get(one, 0) == 0 or one in self.asked for one in members)
        return [
            one
            for one, knows in self.knows.items()
            if one not in self.asked and (is_broken or knows == 0 or one in self.awaited)
        ]

    def step(self, *, calm: bool) -> bool:
        """One thing happens; False: nothing can."""
        self.leaving: list[int] = []
        dead = [one.rank for one in self.ranks if one.exit_code]
        kinds = {
            "ask": self.who_may_ask(),
            "replace": dead,
            "kill": [] if calm or len(self.knows) < 2 else list(self.knows),
            "add": [] if calm or len(self.hosts) > 4 else [None],
            "release": [] if calm or self.released else self.hosts[1:],
        }
        weights = {"ask": 12, "replace": 4, "kill": 2, "add": 1, "release": 1}
        possible = [kind for kind, ends in kinds.items() if ends]
        if not possible:
            return False
        (kind,) = self.chance.choices(possible, [weights[one] for one in possible])
        what = self.chance.choice(kinds[kind])
        if kind == "ask":
            self.ask(what)
        elif kind == "kill":
            self.end(what, -9)
        elif kind == "add":
            self.add_host()
        elif kind == "release":
            self.released |= set(what) & self.knows.keys()
            self.generations.release(what)
        else:
            self.ranks[what] = self.process(what)
            self.knows[what] = 0
        for process in self.leaving:
            self.end(process, 0)
        return True


@pytest.mark.parametrize(("sizes", "least"), [((4,), 1), ((2, 2), 1), ((2, 1, 2), 3)], ids=str)
def test_who_lives_is_in_the_last_group(sizes, least):
    for seed in range(SEEDS):
        world = World(seed, sizes, least)
        for _ in range(60):
            world.step(calm=False)
        steps = 0
        while world.step(calm=True):
            steps += 1
            assert steps < 1000, f"seed {seed}: no end"
        assert set(world.knows.values()) == {world.now.number}, f"seed {seed}: {world.knows}"
        assert not world.asked, f"seed {seed}: {world.asked} wait"
