"""What horarun tells a rank: its place, where the ranks meet and the key, once for each generation.

The launcher sends a ``Bootstrap`` as one JSON message over a socket that the rank has inherited.
Rank 0's listener travels with it.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import socket
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from hora.errors import UsageError
from hora.membership.topology import MAX_SIZE, Bootstrap, Place, keep_key, open_listener

DOCUMENT_VERSION = 3
MESSAGE_LIMIT_BYTES = 64 << 10
_APART = ("launcher", "listen_fd", "key")  # known, sent beside the document, sent as text
_FIELDS = tuple(one.name for one in fields(Bootstrap) if one.name not in _APART)


ENDED_EARLY = "before all ranks had met"  # in what ranks hear of one that is gone


@dataclass(frozen=True)
class MeetingPoint:
    """Where the ranks of one generation meet, and the secret by which they know each other.

    On one host, ``listener`` is the socket on which rank 0 accepts the others; the launcher owns it
    until it has sent it to rank 0. Several hosts have a ``store`` ("ip:port") instead, and the
    ``interfaces`` they may use. ``key`` travels through sockets of one host and ssh's standard
    input and nowhere else: not in argv, not in the environment, not in ``repr``.
    """

    job_id: str
    key: str = field(repr=False)
    rendezvous: str = ""
    listener: socket.socket | None = None
    store: str = ""
    interfaces: tuple[str, ...] = ()
    generation: int = 1

    @classmethod
    def on_this_host(
        cls, size: int, job_id: str = "", key: str = "", generation: int = 1
    ) -> MeetingPoint:
        """Opens the listening socket; draws a fresh id and key unless they are given."""
        job_id, key = job_id or draw_id(), key or draw_key()
        return cls(job_id, key, *open_listener(size), generation=generation)

    @classmethod
    def at_the_door(cls) -> MeetingPoint:
        """For who is started while the others are together: it has to ask for their next group."""
        return cls(draw_id(), draw_key(), generation=0)

    def closing(self) -> AbstractContextManager[Any]:
        """A context at whose end the launcher lets go of the listening socket."""
        return self.listener or nullcontext()

    def seen_from(self, place: Place) -> Bootstrap:
        """What the rank at this place has to know."""
        numbers = asdict(place)
        del numbers["host"]
        listener = self.listener if place.rank == 0 else None
        return Bootstrap(
            **numbers, rendezvous=self.rendezvous, key=memoryview(bytes.fromhex(self.key)),
            listen_fd=listener.fileno() if listener else None, launcher="horarun",
            job_id=self.job_id, store=self.store, interfaces=self.interfaces,
            generation=self.generation,
        )  # fmt: skip


def is_job_id(word: str) -> bool:
    """Whether a job may be called so: it becomes part of the names of files."""
    return re.fullmatch("[A-Za-z0-9_-]{1,64}", word) is not None


def draw_id() -> str:
    """A fresh job id: public, 8 bytes in hex."""
    return secrets.token_hex(8)


def draw_key() -> str:
    """A fresh job key: secret, 32 bytes in hex."""
    return secrets.token_hex(32)


def send_document(channel: socket.socket, told: Bootstrap) -> None:
    """Sends it with the listener, if there is one. Raises OSError.

    It is far below what an empty socket holds, so that sending it never blocks.
    """
    words = {name: getattr(told, name) for name in _FIELDS}
    document = {"version": DOCUMENT_VERSION, **words, "key": told.key.hex()}
    passed = [] if told.listen_fd is None else [told.listen_fd]
    socket.send_fds(channel, [json.dumps(document).encode()], passed)


def read_document(message: bytes, listen_fd: int | None) -> Bootstrap:
    """Checks every field; owns the descriptor from now on. Raises UsageError.

    No error repeats the document, because it holds the job key.
    """
    try:
        told = json.loads(message)
        version = told.pop("version")
        key = keep_key(bytes.fromhex(told.pop("key")))
        told["interfaces"] = tuple(told["interfaces"])
        found = Bootstrap(**told, key=key, listen_fd=listen_fd, launcher="horarun")
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        version = found = None
    if version == DOCUMENT_VERSION and found and _is_consistent(found):
        return found
    if listen_fd is not None:
        with contextlib.suppress(OSError):
            os.close(listen_fd)
    raise UsageError(
        f"what horarun tells this rank is not something this hora understands (version "
        f"{DOCUMENT_VERSION}): are horarun and the rank's hora of the same version?"
    )


def _is_consistent(found: Bootstrap) -> bool:
    pairs = (
        (found.rank, found.size),
        (found.local_rank, found.local_size),
        (found.cross_rank, found.cross_size),
    )
    return (
        all(type(r) is int and type(n) is int and 0 <= r < n <= MAX_SIZE for r, n in pairs)
        and type(found.generation) is int
        and isinstance(found.rendezvous, str)
        and isinstance(found.job_id, str)
        and len(found.key) == 32
        and isinstance(found.store, str)
        and all(isinstance(interface, str) for interface in found.interfaces)
        and not (found.store and found.rendezvous)
    )
