"""When the launcher's ranks form another group, and who is in it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from hora.launch.elastic.generations import Generation, Generations
from hora.launch.elastic.restart_policy import RestartPolicy
from hora.launch.options.hosts import HostScript
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.exit_report import ExitReport
from hora.membership import launcher_protocol as protocol
from hora.membership.topology import HostLayout


class Ranks:
    """Remembers what it has to tell them."""

    def __init__(self, *sizes: int) -> None:
        self.ranks = [
            SimpleNamespace(
                rank=rank,
                where=f"pid {rank}",
                exit_code=None,
                is_lost=False,
                exit_report=ExitReport(),
            )
            for rank in range(sum(sizes))
        ]
        self.losses: list[tuple[int, protocol.Message]] = []
        self.answers: list[tuple[int, protocol.Message]] = []
        self.begun: list[Generation] = []
        self.generations = Generations(HostLayout(sizes), self)

    def answer(self, process: int, words: protocol.Message) -> None:
        (self.losses if isinstance(words, protocol.PeerExited) else self.answers).append(
            (process, words)
        )

    def begin(self, generation: Generation) -> None:
        self.begun.append(generation)

    def ask(self, *processes: int, knows: int = 1, has_met: bool = True) -> None:
        for process in processes:
            self.generations.hear(process, protocol.JoinRequest(knows, has_met))

    def end(self, process: int, code: int = 0) -> None:
        self.ranks[process].exit_code = code
        self.generations.ended([self.ranks[process]])
        self.generations.go_on()


def test_all_that_run_have_asked():
    job = Ranks(4)
    job.ask(0, 1, 2)
    assert job.begun == []
    job.end(3)
    assert job.begun == [Generation(2, ((0, 1, 2),))]
    job.ask(2, 1, knows=2)
    job.end(0)
    assert job.begun[1:] == [Generation(3, ((1, 2),))]
    assert job.answers == []


def test_ranks_are_numbered_host_by_host():
    job = Ranks(2, 1, 2)
    job.end(0)
    job.end(2)
    job.ask(4, 3, 1)
    (group,) = job.begun
    assert group.hosts == ((1,), (), (3, 4))
    places = [group.places(host) for host in range(3)]
    found = {
        process: (one.rank, one.size, one.local_rank, one.local_size, one.cross_rank)
        for host in places
        for process, one in host.items()
    }
    assert found == {1: (0, 3, 0, 1, 0), 3: (1, 3, 0, 2, 1), 4: (2, 3, 1, 2, 0)}


def test_a_group_that_has_not_met_may_still_do_so():
    job = Ranks(2)
    job.ask(0, has_met=False)
    assert job.answers == [(0, protocol.RetryRendezvous())]
    job.ask(1)  # it has met, and 1 has left it
    job.ask(0, has_met=False)
    assert len(job.begun) == 1


def test_who_gives_up_is_told_why_and_is_not_counted():
    job = Ranks(3)
    job.ask(0, 1)
    job.generations.hear(0, protocol.CancelJoin())
    assert job.answers == [(0, protocol.RanksMissing("rank 2 (pid 2)"))]
    job.ask(2)
    assert job.begun == []
    job.ask(0)
    assert len(job.begun) == 1
    job.generations.hear(0, protocol.CancelJoin())  # too late: it is in the next group
    assert len(job.answers) == 1


def test_after_a_failure_all_are_told():
    job = Ranks(3)
    job.ask(0)
    job.end(1, code=3)
    job.ask(2)
    assert [process for process, _ in job.answers] == [0, 2]
    assert all("rank 1 (pid 1) exited with code 3" in said.description for _, said in job.answers)
    assert job.begun == []


@pytest.mark.parametrize(
    "said", [protocol.Released(), protocol.JoinRequest(9, False), protocol.CancelJoin()]
)
def test_words_without_sense(said):
    job = Ranks(1)
    job.generations.hear(0, said)
    assert job.begun == job.answers == []


class ElasticRanks(Ranks):
    """The same for a job that goes on with ``least`` ranks."""

    def __init__(self, *sizes: int, least: int) -> None:
        super().__init__(*sizes)
        self.generations = Generations(HostLayout(sizes), self, least)
        self.ended: list[int] = []

    def give_up_on(self, process: int, why: str) -> None:
        assert why.startswith("it did not form another group")
        self.ended.append(process)

    def replace(self, process: int) -> None:
        self.ranks[process] = SimpleNamespace(
            rank=process, where="new", exit_code=None, is_lost=False
        )


def test_an_elastic_job_goes_on_without_those_that_failed():
    job = ElasticRanks(2, 2, least=2)
    job.end(1, code=9)
    job.ask(0, 3, 2)
    assert [group.hosts for group in job.begun] == [((0,), (2, 3))]


def test_a_start_that_failed_is_not_tried_again_with_a_rank_that_is_gone():
    job = ElasticRanks(3, least=1)
    job.end(2, code=1)
    job.ask(0, 1, has_met=False)
    assert [group.hosts for group in job.begun] == [((0, 1),)]


def test_who_comes_later_waits_until_the_others_regroup_and_is_last():
    job = ElasticRanks(3, least=1)
    job.end(0, code=9)
    job.ask(1, 2)
    job.replace(0)
    job.ask(0, knows=0, has_met=False)
    assert [(to, words.description[:6]) for to, words in job.losses] == [
        (1, "rank 0"),
        (2, "rank 0"),
    ]
    assert job.answers == [(1, protocol.MembershipChanged()), (2, protocol.MembershipChanged())]
    assert len(job.begun) == 1
    job.ask(1, 2, knows=2)
    assert job.begun[1:] == [Generation(3, ((1, 2, 0),))]


def test_those_who_come_later_are_let_in_together_or_after_a_while(monkeypatch):
    clock = SimpleNamespace(now=10.0)
    monkeypatch.setattr("hora.launch.elastic.generations.time.monotonic", lambda: clock.now)
    job = ElasticRanks(4, least=1)
    for process in (0, 1, 2):
        job.end(process, code=-9)
    job.ask(3)
    for process in (0, 1, 2):
        job.replace(process)
    job.ask(0, knows=0)
    assert (job.answers, job.generations.seconds_left()) == ([], 30)
    job.end(1, code=1)
    assert job.answers == []
    job.ask(2, knows=0)
    assert job.answers == [(3, protocol.MembershipChanged())]
    job.ask(3, knows=2)
    assert job.begun[1:] == [Generation(3, ((3, 0, 2),))]
    job.replace(1)
    job.generations.add_host([4])
    job.ranks.append(SimpleNamespace(rank=4, exit_code=None, is_lost=False))
    job.ask(1, knows=0)
    clock.now = 40
    job.generations.go_on()
    assert len(job.answers) == 4  # 4 does not come


def test_nobody_is_called_for_one_that_has_ended_at_the_door():
    job = ElasticRanks(3, least=1)
    for process in (0, 1):
        job.end(process, code=-9)
        job.replace(process)
    job.ask(2)
    job.ask(0, knows=0)
    for process in (0, 1):
        job.end(process, code=1)
    assert job.answers == []


def test_nobody_waits_for_ranks_whose_host_is_lost():
    job = ElasticRanks(1, 1, least=1)
    job.ranks[1].is_lost = True
    job.generations.ended([job.ranks[1]])
    job.end(0, code=-9)
    job.replace(0)
    job.ask(0, knows=0)
    assert [group.hosts for group in job.begun] == [((0,), ())]


def test_who_does_not_come_is_ended(monkeypatch):
    clock = SimpleNamespace(now=10.0)
    monkeypatch.setattr("hora.launch.elastic.generations.time.monotonic", lambda: clock.now)
    job = ElasticRanks(3, least=2)
    assert job.generations.seconds_left() is None
    job.ask(0)
    clock.now = 25
    job.ask(2)
    assert job.generations.seconds_left() == 15
    job.generations.go_on()
    assert job.ended == []
    clock.now = 40
    job.generations.go_on()
    job.generations.go_on()
    assert job.ended == [1]
    job.end(1, code=-9)
    assert len(job.begun) == 1
    assert job.generations.seconds_left() is None


def test_too_few_wait_for_others():
    job = ElasticRanks(3, least=3)
    job.end(0, code=9)
    job.ask(1, 2)
    assert job.begun == []
    job.generations.hear(2, protocol.CancelJoin())
    assert job.answers == [(2, protocol.TooFewRanks(2, 3))]
    job.ask(2)
    job.replace(0)
    job.ask(0, knows=0)
    assert [group.hosts for group in job.begun] == [((1, 2, 0),)]


def test_when_all_are_gone_those_in_their_places_begin_together():
    job = ElasticRanks(2, least=1)
    for process in (0, 1):
        job.end(process, code=-9)
        job.replace(process)
    job.ask(1, knows=0)
    assert job.begun == []
    job.ask(0, knows=0)
    assert [group.hosts for group in job.begun] == [((0, 1),)]


def failed(place: int, code: int = -9, is_member: bool = True) -> SimpleNamespace:
    return SimpleNamespace(rank=place, exit_code=code, is_member=is_member, exit_report=ExitReport())


def test_a_place_whose_processes_have_worked_is_always_taken_again():
    recovery, rank = RestartPolicy(ElasticSpec(1)), failed(0)
    rank.exit_report.hear(protocol.MadeProgress())
    for _ in range(10):
        recovery.started(rank)
        assert recovery.replaces(rank)


def test_a_place_whose_processes_end_early_again_and_again_stays_empty(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr("hora.launch.elastic.restart_policy.time.monotonic", lambda: clock.now)
    recovery = RestartPolicy(ElasticSpec(1))
    for lived_s, is_replaced in ((1, True), (1, True), (100, True), (1, True), (1, False)):
        recovery.started(failed(0))
        clock.now += lived_s
        assert recovery.replaces(failed(0)) == is_replaced


def test_what_a_job_has_outlived_until_the_others_regroup():
    recovery = RestartPolicy(ElasticSpec(2, reset_limit=1))
    recovery.started(failed(0))
    recovery.started(failed(1))
    recovery.replaces(failed(0, code=1))
    recovery.replaces(failed(1, is_member=False))
    assert not recovery.was_killed
    assert recovery.go_on()
    assert recovery.take_outlived() == []
    recovery.replaces(failed(1))
    assert recovery.was_killed
    assert [rank.rank for rank in recovery.take_outlived()] == [1]
    assert not recovery.go_on()
    assert [recovery.is_enough(ranks) for ranks in (1, 2)] == [False, True]
    assert RestartPolicy(ElasticSpec(2, script=HostScript("hosts.sh"))).is_enough(1)  # others may come
