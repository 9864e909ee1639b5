"""Hosts without processes, for the tests of the classes that decide about hosts."""

from __future__ import annotations

from hora.launch.remote import agent_messages as messages
from hora.launch.remote.agent_host import AgentHost

START = messages.Start(
    attempt=0,
    placement=messages.Placement("h", 0, [0], [1], is_late=False, expected_ranks=1),
    key=messages.JobKey("id", "key"),
    master="",
    horovod=False,
    grace_s=5.0,
    is_in_slurm_job=False,
    servers=[],
    servers_key="",
)


class RecordingLink:
    """Records what the launcher sends. As with a process, ``fail`` takes effect at the exit."""

    def __init__(self) -> None:
        self.is_running = True
        self.is_killed = False
        self.error = ""
        self.sent: list[messages.FromLauncher] = []

    def send(self, kind: str, **fields) -> None:
        self.sent.append(messages.decode_from_launcher({"kind": kind, **fields}))

    def fail(self, error: str) -> None:
        self.error = self.error or error
        self.is_killed = True

    def on_reaped(self, status: int) -> None:
        self.is_running = False


def connect(agent: AgentHost) -> None:
    agent.on_connecting(RecordingLink(), timeout_s=3600)


def pass_checks(agent: AgentHost, *errors: str) -> None:
    agent.on_checked(messages.Checked(list(errors), [], {}, messages.Offers()))


def start_ranks(agent: AgentHost) -> None:
    """Takes a connected host to the point at which all its ranks run."""
    pass_checks(agent)
    agent.start(START)
    for slot in agent.slots:
        agent.on_rank_started(slot, pid=100 + slot)
    agent.link.sent.clear()


def exit_ranks(agent: AgentHost, *slots: int) -> None:
    exits = [messages.RankExit(slot, 0, 0, "") for slot in slots]
    agent.on_ranks_exited(messages.Exited(exits, has_checkpoint=False))
