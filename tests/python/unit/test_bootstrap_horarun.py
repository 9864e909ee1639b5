"""What a rank understands of what horarun tells it, and what it says to horarun."""

from __future__ import annotations

import ctypes
import json
import os
import re
import socket
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest
from hora.errors import HoraError, PeerFailedError, UsageError, WaitTimeoutError
from hora.membership import detect as bootstrap
from hora.membership.detect import (
    Bootstrap,
    detect,
    have_left,
    have_met,
    place_under_horarun,
)
from hora.membership.launchers import horarun

KEY = "ab" * 32
DOCUMENT = {
    "type": "Assignment", "version": 4, "generation": 1, "job_id": "0123456789abcdef",
    "key": KEY, "rank": 1, "size": 4,
    "local_rank": 1, "local_size": 4, "cross_rank": 0, "cross_size": 1,
    "rendezvous": "hora-" + "0" * 32, "store": "", "interfaces": [],
}  # fmt: skip


@dataclass
class Launcher:
    """The launcher's end of the socket, and the variables of the rank."""

    socket: socket.socket
    environ: dict[str, str]

    def tell(self, *descriptors: int, **changes: object) -> dict[str, str]:
        """Sends the document; returns the rank's variables."""
        document = json.dumps({**DOCUMENT, **changes}).encode()
        socket.send_fds(self.socket, [document], descriptors)
        return self.environ

    def hear(self) -> dict:
        """What the rank says next, besides that it has met the others."""
        while (words := json.loads(self.socket.recv(4096))) == {"type": "RendezvousComplete"}:
            pass
        return words

    def answer(self, *talk: tuple[dict, bytes]) -> None:
        """Answers, in a thread, each thing that the rank says, if it is the one expected."""

        def run() -> None:
            for words, reply in talk:
                assert self.hear() == words
                self.socket.send(reply)

        threading.Thread(target=run).start()


@pytest.fixture
def launcher(monkeypatch):
    """Of a rank that has not asked before."""
    monkeypatch.setattr(bootstrap, "_remembered", {})
    monkeypatch.setattr(horarun, "_rank_pid", None)
    monkeypatch.setattr(horarun, "_ANSWER_LIMIT_S", 0.05)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.settimeout(10)
    with ours:
        yield Launcher(ours, {"HORA_BOOTSTRAP_FD": str(theirs.detach())})


def test_document(launcher):
    found = detect(launcher.tell(), timeout=0)
    place = (0, 1, "hora-" + "0" * 32, bytes.fromhex(KEY), None, "horarun")
    assert found == Bootstrap(1, 4, 1, 4, *place, "0123456789abcdef")


def test_document_of_a_job_over_several_hosts(launcher):
    several = {"local_rank": 0, "local_size": 2, "cross_rank": 0, "cross_size": 2}
    where = {"rendezvous": "", "store": "10.0.0.1:4000", "interfaces": ["eth0", "10.0.0.0/24"]}
    found = detect(launcher.tell(**several, **where), timeout=0)
    assert (found.rendezvous, found.store, found.listen_fd) == ("", "10.0.0.1:4000", None)
    assert found.interfaces == ("eth0", "10.0.0.0/24")


def test_the_key_is_not_in_core_dumps(launcher):
    """The kernel leaves out of them what has "dd" among the flags of its memory."""
    key = detect(launcher.tell(), timeout=0).key
    assert key == bytes.fromhex(KEY)
    address = ctypes.addressof(ctypes.c_char.from_buffer(key.obj))
    flags, inside = "", False
    for line in Path("/proc/self/smaps").read_text().splitlines():
        if found := re.match(r"([0-9a-f]+)-([0-9a-f]+) ", line):
            inside = int(found[1], 16) <= address < int(found[2], 16)
        elif inside and line.startswith("VmFlags:"):
            flags = line
    assert "dd" in flags.split()


def test_children_inherit_neither_the_socket_nor_the_listener(launcher):
    with socket.socket() as listener:
        environ = launcher.tell(listener.fileno(), rank=0, local_rank=0)
        found = detect(environ, timeout=0)
        assert os.path.sameopenfile(found.listen_fd, listener.fileno())
    assert not os.get_inheritable(found.listen_fd)
    assert not os.get_inheritable(int(environ["HORA_BOOTSTRAP_FD"]))


def test_the_key_does_not_show(launcher):
    found = detect(launcher.tell(), timeout=0)
    assert KEY not in repr(found)
    assert repr(found.key) not in repr(found)


@pytest.mark.parametrize("value", ["abc", "-1", "1e99", "", "2", "3.0", "٣", "9" * 5000])
def test_garbage_descriptor(value):
    with pytest.raises(UsageError, match="HORA_BOOTSTRAP_FD=") as caught:
        detect({"HORA_BOOTSTRAP_FD": value}, timeout=0)
    assert "whole number from 3 to 2147483647" in str(caught.value)


def test_descriptor_that_is_closed_or_no_socket(tmp_path):
    with pytest.raises(UsageError, match="HORA_BOOTSTRAP_FD=987654 is not an open socket"):
        detect({"HORA_BOOTSTRAP_FD": "987654"}, timeout=0)
    with (
        (tmp_path / "file").open("wb") as file,
        pytest.raises(UsageError, match="is not an open socket"),
    ):
        detect({"HORA_BOOTSTRAP_FD": str(file.fileno())}, timeout=0)


def test_the_place_can_be_asked_for_before_and_after(launcher):
    """Whatever the script has set since: horarun's ranks look at its socket alone."""
    environ = launcher.tell()
    found = place_under_horarun(environ)
    assert found is not None and found.key == bytes.fromhex(KEY)
    assert detect({**environ, "MASTER_PORT": "29500"}, timeout=0) is found
    assert place_under_horarun({**environ, "RANK": "3"}) is found


def test_who_is_no_rank_has_no_place(launcher):
    assert place_under_horarun({}) is None
    assert place_under_horarun(launcher.environ) is None  # another process has read it


def test_another_process_has_read_it(launcher):
    """An evaluation that a rank has started, say: it may want to be a job of its own."""
    environ = {**launcher.environ, "HORA_LAUNCHER": "horarun", "RANK": "0", "WORLD_SIZE": "2"}
    with pytest.raises(UsageError, match="already read") as caught:
        detect(environ, timeout=0)
    _, _, names = str(caught.value).partition("for a single process unset ")
    assert detect({name: environ[name] for name in environ.keys() - names.split(", ")}, timeout=0)


def test_a_fork_is_no_rank(launcher):
    environ = launcher.tell()
    detect(environ, timeout=0)
    launcher.tell(generation=2)  # which is its parent's
    child = os.fork()
    if child == 0:
        try:
            detect(environ, timeout=0)
        except UsageError as error:
            os._exit("a forked or spawned worker is no rank" in str(error))
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1


@pytest.mark.parametrize("content", [b"nonsense", b"\xff\xfe", b"[]", b"null", b"{}", b"[" * 9999])
def test_document_that_is_none(launcher, content):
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
def test_document_with_a_wrong_field(launcher, change):
    with pytest.raises(UsageError, match="invalid message from horarun") as caught:
        detect(launcher.tell(**change), timeout=0)
    error: BaseException | None = caught.value
    while error:
        assert KEY not in repr(error)
        error = error.__context__


# --- the next generation -----------------------------------------------------------------------


def test_before_the_group_is_left_nobody_is_asked(launcher):
    found = detect(launcher.tell(), timeout=0)
    assert detect(launcher.environ, timeout=0) is found
    have_met()
    assert detect(launcher.environ, timeout=0) is found


def test_the_next_group(launcher):
    with socket.socket() as listener:
        first = detect(launcher.tell(listener.fileno(), rank=0, local_rank=0), timeout=0)
    have_met()
    have_left()
    document = json.dumps({**DOCUMENT, "generation": 2, "size": 3}).encode()
    launcher.answer(({"type": "JoinRequest", "generation": 1, "joined": True}, document))
    second = detect(launcher.environ, timeout=10)
    assert (second.generation, second.size, second.listen_fd) == (2, 3, None)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(first.listen_fd)
    assert detect(launcher.environ, timeout=0) is second


def test_who_waits_for_a_group_is_in_it(launcher):
    """What came too late to call this rank away from the group before does not do so again."""
    detect(launcher.tell(), timeout=0)
    have_met()
    have_left()

    def answer():
        launcher.hear()
        launcher.socket.send(b'{"type": "MembershipChanged"}')
        launcher.tell(generation=2)

    threading.Thread(target=answer).start()
    assert detect(launcher.environ, timeout=10).generation == 2
    assert not bootstrap.is_awaited()
    launcher.socket.send(b'{"type": "MembershipChanged"}')
    assert bootstrap.is_awaited()


def test_a_failed_start_is_tried_at_the_same_place(launcher):
    first = detect(launcher.tell(), timeout=0)
    have_left()
    launcher.answer(
        ({"type": "JoinRequest", "generation": 1, "joined": False}, b'{"type": "RetryRendezvous"}')
    )
    assert detect(launcher.environ, timeout=10) is first


def test_an_answer_to_a_call_that_was_interrupted(launcher):
    detect(launcher.tell(), timeout=0)
    have_met()
    have_left()
    launcher.tell(generation=2)
    with pytest.raises(HoraError, match="does not answer"):
        detect(launcher.environ, timeout=0)  # knows of the new place all the same
    launcher.hear(), launcher.hear()
    launcher.answer(
        ({"type": "JoinRequest", "generation": 2, "joined": False}, b'{"type": "RetryRendezvous"}')
    )
    assert detect(launcher.environ, timeout=10).generation == 2


def test_who_does_not_come(launcher):
    detect(launcher.tell(), timeout=0)
    have_met()
    have_left()
    launcher.answer(
        (
            {"type": "JoinRequest", "generation": 1, "joined": True},
            b'{"type": "RanksMissing", "description": "rank 3 (pid 7)"}',
        )
    )
    with pytest.raises(WaitTimeoutError, match=r"within 10 s: rank 3 \(pid 7\) neither called"):
        detect(launcher.environ, timeout=10)


def test_a_launcher_that_says_nothing(launcher):
    detect(launcher.tell(), timeout=0)
    have_met()
    have_left()
    with pytest.raises(HoraError, match="horarun does not answer"):
        detect(launcher.environ, timeout=0.05)
    said = [launcher.hear() for _ in range(2)]
    assert said == [
        {"type": "JoinRequest", "generation": 1, "joined": True},
        {"type": "CancelJoin"},
    ]


def test_a_launcher_that_has_ended(launcher):
    detect(launcher.tell(), timeout=0)
    have_met()
    have_left()
    launcher.socket.close()
    with pytest.raises(HoraError, match="horarun has ended"):
        detect(launcher.environ, timeout=10)


def test_a_rank_that_failed(launcher):
    detect(launcher.tell(), timeout=0)
    have_met()
    have_left()
    launcher.answer(
        (
            {"type": "JoinRequest", "generation": 1, "joined": True},
            b'{"type": "JobFailed", "description": "rank 1 exited"}',
        )
    )
    with pytest.raises(PeerFailedError, match="no new group: rank 1 exited"):
        detect(launcher.environ, timeout=10)
