"""The messages between a launcher and its ranks, and the rendezvous endpoint that they carry.

Each rank inherits one end of a ``SOCK_SEQPACKET`` socket pair. A packet is one JSON object: its key
``type`` names one of the message classes below, and the other keys are the fields of that class.
The rank's side is in csrc/hora/membership/bootstrap/launchers/horarun_launcher.h.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, fields
from typing import Any

from hora.errors import ErrorReason
from hora.membership.topology import Bootstrap, RankTopology

PROTOCOL_VERSION = 4
MESSAGE_LIMIT_BYTES = 64 << 10


@dataclass(frozen=True)
class RendezvousEndpoint:
    """The rendezvous address of one generation, and the key that authenticates its ranks.

    On one host, rank 0 accepts its peers on ``listener``, which the launcher owns until it has sent
    it to rank 0. A multi-host job has a ``store`` ("ip:port") and the allowed ``interfaces``
    instead. ``key`` is sent only over Unix sockets and ssh's standard input: it never appears in
    argv, the environment or ``repr``.
    """

    job_id: str
    key: str = field(repr=False)
    rendezvous: str = ""
    listener: socket.socket | None = None
    store: str = ""
    interfaces: tuple[str, ...] = ()
    generation: int = 1

    @classmethod
    def on_this_host(cls, size: int, job_id: str, key: str, generation: int) -> RendezvousEndpoint:
        """Opens the socket on which rank 0 accepts its ``size - 1`` peers."""
        name = f"hora-{secrets.token_hex(16)}"
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listener.bind("\0" + name)
        listener.listen(size + 16)
        return cls(job_id, key, name, listener, generation=generation)

    @classmethod
    def for_late_join(cls) -> RendezvousEndpoint:
        """Returns an endpoint of generation 0, which tells a late process to request a join."""
        return cls(new_job_id(), new_job_key(), generation=0)

    def closing(self) -> AbstractContextManager[Any]:
        """Returns a context manager that closes the launcher's copy of the listening socket."""
        return self.listener or nullcontext()

    def bootstrap_for(self, topology: RankTopology) -> Bootstrap:
        """Returns the bootstrap information for one rank."""
        listener = self.listener if topology.rank == 0 else None
        return Bootstrap(
            *topology.as_tuple(),
            rendezvous=self.rendezvous,
            key=memoryview(bytes.fromhex(self.key)),
            listen_fd=listener.fileno() if listener else None,
            launcher="horarun",
            job_id=self.job_id,
            store=self.store,
            interfaces=self.interfaces,
            generation=self.generation,
        )


def new_job_id() -> str:
    """Returns a random job id: 8 bytes in hex, not secret."""
    return secrets.token_hex(8)


def new_job_key() -> str:
    """Returns a random job key: 32 bytes in hex, secret."""
    return secrets.token_hex(32)


@dataclass(repr=False, eq=False)
class _Message:
    """The methods of all messages. Generating them for each class would slow ``import hora``."""

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash((type(self), *vars(self).values()))

    def __repr__(self) -> str:
        values = ", ".join(f"{name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({values})"


# --- from a rank to the launcher -----------------------------------------------------------------


@dataclass(repr=False, eq=False)
class JoinRequest(_Message):
    """A request for a rank in the next generation.

    ``generation`` is that of the sender's last ``Assignment``. ``joined`` is whether the sender
    completed the rendezvous of that generation, and has therefore left the group since.
    """

    generation: int
    joined: bool


class CancelJoin(_Message):
    """The sender's ``JoinRequest`` timed out. The launcher replies with the reason."""


class RendezvousComplete(_Message):
    """The sender completed the rendezvous, so no peer is still waiting for the sender."""


class Committed(_Message):
    """The job has made a commit. The launcher repeats this to each process that waits to join."""


class MadeProgress(_Message):
    """The sender committed twice in one generation, so a restart would resume at a later step."""


class TrainingStarted(_Message):
    """The sender has entered ``elastic.run``, so exit status 0 does not mean that it finished."""


class RanksArrived(_Message):
    """All ranks of the generation have entered the sender's call of ``elastic.run``."""


class TrainingFinished(_Message):
    """The sender's ``elastic.run`` has returned."""


class SigtermReceived(_Message):
    """The sender is about to run its handler of SIGTERM."""


class SigtermHandled(_Message):
    """The sender's handler of SIGTERM has returned, and the script continues."""


@dataclass(repr=False, eq=False)
class KeepRanks(_Message):
    """Requests that survivors keep their ranks, even if a new process then becomes rank 0."""

    by_slot: bool = False  # the ranks of a host must also follow the order of its slots


@dataclass(repr=False, eq=False)
class PreloadModules(_Message):
    """A spare for process ``pid`` may import these comma-separated modules in advance."""

    modules: str
    pid: int


@dataclass(repr=False, eq=False)
class PeerUnreachable(_Message):
    """The sender cannot connect to ``rank``."""

    rank: int


@dataclass(repr=False, eq=False)
class Failure(_Message):
    """The sender is itself at fault, and exits with ``exit_code`` once its threads finish."""

    exit_code: int


@dataclass(repr=False, eq=False)
class SecondaryFailure(_Message):
    """The sender fails because of other ``ranks`` of its generation (empty if unknown).

    ``reason`` is the ``ErrorReason`` of the sender's exception.
    """

    ranks: tuple[int, ...] = ()
    reason: int = ErrorReason.UNSPECIFIED


# --- from the launcher to a rank -----------------------------------------------------------------


@dataclass(repr=False, eq=False)
class Assignment(_Message):
    """The receiver's rank in a generation: the first message, and a reply to ``JoinRequest``."""

    bootstrap: Bootstrap


class RetryRendezvous(_Message):
    """A reply to ``JoinRequest``: the current generation can still form, so retry there."""


class Released(_Message):
    """A reply to ``JoinRequest``: the job continues without the receiver."""


@dataclass(repr=False, eq=False)
class JobFailed(_Message):
    """A reply to ``JoinRequest``: a rank failed and the job is not elastic."""

    description: str


@dataclass(repr=False, eq=False)
class RanksMissing(_Message):
    """A reply to ``CancelJoin``: the described ranks have neither asked to join nor exited."""

    description: str


@dataclass(repr=False, eq=False)
class TooFewRanks(_Message):
    """A reply to ``CancelJoin``: fewer ranks are available than the elastic job needs."""

    available: int
    min_size: int


class MembershipChanged(_Message):
    """A notification that processes wait to join or leave, so the ranks should re-rendezvous."""


@dataclass(repr=False, eq=False)
class PeerExited(_Message):
    """A notification that ``rank`` exited or left, so a pending rendezvous cannot complete."""

    rank: int
    description: str


Message = (
    JoinRequest
    | CancelJoin
    | RendezvousComplete
    | MadeProgress
    | KeepRanks
    | PreloadModules
    | PeerUnreachable
    | Failure
    | SecondaryFailure
    | Assignment
    | RetryRendezvous
    | Released
    | JobFailed
    | RanksMissing
    | TooFewRanks
    | MembershipChanged
    | PeerExited
    | Committed
    | TrainingStarted
    | RanksArrived
    | TrainingFinished
    | SigtermReceived
    | SigtermHandled
)

_CLASSES = {cls.__name__: cls for cls in Message.__args__}
_VALIDATORS: dict[object, Callable[[Any], bool]] = {  # keyed by field annotation
    "int": lambda value: isinstance(value, int) and not isinstance(value, bool),
    "bool": lambda value: type(value) is bool,
    "str": lambda value: type(value) is str,
    "tuple[int, ...]": lambda value: type(value) is tuple and all(type(n) is int for n in value),
}


def encode(message: Message) -> bytes:
    """Returns the packet for ``message``."""
    values = _bootstrap_fields(message) if isinstance(message, Assignment) else vars(message)
    return json.dumps({"type": type(message).__name__, **values}).encode()


def decode(packet: bytes) -> Message:
    """Returns the message in ``packet``. Only the core decodes an ``Assignment``.

    Raises ValueError for an invalid packet. The error never quotes the packet, which may contain
    the job key.
    """
    with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError, RecursionError):
        items = json.loads(packet).items()
        values = {name: tuple(value) if type(value) is list else value for name, value in items}
        message: Message = _CLASSES[values.pop("type")](**values)
        if all(_VALIDATORS[item.type](getattr(message, item.name)) for item in fields(message)):
            return message
    raise ValueError(f"invalid launcher message (expected protocol version {PROTOCOL_VERSION})")


def send_message(channel: socket.socket, message: Message) -> None:
    """Sends ``message``, with the listening socket if it assigns rank 0. Raises OSError.

    A message is much smaller than the socket buffer, so sending to an empty socket never blocks.
    """
    listen_fd = message.bootstrap.listen_fd if isinstance(message, Assignment) else None
    socket.send_fds(channel, [encode(message)], [] if listen_fd is None else [listen_fd])


def _bootstrap_fields(message: Assignment) -> dict[str, Any]:
    bootstrap = message.bootstrap
    values = {item.name: getattr(bootstrap, item.name) for item in fields(bootstrap)}
    del values["host"], values["hosts"], values["launcher"], values["listen_fd"]
    return {**values, "version": PROTOCOL_VERSION, "key": bootstrap.key.hex()}
