"""The replacement of lost hosts before a restart of all ranks, without processes."""

from __future__ import annotations

from hora.launch.elastic.host_backoff import HostBackoff
from hora.launch.options.hosts import Host
from hora.launch.remote import agent_messages as messages
from hora.launch.remote.agent_host import AgentHost
from hora.launch.remote.host_replacer import HostReplacer
from recorded_hosts import connect, pass_checks, start_ranks


class Job:
    """A job on the hosts "a" and "b", with two ranks each, that has begun a restart."""

    def __init__(self, **standby: int) -> None:
        hosts = [Host("a", 2), Host("b", 2)]
        self.agents = [AgentHost(hosts[0], 0, [0, 1]), AgentHost(hosts[1], 1, [2, 3])]
        self.notes: list[str] = []
        self.backoff = HostBackoff(None)
        listed = [*(Host(name, slots) for name, slots in standby.items()), *hosts]
        self.replacer = HostReplacer(self.agents, listed, self.backoff, connect, self.notes.append)
        for agent in self.agents:
            connect(agent)
            start_ranks(agent)
            agent.stop_attempt()

    def replace_after_loss(self, *indices: int) -> list[str]:
        """Returns the names of the job's hosts afterward."""
        for index in indices:
            self.agents[index].on_reaped(0)
        self.replacer.replace_lost_hosts()
        return [agent.name for agent in self.agents]


def test_restart_waits_until_each_host_has_stopped_its_ranks():
    job = Job(c=2)
    assert job.replace_after_loss() == ["a", "b"]
    assert job.agents[0].link.sent == [messages.Stop()]
    job.agents[0].on_stopped()
    assert job.replacer.describe_delay() == "a host for ranks 2-3"
    job.agents[1].on_stopped()
    assert job.replacer.describe_delay() == ""


def test_replacement_takes_the_slots_of_the_lost_host_and_must_pass_its_checks():
    job = Job(small=1, c=4)
    job.agents[1].on_stopped()
    assert job.replace_after_loss(0) == ["c", "b"]
    assert (job.agents[0].index, job.agents[0].slots) == (0, [0, 1])
    assert job.notes == ["trying c for ranks 0-1"]
    assert job.replacer.describe_delay() == "a host for ranks 0-1"
    pass_checks(job.agents[0])
    assert job.replacer.describe_delay() == ""


def test_two_lost_hosts_get_different_replacements():
    assert Job(c=2, d=2).replace_after_loss(0, 1) == ["c", "d"]


def test_hosts_are_tried_in_turn_including_the_lost_one():
    job = Job(c=2, d=2)
    assert [job.replace_after_loss(1)[1] for _ in range(4)] == ["c", "d", "b", "c"]


def test_lost_host_is_retried_only_after_its_delay(monkeypatch):
    job = Job()
    monkeypatch.setattr("time.monotonic", lambda: 1000.0)
    job.backoff.record_loss("b")
    job.replace_after_loss(1)
    assert job.notes == []
    monkeypatch.setattr("time.monotonic", lambda: 1001.0)
    job.replacer.replace_lost_hosts()
    assert job.notes == ["trying b for ranks 2-3"]


def test_replacement_that_fails_its_checks_is_reported_once_and_disconnected():
    job = Job(c=2, d=2)
    job.replace_after_loss(1)
    pass_checks(job.agents[1], "there is no file")
    job.replacer.replace_lost_hosts()
    assert job.agents[1].link.is_killed
    assert job.replace_after_loss(1) == ["a", "d"]
    assert job.notes == ["trying c for ranks 2-3", "c: there is no file", "trying d for ranks 2-3"]
