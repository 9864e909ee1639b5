"""The connection between launcher and agent: framing, heartbeats and disconnects."""

from __future__ import annotations

import os
import selectors
import sys
import time

import pytest
from hora.launch.ranks.event_loop import handle_ready
from hora.launch.remote.agent_link import AgentLink
from hora.launch.remote.agent_protocol import (
    HeartbeatTimeouts,
    MessageReader,
    ProtocolError,
    encode,
)
from support.jobs.launched import DEADLINE_S, wait_until_gone


def test_reader_reassembles_split_messages():
    reader = MessageReader("hello")
    stream = encode("hello", hora="1") + encode("output", data="a\nb") + encode("heartbeat")
    got = [message for byte in stream for message in reader.feed(bytes([byte]))]
    assert [message["kind"] for message in got] == ["hello", "output", "heartbeat"]
    assert got[1]["data"] == "a\nb"


def test_everything_before_the_first_message_is_skipped():
    reader = MessageReader("hello")
    assert reader.feed(b"Welcome\n[1, 2]\n{}\nnull\n\xff\n" + encode("heartbeat")) == []
    assert reader.feed(encode("hello")) == [{"kind": "hello"}]


@pytest.mark.parametrize(
    "noise",
    [b"\033[32mWelcome\n\033[0m", b"\xff{", b"\r\n\n", b"Welcome\n" * 10_000, b"." * (5 << 20)],
    ids=["no final newline", "binary", "empty lines", "many lines", "long line"],
)
@pytest.mark.parametrize("split", [0, 5, 16])
def test_login_output_before_and_between_messages_is_skipped(noise, split):
    reader = MessageReader("hello")
    for kind in ("hello", "checked"):
        line = encode(kind)
        assert reader.feed(noise + line[:split]) + reader.feed(line[split:]) == [{"kind": kind}]


@pytest.mark.parametrize(
    "line",
    [b"{}", b'{"kind": 3}', b'{"kind": ' + b"[" * 9999, b'{"kind": "\xff', b'{"kiHi\nnd": "done"}'],
    ids=["no kind", "wrong type", "nested", "truncated", "split by noise"],
)
def test_invalid_line_is_rejected(line):
    reader = MessageReader("hello")
    reader.feed(encode("hello"))
    with pytest.raises(ProtocolError):
        reader.feed(line + b"\n")


def test_overlong_line_is_rejected():
    with pytest.raises(ProtocolError, match="a line is longer than"):
        MessageReader("hello").feed(b'{"kind": "hello", "hora": "' + b"x" * (5 << 20))


@pytest.fixture
def connect():
    selector = selectors.DefaultSelector()
    links = []

    def connect(
        code: str, interval_s: float = 1
    ) -> tuple[AgentLink, list[dict], selectors.BaseSelector]:
        received: list[dict] = []
        link = AgentLink([sys.executable, "-c", code], selector, received.append, interval_s)
        links.append(link)
        return link, received, selector

    yield connect
    for link in links:
        if link.is_running:
            link.kill()
            link.on_reaped(os.waitpid(link.pid, 0)[1])
    selector.close()


def poll_until(selector, condition) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        handle_ready(selector, 0.1)


@pytest.mark.parametrize(
    ("heartbeat", "is_elastic", "expected"),
    [
        (None, False, HeartbeatTimeouts()),
        ("soon", False, HeartbeatTimeouts()),
        (None, True, HeartbeatTimeouts(15, 30, 15, 150)),
        ("-1", True, HeartbeatTimeouts(15, 30, 15, 150)),
        ("1", False, HeartbeatTimeouts(10, 10, 2, 10)),
        ("0.2", True, HeartbeatTimeouts(2, 2, 0.4, 2)),
    ],
)
def test_only_an_elastic_job_or_a_setting_limits_silence(heartbeat, is_elastic, expected):
    environ = {} if heartbeat is None else {"HORA_HEARTBEAT_SECONDS": heartbeat}
    assert HeartbeatTimeouts.of_job(environ, is_elastic) == expected
    assert 0 < expected.interval_s <= min(1.5, expected.awaited_agent_s / 4)


def test_link_sends_heartbeats_and_times_out(connect):
    code = """
import sys
print('{"kind": "hello"}', flush=True)
line = sys.stdin.readline()
print('{"kind": "got", "line": ' + line.strip() + '}', flush=True)
sys.stdin.read()
"""
    link, received, selector = connect(code, interval_s=0.05)
    poll_until(selector, lambda: received)

    def has_timed_out() -> bool:
        link.tick(0.5)
        return bool(link.error)

    poll_until(selector, has_timed_out)
    assert [message["kind"] for message in received] == ["hello", "got"]
    assert received[1]["line"] == {"kind": "heartbeat"}
    assert link.error == "no heartbeat for 0.5 s"
    wait_until_gone([link.pid])


def test_final_output_of_an_exited_agent_is_read(connect):
    code = """
import sys
print('{"kind": "hello"}\\n{"kind": "done"}', flush=True)
sys.exit(print("first\\nModuleNotFoundError: No module named 'hora'\\n", file=sys.stderr) or 3)
"""
    link, received, _ = connect(code)
    link.on_reaped(os.waitpid(link.pid, 0)[1])
    assert [message["kind"] for message in received] == ["hello", "done"]
    assert link.error.startswith("the agent exit 3: ModuleNotFoundError: No module named 'hora' (")
    link.send("heartbeat")  # must not raise after the exit
    link.kill()


def test_reading_can_be_paused(connect):
    link, received, selector = connect('print(\'{"kind": "hello"}\', flush=True); input()')
    poll_until(selector, lambda: received)
    link.set_reading(False)
    link.set_reading(False)
    link.tick(0)
    link.set_reading(True)
    assert not link.error
