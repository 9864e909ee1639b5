"""How ranks agree where to meet when no launcher told them: rank 0 decides, the others read it.

On one host rank 0 listens on a Unix socket; over several hosts its process has the store. Notices
(in torchrun's store, or in files) carry the words between the ranks.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import json
import os
import secrets
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from hora.errors import HoraError, UsageError
from hora.membership.rendezvous.bootstrap_store import RANK, HostEntry, Notices, ToldError
from hora.membership.rendezvous.error_watcher import ProblemWatch
from hora.membership.rendezvous.file_store import this_machine
from hora.membership.rendezvous.local_error_store import LocalNotices
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import (
    LOOPBACK,
    StoreHost,
    choose_address,
    endpoint,
    configured_interfaces,
    needs_store,
    resolve,
)
from hora.membership.topology import Bootstrap, HostLayout, Position, protect_key, open_listener

_LINGER_S = 1.0
_JOB_CHECK = b"hora job check"


class Kept:
    """What a rank keeps: the notices until all have met, and the store, if it has it, for ever."""

    def __init__(
        self, notices: Notices, local: LocalNotices, store: StoreHost | None, watch: ProblemWatch
    ) -> None:
        self._notices = notices
        self._local_notices = local
        self._store = store
        self._watch = watch

    def leave_problem(self, text: str) -> None:
        """For ranks that come late, and find nobody where the others met."""
        self._notices.leave_problem(text)

    def problem(self) -> str:
        """What some rank has left in this way; raises what ``Notices`` raise."""
        return self._notices.problem()

    def have_met(self) -> None:
        """Takes down what was only there for the meeting."""
        self._watch.close()
        self._notices.clear()
        self._local_notices.clear()

    def close(self) -> None:
        """The group is over."""
        if self._store:
            self._store.close()


def this_network() -> str:
    """What ranks must share to meet on a socket of their host and to read each other's memory."""
    return f"{this_machine()}/{os.stat('/proc/self/ns/net').st_ino}"


def find_host(position: Position, notices: Notices) -> Position:
    """The same with this rank's place on its host, where the launcher has not told it."""
    if position.local_size:
        return position
    here = this_network()
    notices.add_host(HostEntry(position.rank, 1, here), RANK)
    found = notices.hosts(position.size, RANK)
    together = sorted(other.rank for other in found if other.name == here)
    return replace(position, local_rank=together.index(position.rank), local_size=len(together))


def meet(
    position: Position,
    notices: Notices,
    local: LocalNotices,
    environ: Mapping[str, str],
    key: bytes | None = None,
) -> tuple[Bootstrap, Kept]:
    """Returns this rank's bootstrap and what has to live as long as the job.

    ``key``: of ranks that have one already; a file's goes before it. Then the notices hold none.

    Raises UsageError on every rank when the ranks are not numbered host by host, or one of them
    finds that it cannot join; HoraError when the others do not come before their deadline.
    """
    with _telling(notices, position):
        if position.problem:
            raise UsageError(position.problem)
        key = _given_key(environ) or key
    return _meet(position, notices, local, environ, key)


def _meet(
    position: Position,
    notices: Notices,
    local: LocalNotices,
    environ: Mapping[str, str],
    key: bytes | None,
) -> tuple[Bootstrap, Kept]:
    if not position.is_on_one_host and position.local_rank == 0:
        notices.add_host(HostEntry(position.rank, position.local_size, socket.gethostname()))
    store: StoreHost | None = None
    listen_fd = None
    if position.rank == 0:
        words, listen_fd, store = _decide(position, notices, environ, key)
        if problem := words.get("problem"):
            notices.leave_problem(problem)
            time.sleep(_LINGER_S)  # they may end with this process, and the others look rarely
            raise ToldError(problem)
        notices.publish(json.dumps(words))
    else:
        words = _parse(notices.read())
        if left := notices.problem():  # then rank 0 may be where it says no more
            raise ToldError(left)
    with _telling(notices, position):
        found = _bootstrap(position, words, key, listen_fd, environ)
    # The others may have gone on to where it says by now, and look at the notices no more. One rank
    # does so for all; but only those of a host know what is left to them alone.
    look = notices.problem if position.rank == 0 else local.problem
    return found, Kept(notices, local, store, ProblemWatch(found, look, notices.clear))


@contextlib.contextmanager
def _telling(notices: Notices, position: Position) -> Iterator[None]:
    """Whatever this rank finds wrong with itself, all others hear of."""
    try:
        yield
    except UsageError as error:
        where = f"rank {position.rank} on {socket.gethostname()}"
        with contextlib.suppress(OSError, RuntimeError):  # then they wait in vain
            notices.leave_problem(f"{where} cannot join: {error}")
        raise


def _given_key(environ: Mapping[str, str]) -> bytes | None:
    path = environ.get(SECRET_FILE)
    return bytes.fromhex(read_secret(Path(path)).key) if path else None


def _check_of(key: bytes) -> str:
    """Tells keys apart, and nothing of them."""
    return hmac.new(key, _JOB_CHECK, hashlib.sha256).hexdigest()[:16]


def _decide(
    position: Position, notices: Notices, environ: Mapping[str, str], key: bytes | None
) -> tuple[dict[str, Any], int | None, StoreHost | None]:
    """What rank 0 tells the others, its listening socket, and the store."""
    drawn = secrets.token_bytes(32)
    job_id = secrets.token_hex(8)
    words: dict[str, Any] = {"job_id": job_id, "name": "", "store": ""}
    words["check"] = _check_of(key or drawn)
    if key is None:
        words["key"] = drawn.hex()
    hosts = [HostEntry(0, position.size, LOOPBACK)]
    if position.is_on_one_host and not needs_store(environ):
        words["sizes"] = [position.size]
        words["name"], listener = open_listener(position.size)
        return words, listener.detach(), None
    if not position.is_on_one_host:
        hosts = sorted(notices.hosts(position.size), key=lambda host: host.rank)
    words["sizes"] = [host.size for host in hosts]
    if problem := _numbering_problem(position, hosts):
        return {"problem": problem}, None, None
    try:
        store = open_store(hosts[-1].address or hosts[-1].name, job_id, key or drawn, environ)
    except HoraError as error:
        return {"problem": f"rank 0 cannot open the job's store: {error}"}, None, None
    words["store"] = store.address
    if key is None and position.launcher == "torchrun" and not position.is_on_one_host:
        print(
            "hora: the job's key travels through torchrun's store, which everybody who reaches "
            f"MASTER_PORT can read; {SECRET_FILE} on all hosts names a file with one of your own",
            file=sys.stderr, flush=True,
        )  # fmt: skip
    where = f"{position.size} ranks on {len(hosts)} hosts" if len(hosts) > 1 else "one host"
    if position.launcher != "c10d":  # a script may make many groups
        print(f"hora: {where}; the store listens on {store.address}", file=sys.stderr, flush=True)
    return words, None, store


def _numbering_problem(position: Position, hosts: list[HostEntry]) -> str:
    """Why these hosts cannot form a job; "" when they can."""
    first = 0
    for host in hosts:
        if host.rank != first:
            found = ", ".join(f"{one.name} from rank {one.rank}: {one.size}" for one in hosts)
            return (
                f"ranks must be numbered host by host, all of one host before the next ({found}): "
                f"{position.how_by_host}"
            )
        first += host.size
    return ""


def open_store(peer: str, job_id: str, key: bytes, environ: Mapping[str, str]) -> Any:
    """The store, on the address from which this host speaks to ``peer``, or the one asked for."""
    interfaces = configured_interfaces(environ)
    towards = "127.0.0.1" if interfaces else resolve(peer)
    address = choose_address(interfaces, towards)
    return StoreHost(endpoint(address, 0), job_id, key.hex())


def _parse(text: str) -> dict[str, Any]:
    try:
        words = json.loads(text)
        is_sound = all(
            isinstance(words[name], str) for name in ("job_id", "name", "store", "check")
        ) and all(type(size) is int and size > 0 for size in words["sizes"])
    except (ValueError, KeyError, TypeError, RecursionError):
        is_sound = False
    if not is_sound:
        raise UsageError("what rank 0 says is not understood: has it the same version of hora?")
    return dict(words)


def _bootstrap(
    position: Position,
    words: Mapping[str, Any],
    key: bytes | None,
    listen_fd: int | None,
    environ: Mapping[str, str],
) -> Bootstrap:
    if key is None:
        try:
            key = bytes.fromhex(words["key"])
        except (KeyError, ValueError, TypeError):
            key = b""
    if len(key) != 32:
        raise UsageError(
            f"rank 0 tells no key, as it has one from {SECRET_FILE} or horarun, but this rank has "
            f"none: set {SECRET_FILE} on all ranks"
        )
    if not hmac.compare_digest(_check_of(key), words["check"]):
        who = f"{SECRET_FILE}={environ[SECRET_FILE]}" if SECRET_FILE in environ else "horarun's job"
        raise UsageError(
            f"{who} holds another key here than rank 0 has: set {SECRET_FILE} to the same file, or "
            "a copy of it, on all hosts"
        )
    placement = HostLayout(tuple(words["sizes"]))
    if placement.size != position.size:
        raise UsageError(
            f"rank {position.rank} was started as one of {position.size} ranks, rank 0 as one of "
            f"{placement.size}: all must be told the same number"
        )
    place = placement.place(position.rank)
    if (place.local_rank, place.local_size) != (position.local_rank, position.local_size):
        raise UsageError(
            f"rank {position.rank} is number {position.local_rank} of {position.local_size} on its "
            f"host, but would be {place.local_rank} of {place.local_size} if ranks were numbered "
            f"host by host, as they must: {position.how_by_host}"
        )
    numbers = asdict(place)
    del numbers["host"]
    return Bootstrap(
        **numbers, rendezvous=words["name"], key=protect_key(key), listen_fd=listen_fd,
        launcher=position.launcher, job_id=words["job_id"], store=words["store"],
        interfaces=configured_interfaces(environ) if words["store"] else (),
    )  # fmt: skip
