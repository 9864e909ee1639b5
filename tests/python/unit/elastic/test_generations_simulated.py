"""A randomized simulation of failures, restarts, host changes and timeouts in an elastic job."""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from hora._internal import running_clock
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.generations import Generation
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.topology import HostLayout

pytestmark = pytest.mark.torch_independent

SEEDS = range(int(os.environ.get("SEEDS", "500")))  # per test case
if chosen := os.environ.get("HORA_SIM_SEED"):
    SEEDS = range(int(chosen), int(chosen) + 1)
LAYOUTS = [((4,), 1), ((2, 2), 1), ((2, 1, 2), 3)]  # ranks per host, minimum size
TIMEOUT_S = 30.0


class Simulation:
    """A ``RankTransport`` whose processes behave like ranks, in an order that the seed chooses."""

    def __init__(self, seed: int, sizes: tuple[int, ...], min_size: int) -> None:
        self.random = random.Random(seed)
        self.min_size = min_size
        self.ranks = [Rank(slot, "here") for slot in range(sum(sizes))]
        self.controller = ElasticController(
            HostLayout(sizes), self, ElasticSpec(min_size), TIMEOUT_S
        )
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

    def settle(self) -> None:
        """Runs without faults until nothing happens. All live processes must then be members."""
        steps = 0
        while self.step(faults=False):
            steps += 1
            assert steps < 1000, "the job does not settle"
        assert set(self.generation_of.values()) == {self.current.number}, self.generation_of
        assert not self.waiting


class TimedSimulation(Simulation):
    """Adds processes that hang, a launcher that is stopped, and a seeded clock."""

    def __init__(
        self, seed: int, sizes: tuple[int, ...], min_size: int, time: SimpleNamespace
    ) -> None:
        super().__init__(seed, sizes, min_size)
        self.now_s = 0.0
        time.monotonic = lambda: self.now_s
        self.clock = running_clock.RunningClock(period_s=2.0)
        self.controller.generations.clock = self.clock.now
        self.hung: set[int] = set()
        self.evicted: list[int] = []
        self.evictions = 0
        # The time for which the launcher has run since a member, or a non-member, began to wait.
        self.member_wait_s = self.join_wait_s = 0.0
        self.stops = 0  # of the launcher, during the members' wait
        self.left_generation = 0  # the last generation in which a member has asked to join

    @property
    def members(self) -> set[int]:
        current = self.current.number
        return {slot for slot, number in self.generation_of.items() if number == current}

    def evict(self, slot: int, reason: str) -> None:
        assert slot in self.members - self.waiting, f"no rank waits for slot {slot}"
        assert self.left_generation == self.current.number, "no member has asked to join"
        counted_s = self.member_wait_s + self.stops * 2 * self.clock.period_s
        assert counted_s > TIMEOUT_S - 1e-6, f"slot {slot} is evicted after {counted_s} s"
        self.evicted.append(slot)
        self.evictions += 1

    def ready_to_join(self) -> list[int]:
        return [slot for slot in super().ready_to_join() if slot not in self.hung]

    def join(self, slot: int) -> None:
        if slot in self.members and not self.members & self.waiting:
            self.member_wait_s = 0.0
            self.stops = 0
            self.left_generation = self.current.number
        if slot not in self.members and not self.waiting - self.members:
            self.join_wait_s = 0.0
        super().join(slot)

    def exit(self, slot: int, exit_code: int) -> None:
        self.hung.discard(slot)
        super().exit(slot, exit_code)

    def advance(self) -> None:
        """Runs the launcher's timers and checks that no timeout is overdue."""
        self.leaving = []
        self.controller.generations.advance()
        while self.evicted or self.leaving:
            self.exit(*((self.evicted.pop(), -9) if self.evicted else (self.leaving.pop(), 0)))
        late = self.members - self.waiting
        if late and self.members & self.waiting:
            assert self.member_wait_s < TIMEOUT_S + 1e-6, f"{late} were not evicted"
        if late - self.notified and self.waiting - self.members:
            assert self.join_wait_s < TIMEOUT_S + 1e-6, f"{late} were not notified of a join"

    def run_launcher(self, duration_s: float) -> None:
        """Lets time pass in the steps in which the launcher's event loop would wake."""
        while duration_s > 0:
            timeout_s = self.clock.limit(self.controller.generations.seconds_left())
            step_s = duration_s if timeout_s is None else min(duration_s, max(timeout_s, 1e-9))
            duration_s -= step_s
            self.now_s += step_s
            self.member_wait_s += step_s
            self.join_wait_s += step_s
            self.advance()

    def disturb(self) -> None:
        """Simulates one event, which may be a hang, a resumption or the passing of time."""
        (event,) = self.random.choices(["step", "hang", "resume", "run", "stop"], [10, 2, 1, 3, 1])
        if event == "step":
            self.step(faults=True)
        elif event == "hang":
            self.hung.add(self.random.randrange(len(self.ranks)))
        elif event == "resume":
            self.hung.clear()
        elif event == "run":
            self.run_launcher(self.random.uniform(0, TIMEOUT_S))
        else:
            self.now_s += self.random.uniform(0, 10 * TIMEOUT_S)
            self.stops += 1
            self.advance()


@contextlib.contextmanager
def reporting(seed: int) -> Iterator[None]:
    """Adds the seed to a failure."""
    try:
        yield
    except Exception as error:
        raise AssertionError(f"HORA_SIM_SEED={seed}: {error}") from error


@pytest.mark.parametrize(("sizes", "min_size"), LAYOUTS, ids=str)
def test_every_live_process_ends_up_in_the_last_generation(sizes, min_size):
    for seed in SEEDS:
        with reporting(seed):
            job = Simulation(seed, sizes, min_size)
            for _ in range(60):
                job.step(faults=True)
            job.settle()


@pytest.mark.parametrize(("sizes", "min_size"), LAYOUTS, ids=str)
def test_late_member_is_evicted_at_the_timeout_of_a_running_launcher(sizes, min_size, monkeypatch):
    time = SimpleNamespace()
    monkeypatch.setattr(running_clock, "time", time)
    evictions = 0
    for seed in SEEDS[: len(SEEDS) // 3 + 1]:
        with reporting(seed):
            job = TimedSimulation(seed, sizes, min_size, time)
            for _ in range(80):
                job.disturb()
            job.hung.clear()
            job.settle()
        evictions += job.evictions
    assert evictions or len(SEEDS) == 1
