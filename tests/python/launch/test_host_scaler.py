"""The decisions about discovered hosts, without processes."""

from __future__ import annotations

import pytest
from hora.launch.elastic.generations import Generations
from hora.launch.elastic.host_backoff import HostBackoff
from hora.launch.options.hosts import Host, HostScript
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.remote import agent_messages as messages
from hora.launch.remote.agent_host import AgentHost
from hora.launch.remote.host_scaler import HostScaler
from hora.membership import launcher_protocol as protocol
from hora.membership.topology import HostLayout
from recorded_hosts import connect, exit_ranks, start_ranks


class Job:
    """An elastic job that trains on hosts with these ``sizes``, and records the decisions."""

    def __init__(self, min_size=1, max_size=None, ranks_per_host=None, **sizes: int) -> None:
        layout = HostLayout(tuple(sizes.values()))
        self.agents = [
            AgentHost(Host(name, size), index, layout.ranks_of(index))
            for index, (name, size) in enumerate(sizes.items())
        ]
        self.notes: list[str] = []
        self.restarted: list[int] = []
        self.rank_messages: list[tuple[int, protocol.Message]] = []
        self.end_reason = ""
        self.generations = Generations(layout, self, min_size)
        self.backoff = HostBackoff(None)
        self.scaler = HostScaler(
            self.agents,
            self.generations,
            self.backoff,
            self,
            elastic=ElasticSpec(min_size, script=HostScript("hosts"), max_size=max_size),
            ranks_per_host=ranks_per_host,
            timeout_s=600,
        )
        for agent in self.agents:
            connect(agent)
            start_ranks(agent)
        self.scaler.start()

    def discover(self, **slots: int) -> None:
        self.scaler.update([Host(name, count) for name, count in slots.items()])

    def used_slots(self) -> dict[str, list[int]]:
        return {agent.name: agent.slots[: agent.size] for agent in self.agents if agent.is_used}

    def lose(self, agent: AgentHost) -> None:
        agent.on_reaped(0)
        for rank in agent.unfinished_ranks:
            self.generations.remove(rank)

    @property
    def ranks(self):
        return [rank for agent in self.agents for rank in agent.ranks.values()]

    def connect(self, agent: AgentHost) -> None:
        connect(agent)

    def send(self, slot: int, message: protocol.Message) -> None:
        self.rank_messages.append((slot, message))

    def restart(self, slot: int) -> None:
        self.restarted.append(slot)

    def note(self, text: str) -> None:
        self.notes.append(text)

    def stop_waiting_for_hosts(self, reason: str) -> None:
        self.scaler.stop()
        self.end_reason = reason


def test_unchanged_hosts_cause_no_action():
    job = Job(a=2, b=1)
    job.discover(b=1, a=2)
    assert job.used_slots() == {"a": [0, 1], "b": [2]}
    assert job.notes == job.rank_messages == job.agents[0].link.sent == []


def test_slots_are_numbered_in_the_order_in_which_the_job_gets_them():
    job = Job(a=1)
    job.discover(a=1, b=2)
    job.discover(a=3, b=2)
    assert job.used_slots() == {"a": [0, 3, 4], "b": [1, 2]}
    assert job.agents[0].link.sent == [messages.AddSlots([3, 4], sizes=[3, 2])]
    assert [agent.is_late for agent in job.agents] == [False, True]


def test_max_np_limits_the_growth_and_released_slots_make_room():
    job = Job(max_size=3, a=2)
    job.discover(a=2, b=2, c=2)
    assert job.used_slots() == {"a": [0, 1], "b": [2]}
    job.discover(b=2, c=2)
    assert job.used_slots() == {"b": [2], "c": [3, 4]}


def test_ranks_per_host_replaces_the_listed_slots():
    job = Job(ranks_per_host=2, a=2)
    job.discover(a=1, b=8)
    assert job.used_slots() == {"a": [0, 1], "b": [2, 3]}


def test_host_with_fewer_slots_releases_its_last_ones():
    job = Job(a=3)
    job.discover(a=1)
    assert job.used_slots() == {"a": [0]}
    assert [job.generations.is_unneeded(slot) for slot in range(3)] == [False, True, True]
    assert job.notes == ["a has fewer slots, so ranks 1-2 will be released"]
    assert (0, protocol.MembershipChanged()) in job.rank_messages


def test_unlisted_host_stays_while_the_job_needs_it_for_min_np():
    job = Job(min_size=2, a=1, b=1)
    job.discover(a=1)
    assert job.notes == [
        "b is no longer listed and will be released once the job has enough other ranks for "
        "--min-np"
    ]
    assert not job.agents[1].link.is_killed
    assert job.rank_messages == []


def test_unlisted_host_that_is_starting_is_disconnected():
    job = Job(a=1)
    job.discover(a=1, b=1)
    job.discover(a=1)
    assert [agent.link.is_killed for agent in job.agents] == [False, True]


def test_growth_reuses_released_slots_and_restarts_only_their_exited_ranks():
    job = Job(a=3)
    job.discover(a=1)
    exit_ranks(job.agents[0], 2)
    job.discover(a=4)
    assert job.used_slots() == {"a": [0, 1, 2, 3]}
    assert job.restarted == [2]
    assert job.agents[0].link.sent == [messages.AddSlots([3], sizes=[4])]
    assert not job.generations.is_unneeded(1)


def test_host_does_not_grow_while_a_released_rank_exits():
    job = Job(a=2)
    job.discover(a=1)
    job.agents[0].ranks[1].is_released = True
    job.discover(a=2)
    assert job.used_slots() == {"a": [0]}
    exit_ranks(job.agents[0], 1)
    job.discover(a=2)
    assert (job.used_slots(), job.restarted) == ({"a": [0, 1]}, [1])


def test_host_does_not_grow_beyond_a_refused_slot():
    job = Job(a=1)
    job.discover(a=4)
    job.scaler.on_slots_refused(job.agents[0], [2], "too few GPUs")
    job.scaler.on_slots_refused(job.agents[0], [3], "too few GPUs")
    job.discover(a=8)
    assert job.used_slots() == {"a": [0, 1]}
    assert job.notes == ["a: too few GPUs. The job continues without its new slots"]


@pytest.mark.parametrize(("count", "slots"), [(2, [1, 2]), (1, [3])])
def test_failed_start_with_as_many_slots_passes_on_their_numbers(count, slots):
    job = Job(a=1)
    job.discover(a=1, b=2)
    job.lose(job.agents[1])
    job.discover(a=1, b=count)
    assert job.used_slots() == {"a": [0], "b": slots}


def test_finished_host_returns_only_after_it_was_unlisted():
    job = Job(a=1)
    job.backoff.record_finished("b")
    job.discover(a=1, b=1)
    assert job.used_slots() == {"a": [0]}
    job.discover(a=1)
    job.discover(a=1, b=1)
    assert job.used_slots() == {"a": [0], "b": [1]}


def test_expected_ranks_include_the_slots_that_discovery_will_add():
    job = Job(max_size=3, ranks_per_host=4, a=1)
    assert job.scaler.expected_ranks(job.agents[0]) == 3


def test_job_without_members_accepts_hosts_only_while_it_waits_for_them():
    job = Job(a=1)
    assert job.scaler.may_wait_after_loss(job.agents[0])
    job.lose(job.agents[0])
    job.discover(b=1)
    assert job.used_slots() == {}
    job.scaler.wait_for_hosts()
    job.discover(b=1)
    assert job.used_slots() == {"b": [1]}
    job.scaler.on_new_generation()
    assert not job.scaler.is_waiting_for_hosts


def test_job_does_not_wait_after_an_exclusion_or_the_end_of_discovery():
    job = Job(a=1, b=1)
    job.backoff.excluded.add("a")
    assert [job.scaler.may_wait_after_loss(agent) for agent in job.agents] == [False, True]
    job.scaler.stop()
    assert not job.scaler.may_wait_after_loss(job.agents[1])


def test_further_loss_does_not_extend_the_wait_for_hosts(monkeypatch):
    job = Job(a=1)
    job.lose(job.agents[0])
    for now_s in (0, 599, 600):
        assert job.end_reason == ""
        monkeypatch.setattr("time.monotonic", lambda now_s=now_s: now_s)
        job.scaler.wait_for_hosts()
        job.scaler.tick()
    assert job.end_reason == "timed out after 600 s waiting for hosts (--elastic-timeout)"


def test_wait_for_hosts_ends_when_the_last_new_host_has_finished():
    job = Job(a=1)
    job.lose(job.agents[0])
    job.scaler.wait_for_hosts()
    job.discover(b=1, c=1)
    for agent in job.agents[1:]:
        assert job.end_reason == ""
        agent.on_reaped(0)
        job.scaler.on_host_finished(agent)
    assert job.end_reason == "the ranks on c exited before the rendezvous"
