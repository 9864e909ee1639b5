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
    MessageReader,
    ProtocolError,
    encode,
    heartbeat_interval,
    heartbeat_timeout,
)
from launched import DEADLINE_S, wait_until_gone


def test_reader_reassembles_split_messages():
    reader = MessageReader("hello")
    stream = encode("hello", hora="1") + encode("output", data="a\nb") + encode("heartbeat")
    got = [message for byte in stream for message in reader.feed(bytes([byte]))]
    assert [message["kind"] for message in got] == ["hello", "output", "heartbeat"]
    assert got[1]["data"] == "a\nb"


def test_noise_is_skipped_only_before_the_first_message():
    reader = MessageReader("hello")
    assert reader.feed(b"Welcome\n[1, 2]\n{}\nnull\n\xff\n" + encode("heartbeat")) == []
    assert len(reader.feed(encode("hello"))) == 1
    with pytest.raises(ProtocolError, match="'Welcome' instead of a message"):
        reader.feed(b"Welcome\n")


@pytest.mark.parametrize("line", [b"{}", b"[]", b'{"kind": 3}', b"[" * 9999, b"\xff", b""])
def test_invalid_line_is_rejected(line):
    reader = MessageReader("hello")
    reader.feed(encode("hello"))
    with pytest.raises(ProtocolError):
        reader.feed(line + b"\n")


def test_overlong_line_is_rejected():
    with pytest.raises(ProtocolError, match="a line is longer than"):
        MessageReader("hello").feed(b"x" * (5 << 20))


@pytest.fixture
def connect():
    selector = selectors.DefaultSelector()
    links = []

    def connect(
        code: str, heartbeat_timeout_s: float = 30
    ) -> tuple[AgentLink, list[dict], selectors.BaseSelector]:
        received: list[dict] = []
        link = AgentLink(
            [sys.executable, "-c", code], selector, received.append, heartbeat_timeout_s
        )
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
    ("heartbeat", "timeout_s"), [(None, 30), ("1", 10), ("0.2", 2), ("soon", 30), ("-1", 30)]
)
def test_timeout_is_derived_from_the_heartbeat_setting(heartbeat, timeout_s):
    environ = {} if heartbeat is None else {"HORA_HEARTBEAT_SECONDS": heartbeat}
    assert heartbeat_timeout(environ) == timeout_s
    assert 0 < heartbeat_interval(timeout_s) <= timeout_s / 6


@pytest.mark.parametrize(("timeout_s", "is_awaited"), [(0.5, False), (2.5, True)])
def test_link_sends_heartbeats_and_times_out(connect, timeout_s, is_awaited):
    code = """
import sys
print('{"kind": "hello"}', flush=True)
line = sys.stdin.readline()
print('{"kind": "got", "line": ' + line.strip() + '}', flush=True)
sys.stdin.read()
"""
    link, received, selector = connect(code, heartbeat_timeout_s=timeout_s)

    def has_timed_out() -> bool:
        link.tick(is_awaited)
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
    link.tick()
    link.set_reading(True)
    assert not link.error
