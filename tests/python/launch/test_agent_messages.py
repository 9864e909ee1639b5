"""The encoding and the validation of the messages between the launcher and an agent."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import get_args

import pytest
from hora.launch.elastic.generations import Generation
from hora.launch.remote import agent_messages as m
from hora.launch.remote.agent_protocol import HeartbeatTimeouts, ProtocolError, encode
from hora.membership import launcher_protocol as protocol

SECRET = "s3cr3t"
KEY = m.JobKey("id", SECRET)
VARIABLES = m.Variables({"TOKEN": SECRET}, {"LANG": "\udcff"}, {"GIVEN": SECRET})
FROM_AGENT = [
    m.Hello("1.0", "/bin/python", "10.0.0.2", "boot/1"),
    m.Checked(["error"], ["warning"], {"train.py": "ab"}, m.Offers("h:1", ["h:2"], "h:3", "h:4")),
    m.Started(3, 77),
    m.StartFailed("reason"),
    m.SlotsRefused([4, 5], "reason"),
    m.Output(3, 1, bytes(range(256))),
    m.OutputClosed(3, 2),
    m.ResultChunk(3, b""),
    m.Exited([m.RankExit(3, -9, 1, "reason")], has_checkpoint=True),
    m.Probed(2, ["h1"]),
    m.Log("two\nlines"),
    m.Stopped(),
    m.Cancelled(),
    m.Done(""),
    m.RankMessage(3, protocol.SecondaryFailure((1, 2))),
    m.Heartbeat(),
]
FROM_LAUNCHER = [
    m.Check(["sh"], "/", ["a"], ["b"], VARIABLES, "", [], 30, HeartbeatTimeouts(), True, False, 0),
    m.CallChunk(b"\0"),
    m.Start(
        1, m.Placement("h", 1, [2], [2, 1], False, 1), KEY, "h:1", True, 0.5, False, [], SECRET
    ),
    m.NewGeneration(Generation(2, ((0,), (), (3, 2)), (2, 0)), KEY, "h:1", hosts_store=True),
    m.AbortRendezvous(protocol.PeerExited(1, "rank 1 exited")),
    m.Probe(2, {"h1": "h:1"}, 30.0),
    m.AddSlots([4], [3, 2]),
    m.Restart(3),
    m.Evict(3, "reason"),
    m.Stop(),
    m.Signal(15),
    m.Terminate(),
    m.Kill(),
    m.ShutDown(),
    m.RankMessage(3, protocol.Released()),
    m.Heartbeat(),
]


def line_of(message) -> dict:
    return json.loads(encode(m.kind_of(message), **m.fields_of(message)))


@pytest.mark.parametrize(
    ("examples", "union", "decode"),
    [
        (FROM_AGENT, m.FromAgent, m.decode_from_agent),
        (FROM_LAUNCHER, m.FromLauncher, m.decode_from_launcher),
    ],
    ids=["agent", "launcher"],
)
def test_every_message_survives_a_round_trip(examples, union, decode):
    assert set(map(type, examples)) == set(get_args(union))
    for message in examples:
        decoded = decode(line_of(message))
        assert decoded == message
        assert line_of(decoded) == line_of(message)  # equality ignores the order of a generation


def test_hello_of_another_release_is_decoded():
    line = {"kind": "hello", "hora": "0.4.0", "python": "py", "host": "h2", "address": ""}
    assert m.decode_from_agent(line) == m.Hello("0.4.0", "py", "")


@pytest.mark.parametrize(
    "line",
    [
        {"kind": "unknown"},
        {"kind": "kill"},
        {"kind": "started", "slot": 0},
        {"kind": "started", "slot": "0", "pid": 1},
        {"kind": "started", "slot": True, "pid": 1},
        {"kind": "probed", "number": 1, "unreachable": "h1"},
        {"kind": "exited", "ranks": [[0, 0, 0, ""]], "has_checkpoint": False},
        {"kind": "output", "slot": 0, "fd": 1, "data": "a"},
        {"kind": "rank_message", "slot": 0, "message": "{}"},
    ],
)
def test_invalid_message_is_rejected(line):
    with pytest.raises(ProtocolError, match=r"^an invalid message$"):
        m.decode_from_agent(line)


def test_no_repr_shows_a_key_or_the_value_of_a_variable():
    assert SECRET not in repr(FROM_LAUNCHER)


def test_design_page_lists_every_message():
    page = (Path(__file__).parents[3] / "docs/concepts/launcher.md").read_text()
    table = page.split("## Messages")[1].split("##")[0]
    names = {cls.__name__ for cls in get_args(m.FromAgent | m.FromLauncher)}
    assert set(re.findall(r"`([A-Z]\w+)`", table)) == names
