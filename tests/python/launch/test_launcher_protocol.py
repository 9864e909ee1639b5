"""Encoding and validation of the messages between the launcher and its ranks."""

from __future__ import annotations

import pytest
from hora.errors import ErrorReason
from hora.membership import launcher_protocol as protocol


@pytest.mark.parametrize(
    "message",
    [
        protocol.JoinRequest(3, joined=True),
        protocol.CancelJoin(),
        protocol.SecondaryFailure((1, 3), ErrorReason.NEVER_SUBMITTED),
        protocol.TooFewRanks(2, 3),
        protocol.PeerExited(1, 'text that resembles {"type": "Released"}'),
    ],
    ids=lambda message: type(message).__name__,
)
def test_message_survives_a_round_trip(message):
    assert protocol.decode(protocol.encode(message)) == message


@pytest.mark.parametrize(
    "packet",
    [
        b"",
        b"{}",
        b'{"type": "Unknown"}',
        b'{"type": ["CancelJoin"]}',
        b'{"type": "CancelJoin", "extra": 1}',
        b'{"type": "JoinRequest", "generation": 1}',
        b'{"type": "JoinRequest", "generation": "1", "joined": true}',
        b'{"type": "Failure", "exit_code": true}',
        b'{"type": "SecondaryFailure", "ranks": ["1"]}',
    ],
)
def test_invalid_packet_is_rejected(packet):
    with pytest.raises(ValueError, match="invalid launcher message"):
        protocol.decode(packet)
