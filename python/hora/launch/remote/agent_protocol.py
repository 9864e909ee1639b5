"""The messages between the launcher and an agent: one JSON object per line, tagged by ``kind``.

From the agent:
    hello: hora version, python, host, identity, address
    checked: errors, address, port, servers (addresses reserved for parameter servers)
    started: slot, pid
    start_failed: reason
    output: slot, fd, data (base64); output_closed: slot, fd
    exited: ranks (slot, exit code, OOM kills and eviction reason of each), has_checkpoint
    result: slot, one chunk of the result of ``hora.run``
    log: text for the user
    cancelled: the agent received a termination signal
    done: survivors (processes that could not be killed)

From the launcher:
    check: the inputs of the host checks
    call: one chunk of the function of ``hora.run``
    start: the job key and the ranks' configuration
    generation: number, hosts (the slots on each), job_id, key
    abort_rendezvous: message (an encoded ``PeerExited``)
    restart: slot; evict: slot, reason
    signal: number; terminate; kill
    shut_down: no rank will be restarted

In both directions:
    rank_message: slot, message (an encoded message of ``hora.membership.launcher_protocol``)
    heartbeat
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from hora.config.env_vars import get_seconds

SERVERS_FLAG = "--servers"  # the agent will run parameter servers
SRUN_FLAG = "--by-srun"  # the agent is a Slurm task
DEFAULT_HEARTBEAT_TIMEOUT_S = 30.0
_LINE_LIMIT_BYTES = 4 << 20
_NOISE_LIMIT_BYTES = 64 << 10
_HEARTBEATS_PER_TIMEOUT = 20.0
_MAX_HEARTBEAT_INTERVAL_S = 5.0


class ProtocolError(Exception):
    """The stream contains something other than a message."""


def heartbeat_timeout(environ: Mapping[str, str]) -> float:
    """Returns the seconds without a message after which the launcher or an agent counts as lost.

    It is ten times the ranks' heartbeat timeout, because ssh and a busy launcher are slower than
    the ranks' own connections. An invalid setting counts as the default; the ranks reject it.
    """
    return 10.0 * get_seconds("HORA_HEARTBEAT_SECONDS", environ)


def short_heartbeat_timeout(timeout_s: float) -> float:
    """Returns the timeout for a host that the ranks of other hosts are already waiting for."""
    return timeout_s / 5.0


def heartbeat_interval(timeout_s: float) -> float:
    """Returns the time between two heartbeats."""
    return min(timeout_s / _HEARTBEATS_PER_TIMEOUT, _MAX_HEARTBEAT_INTERVAL_S)


def encode(kind: str, **fields: Any) -> bytes:
    """Returns the line for one message."""
    return json.dumps({"kind": kind, **fields}).encode() + b"\n"


class MessageReader:
    """Splits a stream into messages. Skips noise, such as a login banner, before the first one."""

    def __init__(self, first_kind: str) -> None:
        self._first_kind = first_kind
        self._has_first = False
        self._pending = b""
        self._noise_bytes = 0
        self.noise = b""  # the last skipped line

    def feed(self, data: bytes) -> list[dict[str, Any]]:
        """Returns the messages that ``data`` completes. Raises ProtocolError."""
        *lines, self._pending = (self._pending + data).split(b"\n")
        if len(self._pending) > _LINE_LIMIT_BYTES:
            raise ProtocolError(f"a line is longer than {_LINE_LIMIT_BYTES} bytes")
        return [message for line in lines if (message := self._parse(line)) is not None]

    def _parse(self, line: bytes) -> dict[str, Any] | None:
        try:
            message = json.loads(line)
            kind = message["kind"]
        except (ValueError, TypeError, KeyError, RecursionError):
            message = kind = None
        if self._has_first:
            if not isinstance(kind, str):
                raise ProtocolError(f"{_excerpt(line)} instead of a message")
            return dict(message)
        if kind == self._first_kind:
            self._has_first = True
            return dict(message)
        self._noise_bytes += len(line)
        self.noise = line or self.noise
        if self._noise_bytes > _NOISE_LIMIT_BYTES:
            raise ProtocolError(f"{_excerpt(line)} and more instead of a message")
        return None


def _excerpt(line: bytes) -> str:
    return repr(line[:60].decode(errors="replace"))
