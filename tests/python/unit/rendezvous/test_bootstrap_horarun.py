"""The rank's side of the protocol with horarun, tested against a fake launcher."""

from __future__ import annotations

import ctypes
import functools
import json
import os
import re
import socket
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest
from hora import _core
from hora.errors import HoraError, PeerFailedError, UsageError, WaitTimeoutError
from hora.membership import detect as detection
from hora.membership.detect import Bootstrap, Session, detect

pytestmark = pytest.mark.torch_independent

KEY = "ab" * 32
ASSIGNMENT = {
    "type": "Assignment", "version": 4, "generation": 1, "job_id": "0123456789abcdef",
    "key": KEY, "rank": 1, "size": 4,
    "local_rank": 1, "local_size": 4, "cross_rank": 0, "cross_size": 1,
    "rendezvous": "hora-" + "0" * 32, "store": "", "interfaces": [],
}  # fmt: skip


@dataclass
class FakeLauncher:
    """The launcher's end of the socket, and the variables of the rank."""

    socket: socket.socket
    environ: dict[str, str]

    def assign(self, *descriptors: int, **changes: object) -> dict[str, str]:
        """Sends an assignment and returns the rank's variables."""
        packet = json.dumps({**ASSIGNMENT, **changes}).encode()
        socket.send_fds(self.socket, [packet], descriptors)
        return self.environ

    def receive(self) -> dict:
        """Returns the rank's next message, skipping RendezvousComplete."""
        while (message := json.loads(self.socket.recv(4096))) == {"type": "RendezvousComplete"}:
            pass
        return message

    def reply(self, *exchanges: tuple[dict, bytes]) -> None:
        """Checks and replies to each message of the rank, on a thread."""

        def run() -> None:
            for message, reply in exchanges:
                assert self.receive() == message
                self.socket.send(reply)

        threading.Thread(target=run).start()


@pytest.fixture
def launcher(monkeypatch):
    """The launcher of a rank with a new session."""
    monkeypatch.setattr(detection, "session", Session())
    impatient = functools.partial(_core.HorarunLauncher, reply_timeout_s=0.05)
    monkeypatch.setattr(_core, "HorarunLauncher", impatient)
    launcher_end, rank_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    launcher_end.settimeout(10)
    with launcher_end:
        yield FakeLauncher(launcher_end, {"HORA_BOOTSTRAP_FD": str(rank_end.detach())})


def test_assignment_becomes_the_bootstrap(launcher):
    bootstrap = detect(launcher.assign(), timeout=0)
    rest = (0, 1, "hora-" + "0" * 32, bytes.fromhex(KEY), None, "horarun")
    assert bootstrap == Bootstrap(1, 4, 1, 4, *rest, "0123456789abcdef")


def test_multi_host_assignment_has_a_store(launcher):
    several = {"local_rank": 0, "local_size": 2, "cross_rank": 0, "cross_size": 2}
    where = {"rendezvous": "", "store": "10.0.0.1:4000", "interfaces": ["eth0", "10.0.0.0/24"]}
    bootstrap = detect(launcher.assign(**several, **where), timeout=0)
    assert (bootstrap.rendezvous, bootstrap.store, bootstrap.listen_fd) == (
        "",
        "10.0.0.1:4000",
        None,
    )
    assert bootstrap.interfaces == ("eth0", "10.0.0.0/24")


def test_the_key_is_not_in_core_dumps(launcher):
    """Core dumps exclude mappings that have the flag "dd"."""
    key = detect(launcher.assign(), timeout=0).key
    assert key == bytes.fromhex(KEY)
    address = ctypes.addressof(ctypes.c_char.from_buffer(key.obj))
    flags = ""
    inside = False
    for line in Path("/proc/self/smaps").read_text().splitlines():
        if match := re.match(r"([0-9a-f]+)-([0-9a-f]+) ", line):
            inside = int(match[1], 16) <= address < int(match[2], 16)
        elif inside and line.startswith("VmFlags:"):
            flags = line
    assert "dd" in flags.split()


def test_children_inherit_neither_the_socket_nor_the_listener(launcher):
    with socket.socket() as listener:
        environ = launcher.assign(listener.fileno(), rank=0, local_rank=0)
        bootstrap = detect(environ, timeout=0)
        assert os.path.sameopenfile(bootstrap.listen_fd, listener.fileno())
    assert not os.get_inheritable(bootstrap.listen_fd)
    assert not os.get_inheritable(int(environ["HORA_BOOTSTRAP_FD"]))


def test_key_is_not_in_repr(launcher):
    bootstrap = detect(launcher.assign(), timeout=0)
    assert KEY not in repr(bootstrap)
    assert repr(bootstrap.key) not in repr(bootstrap)


@pytest.mark.parametrize("value", ["abc", "-1", "1e99", "", "2", "3.0", "٣", "9" * 5000])
def test_invalid_descriptor_is_rejected(value):
    with pytest.raises(UsageError, match="HORA_BOOTSTRAP_FD=") as caught:
        detect({"HORA_BOOTSTRAP_FD": value}, timeout=0)
    assert "whole number from 3 to 2147483647" in str(caught.value)


def test_closed_or_non_socket_descriptor_is_rejected(tmp_path):
    with pytest.raises(UsageError, match="HORA_BOOTSTRAP_FD=987654 is not an open socket"):
        detect({"HORA_BOOTSTRAP_FD": "987654"}, timeout=0)
    with (
        (tmp_path / "file").open("wb") as file,
        pytest.raises(UsageError, match="is not an open socket"),
    ):
        detect({"HORA_BOOTSTRAP_FD": str(file.fileno())}, timeout=0)


def test_assignment_is_available_before_and_after_detect(launcher):
    """Under horarun, changes to other variables do not select a different job."""
    environ = launcher.assign()
    bootstrap = detection.session.horarun_assignment(environ)
    assert bootstrap is not None and bootstrap.key == bytes.fromhex(KEY)
    assert detect({**environ, "MASTER_PORT": "29500"}, timeout=0) is bootstrap
    assert detection.session.horarun_assignment({**environ, "RANK": "3"}) is bootstrap


def test_process_that_is_not_a_rank_has_no_assignment(launcher):
    assert detection.session.horarun_assignment({}) is None
    assert (
        detection.session.horarun_assignment(launcher.environ) is None
    )  # another process has read it


def test_socket_read_by_another_process_names_the_variables_to_unset(launcher):
    """A child of a rank, such as an evaluation script, may want to run as its own job."""
    environ = {**launcher.environ, "HORA_LAUNCHER": "horarun", "RANK": "0", "WORLD_SIZE": "2"}
    with pytest.raises(UsageError, match="already read") as caught:
        detect(environ, timeout=0)
    _, _, names = str(caught.value).partition("for a single process unset ")
    assert detect({name: environ[name] for name in environ.keys() - names.split(", ")}, timeout=0)


def test_forked_child_is_not_a_rank(launcher):
    environ = launcher.assign()
    detect(environ, timeout=0)
    launcher.assign(generation=2)  # This is meant for the parent.
    child = os.fork()
    if child == 0:
        try:
            detect(environ, timeout=0)
        except UsageError as error:
            os._exit("a forked or spawned worker is not a rank" in str(error))
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1


@pytest.mark.parametrize("content", [b"nonsense", b"\xff\xfe", b"[]", b"null", b"{}", b"[" * 9999])
def test_malformed_message_is_rejected(launcher, content):
    launcher.socket.send(content)
    with pytest.raises(UsageError, match="invalid message from horarun"):
        detect(launcher.environ, timeout=0)


@pytest.mark.parametrize(
    "change",
    [
        {"version": 2}, {"rank": 4}, {"rank": -1}, {"rank": "1"}, {"rank": True}, {"size": 0},
        {"size": 1 << 30}, {"local_rank": 4}, {"cross_rank": 1}, {"key": "ab"}, {"key": "zz" * 32},
        {"key": None}, {"rendezvous": 3}, {"listen_fd": 7}, {"extra": 1}, {"generation": "2"},
        {"store": None}, {"store": "10.0.0.1:4000"}, {"interfaces": None}, {"interfaces": [3]},
    ],
)  # fmt: skip
def test_invalid_field_is_rejected_without_leaking_the_key(launcher, change):
    with pytest.raises(UsageError, match="invalid message from horarun") as caught:
        detect(launcher.assign(**change), timeout=0)
    error: BaseException | None = caught.value
    while error:
        assert KEY not in repr(error)
        error = error.__context__


# --- the next generation -----------------------------------------------------------------------


def test_no_join_request_before_the_group_is_left(launcher):
    bootstrap = detect(launcher.assign(), timeout=0)
    assert detect(launcher.environ, timeout=0) is bootstrap
    detection.session.on_rendezvous_complete()
    assert detect(launcher.environ, timeout=0) is bootstrap


def test_next_generation_replaces_the_bootstrap(launcher):
    with socket.socket() as listener:
        first = detect(launcher.assign(listener.fileno(), rank=0, local_rank=0), timeout=0)
    detection.session.on_rendezvous_complete()
    detection.session.on_group_left()
    packet = json.dumps({**ASSIGNMENT, "generation": 2, "size": 3}).encode()
    launcher.reply(({"type": "JoinRequest", "generation": 1, "joined": True}, packet))
    second = detect(launcher.environ, timeout=10)
    assert (second.generation, second.size, second.listen_fd) == (2, 3, None)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(first.listen_fd)
    assert detect(launcher.environ, timeout=0) is second


def test_new_generation_clears_waiting_workers(launcher):
    """A notification from before the assignment must not interrupt the new generation."""
    detect(launcher.assign(), timeout=0)
    detection.session.on_rendezvous_complete()
    detection.session.on_group_left()

    def answer():
        launcher.receive()
        launcher.socket.send(b'{"type": "MembershipChanged"}')
        launcher.assign(generation=2)

    threading.Thread(target=answer).start()
    assert detect(launcher.environ, timeout=10).generation == 2
    assert not detection.session.has_waiting_workers()
    launcher.socket.send(b'{"type": "MembershipChanged"}')
    assert detection.session.has_waiting_workers()


def test_failed_init_retries_the_same_generation(launcher):
    first = detect(launcher.assign(), timeout=0)
    detection.session.on_group_left()
    launcher.reply(
        ({"type": "JoinRequest", "generation": 1, "joined": False}, b'{"type": "RetryRendezvous"}')
    )
    assert detect(launcher.environ, timeout=10) is first


def test_reply_to_an_interrupted_call_is_applied(launcher):
    detect(launcher.assign(), timeout=0)
    detection.session.on_rendezvous_complete()
    detection.session.on_group_left()
    launcher.assign(generation=2)
    with pytest.raises(HoraError, match="does not answer"):
        detect(launcher.environ, timeout=0)  # It still takes the new assignment.
    launcher.receive(), launcher.receive()
    launcher.reply(
        ({"type": "JoinRequest", "generation": 2, "joined": False}, b'{"type": "RetryRendezvous"}')
    )
    assert detect(launcher.environ, timeout=10).generation == 2


def test_missing_ranks_are_named(launcher):
    detect(launcher.assign(), timeout=0)
    detection.session.on_rendezvous_complete()
    detection.session.on_group_left()
    launcher.reply(
        (
            {"type": "JoinRequest", "generation": 1, "joined": True},
            b'{"type": "RanksMissing", "description": "rank 3 (pid 7)"}',
        )
    )
    with pytest.raises(WaitTimeoutError, match=r"within 10 s: rank 3 \(pid 7\) neither called"):
        detect(launcher.environ, timeout=10)


def test_unresponsive_launcher_times_out(launcher):
    detect(launcher.assign(), timeout=0)
    detection.session.on_rendezvous_complete()
    detection.session.on_group_left()
    with pytest.raises(HoraError, match="horarun does not answer"):
        detect(launcher.environ, timeout=0.05)
    messages = [launcher.receive() for _ in range(2)]
    assert messages == [
        {"type": "JoinRequest", "generation": 1, "joined": True},
        {"type": "CancelJoin"},
    ]


def test_exited_launcher_raises(launcher):
    detect(launcher.assign(), timeout=0)
    detection.session.on_rendezvous_complete()
    detection.session.on_group_left()
    launcher.socket.close()
    with pytest.raises(HoraError, match="horarun has exited"):
        detect(launcher.environ, timeout=10)


def test_failed_job_raises_peer_failed(launcher):
    detect(launcher.assign(), timeout=0)
    detection.session.on_rendezvous_complete()
    detection.session.on_group_left()
    launcher.reply(
        (
            {"type": "JoinRequest", "generation": 1, "joined": True},
            b'{"type": "JobFailed", "description": "rank 1 exited"}',
        )
    )
    with pytest.raises(PeerFailedError, match="cannot form a new group: rank 1 exited"):
        detect(launcher.environ, timeout=10)
