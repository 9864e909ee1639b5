"""The framing and the timeouts of the connection between the launcher and an agent.

Each line is one JSON object, tagged by ``kind``. ``agent_messages`` defines the messages.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from hora.config.env_vars import VARIABLES, get_seconds

SERVERS_FLAG = "--servers"  # the agent will run parameter servers
SRUN_FLAG = "--by-srun"  # the agent is a Slurm task
_HEARTBEAT = "HORA_HEARTBEAT_SECONDS"
_LINE_LIMIT_BYTES = 4 << 20
_MESSAGE_START = b'{"kind": '
_HEARTBEATS_PER_TIMEOUT = 20.0
_MAX_HEARTBEAT_INTERVAL_S = 1.5


class ProtocolError(Exception):
    """The stream contains something other than a message."""


@dataclass(frozen=True)
class HeartbeatTimeouts:
    """The seconds of silence after which an agent or the launcher counts as lost.

    By default there is no limit, so only a closed connection ends the job.
    """

    agent_s: float = math.inf
    starting_agent_s: float = math.inf  # none of its ranks has completed a rendezvous
    awaited_agent_s: float = math.inf  # the ranks of other hosts wait for it to rejoin
    launcher_s: float = math.inf

    @classmethod
    def of_job(cls, environ: Mapping[str, str], is_elastic: bool) -> HeartbeatTimeouts:
        """Returns the timeouts of a job. An invalid setting is ignored; the ranks reject it."""
        rank_s = get_seconds(_HEARTBEAT, environ)
        try:
            VARIABLES[_HEARTBEAT].read(environ.get(_HEARTBEAT, ""))
        except ValueError:
            start_s = max(rank_s, get_seconds("HORA_START_TIMEOUT_SECONDS", environ))
            # The job can continue without a host, but not without its launcher.
            return cls(rank_s, start_s, rank_s, max(10 * rank_s, start_s)) if is_elastic else cls()
        # An explicit timeout may be too short for ssh and a busy launcher.
        return cls(10 * rank_s, 10 * rank_s, 2 * rank_s, 10 * rank_s)

    @property
    def interval_s(self) -> float:
        """The time between two heartbeats."""
        return min(self.agent_s / _HEARTBEATS_PER_TIMEOUT, _MAX_HEARTBEAT_INTERVAL_S)


def encode(kind: str, **fields: Any) -> bytes:
    """Returns the line for one message."""
    return json.dumps({"kind": kind, **fields}).encode() + b"\n"


class MessageReader:
    """Splits a stream into messages, and skips the noise before and between them.

    The login shell and its background processes share the agent's stdout. Their output need not end
    with a newline, so a message may start in the middle of a line.
    """

    def __init__(self, first_kind: str) -> None:
        self._first_start = _MESSAGE_START + json.dumps(first_kind).encode()
        self._has_first = False
        self._pending = b""
        self.noise = b""  # the last line that was skipped before the first message

    def feed(self, data: bytes) -> list[dict[str, Any]]:
        """Returns the messages that ``data`` completes. Raises ProtocolError."""
        *lines, self._pending = (self._pending + data).split(b"\n")
        messages = [message for line in lines if (message := self._parse(line)) is not None]
        if len(self._pending) > _LINE_LIMIT_BYTES:
            start = self._find_start(self._pending)
            self._pending = self._pending[start if start >= 0 else -len(self._first_start) :]
        if len(self._pending) > _LINE_LIMIT_BYTES:
            raise ProtocolError(f"a line is longer than {_LINE_LIMIT_BYTES} bytes")
        return messages

    def _find_start(self, line: bytes) -> int:
        return line.find(_MESSAGE_START if self._has_first else self._first_start)

    def _parse(self, line: bytes) -> dict[str, Any] | None:
        start = self._find_start(line)
        if start < 0 and not self._has_first:
            self.noise = line or self.noise
            return None
        if start < 0 and not line.endswith(b"}"):  # otherwise, noise may have split a message
            return None
        try:
            message = json.loads(line[max(start, 0) :])
            kind = message["kind"]
        except (ValueError, KeyError, RecursionError):
            kind = None
        if not isinstance(kind, str):
            raise ProtocolError(f"{_excerpt(line)} instead of a message")
        self._has_first = True
        return dict(message)


def _excerpt(line: bytes) -> str:
    return repr(line[:60].decode(errors="replace"))
