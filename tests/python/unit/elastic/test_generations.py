"""The elastic controller: when a generation starts, its members, and which ranks are restarted."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from hora.errors import ErrorReason
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.generations import Generation
from hora.launch.elastic.restart_policy import RestartPolicy
from hora.launch.options.hosts import HostScript
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.topology import HostLayout

pytestmark = pytest.mark.torch_independent

CHANGED = protocol.MembershipChanged()


class FakeTransport:
    """A ``RankTransport`` that records the controller's decisions."""

    def __init__(self, *sizes: int, min_size: int | None = None) -> None:
        self.ranks = [Rank(slot, f"pid {slot}") for slot in range(sum(sizes))]
        self.peer_exits: list[tuple[int, protocol.PeerExited]] = []
        self.sent: list[tuple[int, protocol.Message]] = []  # all other messages
        self.aborts: list[protocol.PeerExited] = []
        self.started: list[Generation] = []
        self.evicted: list[int] = []
        elastic = ElasticSpec(min_size) if min_size else None
        self.controller = ElasticController(HostLayout(sizes), self, elastic)
        self.generations = self.controller.generations

    def send(self, slot: int, message: protocol.Message) -> None:
        is_exit = isinstance(message, protocol.PeerExited)
        (self.peer_exits if is_exit else self.sent).append((slot, message))

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        self.aborts.append(peer)

    def start_generation(self, generation: Generation) -> None:
        self.started.append(generation)

    def evict(self, slot: int, reason: str) -> None:
        assert reason.startswith("it did not rejoin the other ranks")
        self.evicted.append(slot)

    def restart(self, slot: int) -> None:
        self.ranks[slot] = Rank(slot, "new", is_member=False)

    def receive(self, slot: int, message: protocol.Message) -> None:
        self.controller.handle_message(self.ranks[slot], message)

    def join(self, *slots: int, generation: int = 1, joined: bool = True) -> None:
        for slot in slots:
            self.receive(slot, protocol.JoinRequest(generation, joined))

    def exit(self, slot: int, code: int = 0) -> None:
        self.ranks[slot].exit_code = code
        self.controller.on_ranks_exited([self.ranks[slot]])
        self.generations.advance()


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=10.0)
    monkeypatch.setattr("time.monotonic", lambda: clock.now)
    return clock


def test_generation_starts_once_all_running_members_have_asked():
    job = FakeTransport(4)
    job.join(0, 1, 2)
    assert job.started == []
    job.exit(3)
    assert job.started == [Generation(2, ((0, 1, 2),))]
    job.join(2, 1, generation=2)
    job.exit(0)
    assert job.started[1:] == [Generation(3, ((1, 2),))]
    assert job.sent == []


def test_ranks_are_numbered_host_by_host():
    job = FakeTransport(2, 1, 2)
    job.exit(0)
    job.exit(2)
    job.join(4, 3, 1)
    (generation,) = job.started
    assert generation.hosts == ((1,), (), (3, 4))
    topologies = {
        slot: (t.rank, t.size, t.local_rank, t.local_size, t.cross_rank)
        for host in range(3)
        for slot, t in generation.topologies(host).items()
    }
    assert topologies == {1: (0, 3, 0, 1, 0), 3: (1, 3, 0, 2, 1), 4: (2, 3, 1, 2, 0)}


@pytest.mark.parametrize(
    ("by_slot", "slots"), [(None, (1, 2, 0)), (False, (0, 1, 2)), (True, (0, 1, 2))]
)
def test_replacement_becomes_rank_0_only_on_request(by_slot, slots):
    job = FakeTransport(3, min_size=3)
    if by_slot is not None:
        job.receive(1, protocol.KeepRanks(by_slot))
    job.exit(0, code=-9)
    job.restart(0)
    job.join(0, generation=0, joined=False)
    job.join(1, 2)
    assert job.started == [Generation(2, (slots,))]


def test_survivors_keep_their_ranks_without_a_request_if_rank_0_survives():
    job = FakeTransport(3, min_size=2)
    job.exit(1, code=-9)
    job.join(0, 2)
    job.restart(1)
    job.join(1, generation=0, joined=False)
    job.join(0, 2, generation=2)
    assert [generation.slots for generation in job.started] == [[0, 2], [0, 1, 2]]


@pytest.mark.parametrize(
    ("sizes", "lost", "added", "slots"),
    [
        ((2, 2), [0, 1], {2: [4, 5]}, [4, 5, 2, 3]),
        ((1, 2, 1), [1, 2], {3: [4], 4: [5]}, [0, 4, 5, 3]),
        ((1, 1, 2, 1), [0, 2, 3], {4: [5, 6], 5: [7]}, [7, 1, 5, 6, 4]),
        ((2, 2), [0], {0: [4]}, [4, 1, 2, 3]),
        ((2, 2), [0], {2: [4]}, [4, 1, 2, 3]),
        ((2, 2), [3], {0: [4]}, [0, 1, 4, 2]),
    ],
    ids=["host", "two hosts", "two gaps", "same host", "part of a host", "impossible"],
)
def test_new_slots_take_the_free_ranks(sizes, lost, added, slots):
    job = FakeTransport(*sizes, min_size=sum(sizes))
    job.receive(1, protocol.KeepRanks())
    for slot in lost:
        job.exit(slot, code=-9)
    for host, new in added.items():
        job.generations.place(new, host)
        job.ranks += [Rank(slot, "new", is_member=False) for slot in new]
        job.join(*new, generation=0, joined=False)
    job.join(*(slot for slot in range(sum(sizes)) if slot not in lost))
    (generation,) = job.started
    assert generation.slots == slots
    for host in range(len(generation.hosts)):
        for local_rank, (slot, topology) in enumerate(generation.topologies(host).items()):
            assert (topology.rank, topology.local_rank) == (slots.index(slot), local_rank)


def test_failed_rendezvous_is_retried_until_a_member_has_left():
    job = FakeTransport(2)
    job.join(0, joined=False)
    assert job.sent == [(0, protocol.RetryRendezvous())]
    job.join(1)  # rank 1 completed the rendezvous and has left the group
    job.join(0, joined=False)
    assert len(job.started) == 1


def test_cancelled_join_is_explained_and_not_counted():
    job = FakeTransport(3)
    job.join(0, 1)
    job.receive(0, protocol.CancelJoin())
    assert job.sent == [(0, protocol.RanksMissing("rank 2 (pid 2)"))]
    job.join(2)
    assert job.started == []
    job.join(0)
    assert len(job.started) == 1
    job.receive(0, protocol.CancelJoin())  # too late: the rank is in the new generation
    assert len(job.sent) == 1


def test_join_fails_after_a_failure_in_a_fixed_size_job():
    job = FakeTransport(3)
    job.join(0)
    job.exit(1, code=3)
    job.join(2)
    failure = protocol.JobFailed("rank 1 (pid 1) exited with code 3")
    assert job.sent == [(0, failure), (2, failure)]
    assert job.started == []


@pytest.mark.parametrize(
    "message", [protocol.Released(), protocol.JoinRequest(9, False), protocol.CancelJoin()]
)
def test_unexpected_message_is_ignored(message):
    job = FakeTransport(1)
    job.receive(0, message)
    assert job.started == job.sent == []


@pytest.mark.parametrize("min_size", [None, 1], ids=["fixed size", "elastic"])
def test_exit_before_the_rendezvous_is_reported_identically_in_all_jobs(min_size):
    job = FakeTransport(2, min_size=min_size)
    job.exit(1, code=-9)
    text = "rank 1 (pid 1) was killed by SIGKILL before the rendezvous completed"
    assert job.aborts == [protocol.PeerExited(1, text)]
    assert job.peer_exits == ([(0, job.aborts[0])] if min_size else [])


def test_successful_exit_is_reported_only_before_the_rendezvous():
    job = FakeTransport(3)
    job.receive(0, protocol.RendezvousComplete())
    job.exit(0)
    job.exit(1)
    assert [peer.rank for peer in job.aborts] == [1]


def test_root_cause_is_a_running_rank_that_a_secondary_failure_names():
    job = FakeTransport(4)
    for slot in (0, 2):
        job.receive(slot, protocol.SecondaryFailure((1, 3), ErrorReason.NEVER_SUBMITTED))
        job.exit(slot, code=1)
    assert job.ranks[0].exit_report.reason is ErrorReason.NEVER_SUBMITTED
    assert job.controller.find_root_cause([job.ranks[0], job.ranks[2]]) is job.ranks[1]


def test_elastic_job_continues_without_failed_ranks():
    job = FakeTransport(2, 2, min_size=2)
    job.exit(1, code=9)
    job.join(0, 3, 2)
    assert [generation.hosts for generation in job.started] == [((0,), (2, 3))]


def test_failed_rendezvous_is_not_retried_after_a_member_has_exited():
    job = FakeTransport(3, min_size=1)
    job.exit(2, code=1)
    job.join(0, 1, joined=False)
    assert [generation.hosts for generation in job.started] == [((0, 1),)]


def test_replacement_joins_the_next_generation_as_the_last_rank():
    job = FakeTransport(3, min_size=1)
    job.exit(0, code=9)
    job.join(1, 2)
    job.restart(0)
    job.join(0, generation=0, joined=False)
    assert [(slot, peer.rank) for slot, peer in job.peer_exits] == [(1, 0), (2, 0)]
    assert job.sent == [(1, CHANGED), (2, CHANGED)]
    assert len(job.started) == 1
    job.join(1, 2, generation=2)
    assert job.started[1:] == [Generation(3, ((1, 2, 0),))]


def test_pending_joins_are_admitted_together_or_after_the_timeout(clock):
    job = FakeTransport(4, min_size=1)
    for slot in (0, 1, 2):
        job.exit(slot, code=-9)
    job.join(3)
    for slot in (0, 1, 2):
        job.restart(slot)
    job.join(0, generation=0)
    assert (job.sent, job.generations.seconds_left()) == ([], 30)
    job.exit(1, code=1)
    assert job.sent == []
    job.join(2, generation=0)
    assert job.sent == [(3, CHANGED)]
    job.join(3, generation=2)
    assert job.started[1:] == [Generation(3, ((3, 0, 2),))]
    job.restart(1)
    job.generations.place([4], host=1)
    job.ranks.append(Rank(4, "new", is_member=False))
    job.join(1, generation=0)
    clock.now = 40
    job.generations.advance()
    assert len(job.sent) == 4  # although slot 4 never asked to join


def test_members_are_not_notified_of_a_pending_join_that_has_exited():
    job = FakeTransport(3, min_size=1)
    for slot in (0, 1):
        job.exit(slot, code=-9)
        job.restart(slot)
    job.join(2)
    job.join(0, generation=0)
    for slot in (0, 1):
        job.exit(slot, code=1)
    assert job.sent == []


def test_ranks_of_a_lost_host_are_not_awaited():
    job = FakeTransport(1, 1, min_size=1)
    job.ranks[1].is_lost = True
    job.controller.on_ranks_exited([job.ranks[1]])
    job.exit(0, code=-9)
    job.restart(0)
    job.join(0, generation=0)
    assert [generation.hosts for generation in job.started] == [((0,), ())]


def test_member_that_does_not_rejoin_is_evicted(clock):
    job = FakeTransport(3, min_size=2)
    assert job.generations.seconds_left() is None
    job.join(0)
    clock.now = 25
    job.join(2)
    assert job.generations.seconds_left() == 15
    job.generations.advance()
    assert job.evicted == []
    clock.now = 40
    job.generations.advance()
    job.generations.advance()
    assert job.evicted == [1]
    job.exit(1, code=-9)
    assert len(job.started) == 1
    assert job.generations.seconds_left() is None


def test_generation_waits_for_the_minimum_size():
    job = FakeTransport(3, min_size=3)
    job.exit(0, code=9)
    job.join(1, 2)
    assert job.started == []
    job.receive(2, protocol.CancelJoin())
    assert job.sent == [(2, protocol.TooFewRanks(2, 3))]
    job.join(2)
    job.restart(0)
    job.join(0, generation=0)
    assert [generation.hosts for generation in job.started] == [((1, 2, 0),)]


def test_replacements_of_all_members_start_together():
    job = FakeTransport(2, min_size=1)
    for slot in (0, 1):
        job.exit(slot, code=-9)
        job.restart(slot)
    job.join(1, generation=0)
    assert job.started == []
    job.join(0, generation=0)
    assert [generation.hosts for generation in job.started] == [((0, 1),)]


def failed(slot: int, code: int = -9, is_member: bool = True) -> Rank:
    return Rank(slot, "pid 1", is_member, exit_code=code)


def test_slot_that_made_progress_is_always_restarted():
    job = FakeTransport(1, min_size=1)
    policy = RestartPolicy(ElasticSpec(1))
    job.receive(0, protocol.MadeProgress())
    for _ in range(10):
        policy.record_start(job.ranks[0])
        assert policy.record_failure(job.ranks[0])


def test_slot_that_keeps_failing_early_stays_empty(clock):
    policy = RestartPolicy(ElasticSpec(1))
    for lifetime_s, is_restarted in ((1, True), (1, True), (100, True), (1, True), (1, False)):
        policy.record_start(failed(0))
        clock.now += lifetime_s
        assert policy.record_failure(failed(0)) == is_restarted


def test_failures_are_unrecovered_until_the_next_reset():
    policy = RestartPolicy(ElasticSpec(2, reset_limit=1))
    policy.record_start(failed(0))
    policy.record_start(failed(1))
    policy.record_failure(failed(0, code=1))
    policy.record_failure(failed(1, is_member=False))
    assert not policy.was_killed
    assert policy.record_reset()
    assert policy.unrecovered == []
    policy.record_failure(failed(1))
    assert policy.was_killed
    assert [rank.slot for rank in policy.unrecovered] == [1]
    assert not policy.record_reset()
    assert [policy.is_enough(size) for size in (1, 2)] == [False, True]
    with_discovery = RestartPolicy(ElasticSpec(2, script=HostScript("hosts.sh")))
    assert with_discovery.is_enough(1)


@pytest.mark.parametrize(("min_size", "is_restarted"), [(1, False), (2, True)])
def test_released_rank_is_restarted_only_if_the_job_needs_it(min_size, is_restarted):
    job = FakeTransport(2, min_size=min_size)
    job.controller.on_rank_started(job.ranks[1])
    job.generations.release([1])
    job.exit(1, -9)
    job.controller.restart_failed([job.ranks[1]])
    assert job.ranks[1].is_running == is_restarted


def test_slot_that_is_listed_again_in_time_keeps_its_process():
    job = FakeTransport(2, min_size=1)
    job.generations.release([1])
    job.generations.retain([1])
    job.join(0, 1)
    assert [generation.slots for generation in job.started] == [[0, 1]]


def training_job(size: int, min_size: int = 1) -> FakeTransport:
    job = FakeTransport(size, min_size=min_size)
    for slot in range(size):
        job.receive(slot, protocol.TrainingStarted())
        job.receive(slot, protocol.RanksArrived())
    return job


def test_eviction_timeout_starts_only_when_rank_0_enters_its_next_call(clock):
    job = training_job(2)
    job.receive(0, protocol.TrainingFinished())
    job.join(1)
    clock.now += 500
    job.generations.advance()
    assert job.generations.seconds_left() is None
    job.receive(0, protocol.TrainingStarted())
    job.generations.advance()
    assert (job.evicted, job.generations.seconds_left()) == ([], 30)
    clock.now += 30
    job.generations.advance()
    assert job.evicted == [0]


def test_return_of_rank_0_ends_the_training_although_another_rank_exits_first():
    job = training_job(3)
    job.join(2)
    for slot in (1, 0):
        job.receive(slot, protocol.TrainingFinished())
        job.exit(slot)
    assert (job.sent, job.started) == ([(2, protocol.Released())], [])


def test_starting_replacement_counts_as_remaining_after_an_early_return():
    job = training_job(3, min_size=2)
    job.exit(2, -9)
    job.restart(2)
    job.receive(1, protocol.TrainingFinished())
    job.exit(1)
    job.join(0)
    job.join(2, generation=0, joined=False)
    assert [generation.slots for generation in job.started] == [[0, 2]]
