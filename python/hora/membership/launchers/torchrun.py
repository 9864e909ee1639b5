"""Under torchrun: the ranks agree through its store, which is not authenticated."""

from __future__ import annotations

import contextlib
import importlib
import json
import socket
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from datetime import timedelta
from typing import Any

from hora.errors import HoraError, PeerFailedError, UsageError
from hora.membership.rendezvous.bootstrap_store import HOST, HostEntry, ToldError
from hora.membership.rendezvous.local_error_store import LocalNotices
from hora.membership.rendezvous.rendezvous import Kept, find_host, meet
from hora.membership.topology import (
    MAX_SIZE,
    Bootstrap,
    Position,
    alone,
    read_position,
    require_all,
    whole_number,
)

_PLACE_IN_JOB, _OF_HOSTS = ("RANK", "WORLD_SIZE"), ("LOCAL_RANK", "LOCAL_WORLD_SIZE")
PLACE = (*_PLACE_IN_JOB, *_OF_HOSTS)
_MASTER = ("MASTER_ADDR", "MASTER_PORT")
_ALL = (*PLACE, *_MASTER)
_RUN, _RESTARTS = "TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT"
_AGENT_STORE = "TORCHELASTIC_USE_AGENT_STORE"
_NODES = "GROUP_WORLD_SIZE"
SOURCES = (*_ALL, _RUN, _RESTARTS, _AGENT_STORE, _NODES)
_SILENT_S = 2.0
# torchrun has its store before it starts the ranks: where nobody listens, nobody will.
_AGENT_LIMIT_S = 3.0
_ATTEMPT_S = 3.0
_FIRST_LOOK_S = 0.005
_LOOK_EVERY_S = 0.1
_MESSAGE_S = 1.0
_HOW_BY_HOST = "start one torchrun on each host, which numbers them so"


def is_torchrun(environ: Mapping[str, str]) -> bool:
    """Whether torchrun's variables are there; MASTER_ADDR alone is somebody else's."""
    return any(name in environ for name in PLACE)


def is_below_torchrun(environ: Mapping[str, str]) -> bool:
    """Whether it is torchrun itself, and nobody else who sets the same variables."""
    return _RUN in environ


def from_torchrun(environ: Mapping[str, str], timeout: float) -> tuple[Bootstrap, Kept | None]:
    """Returns the bootstrap and what to keep with it. Blocks for at most ``timeout``.

    Raises UsageError for a bad variable, PeerFailedError when the ranks do not meet.
    """
    given = {name: environ[name] for name in PLACE if name in environ}
    is_pair = given == {"RANK": "0", "WORLD_SIZE": "1"} and not any(
        one in environ for one in _MASTER
    )
    if given == {"WORLD_SIZE": "1"} or is_pair:  # left over from somewhere
        return alone("none"), None
    # Who starts ranks for env:// alone, as PyTorchJob does, says nothing of hosts.
    says_hosts = any(name in environ for name in _OF_HOSTS)
    who = "torchrun and horarun each"
    require_all(environ, _ALL if says_hosts else (*_PLACE_IN_JOB, *_MASTER), who)
    local = _local_notices(environ)
    try:
        address, port = _master(environ)
        position = _position(environ)
        if position.size > 1:
            local.check(_where(environ))
    except UsageError as error:
        with contextlib.suppress(OSError, RuntimeError, ImportError):
            leave_problem(environ, f"a process on {socket.gethostname()} cannot join: {error}")
        raise
    rank, size = position.rank, position.size
    if size == 1:
        return alone("torchrun"), None
    has_agent = environ.get(_AGENT_STORE) == "True"
    try:
        store = _open_store(
            address, port, size, is_host=rank == 0 and not has_agent, timeout=timeout,
            has_agent=has_agent, elsewhere=local.problem,
        )  # fmt: skip
        notices = TorchNotices(store, environ, timeout, local.problem)
        position = find_host(position, notices)
        return meet(position, notices, local, environ)
    except ImportError as error:
        raise UsageError(f"RANK={rank} is set, but torch cannot be imported: {error}") from error
    except HoraError:
        raise
    except RuntimeError as error:
        problem = (
            f"rank {rank} of {size} could not meet the others at MASTER_ADDR:MASTER_PORT="
            f"{address}:{port} within {timeout:g} s: {str(error).splitlines()[0]}"
        )
        local.leave_problem(f"a process on {socket.gethostname()} cannot join: {problem}")
        raise PeerFailedError(problem) from error


def leave_problem(environ: Mapping[str, str], text: str) -> None:
    """Says through torch's store, if it is there, why this process will not join the others.

    Raises UsageError, OSError, RuntimeError or ImportError when it cannot.
    """
    _local_notices(environ).leave_problem(text)
    address, port = _master(environ)
    socket.create_connection((address, port), timeout=_MESSAGE_S).close()
    store = _open_store(address, port, 1, is_host=False, timeout=_MESSAGE_S, has_agent=True)
    TorchNotices(store, environ, _MESSAGE_S).leave_problem(text)


def _position(environ: Mapping[str, str]) -> Position:
    given = PLACE if any(name in environ for name in _OF_HOSTS) else _PLACE_IN_JOB
    position = read_position(environ, given, "torchrun", _HOW_BY_HOST)
    nodes = whole_number(_NODES, environ.get(_NODES, "1"), 1, MAX_SIZE)
    if nodes > position.size:
        raise UsageError(
            f"WORLD_SIZE={position.size} with {_NODES}={nodes}: torchrun starts at least one rank "
            "on each node"
        )
    return position


def _local_notices(environ: Mapping[str, str]) -> LocalNotices:
    """Those who may have been told something else by mistake, and not on purpose."""
    if _RUN not in environ or environ.get("WORLD_SIZE") == "1":
        return LocalNotices(0)
    words = [environ.get(_RESTARTS, "0")]
    if environ.get(_AGENT_STORE) != "True":  # a script may split its ranks into groups
        words += [environ.get(name, "") for name in _MASTER]
    return LocalNotices.of_torchrun("/".join(words))


def _where(environ: Mapping[str, str]) -> str:
    """All that makes ranks find each other."""
    return ", ".join(f"{name}={environ[name]}" for name in (*_MASTER, _RUN) if name in environ)


def _master(environ: Mapping[str, str]) -> tuple[str, int]:
    port = whole_number("MASTER_PORT", environ["MASTER_PORT"], 1, 65535)
    address = environ["MASTER_ADDR"]
    if not address:
        raise UsageError("MASTER_ADDR='' is empty; it must name the host of rank 0")
    return address, port


def _open_store(
    address: str,
    port: int,
    size: int,
    *,
    is_host: bool,
    timeout: float,
    has_agent: bool,
    elsewhere: Callable[[], str] = str,
) -> Any:
    distributed: Any = importlib.import_module("torch.distributed")
    if not is_host:
        waited_s = _await_listener(address, port, timeout, has_agent, elsewhere)
        timeout = max(1.0, timeout - waited_s)
    # multi_tenant: torch.distributed.init_process_group may want the same port later.
    options = {"wait_for_workers": False, "multi_tenant": True}
    limit = timedelta(seconds=timeout)
    return distributed.TCPStore(address, port, size, is_host, limit, **options)


def _await_listener(
    address: str, port: int, timeout: float, has_agent: bool, elsewhere: Callable[[], str]
) -> float:
    """Waits, and after a while says so, until somebody listens there; returns the seconds it took.

    torch's store would wait in silence, and end with a native backtrace. Raises RuntimeError, or
    ToldError for a problem that somebody has left ``elsewhere``.
    """
    began = time.monotonic()
    who = "torchrun" if has_agent else "the process of RANK=0"
    is_told = False
    while True:
        left_s = min(_ATTEMPT_S, began + timeout - time.monotonic())
        try:
            with socket.create_connection((address, port), timeout=max(_LOOK_EVERY_S, left_s)):
                return time.monotonic() - began
        except OSError as error:
            waited = time.monotonic() - began
            problem = error.strerror or str(error)
            is_refused = isinstance(error, ConnectionRefusedError)
        if told := elsewhere():
            raise ToldError(told)
        if waited >= timeout or (has_agent and is_refused and waited >= _AGENT_LIMIT_S):
            raise RuntimeError(f"nobody listens there ({problem}); is {who} running there?")
        if waited > _SILENT_S and not is_told:
            is_told = True
            print(
                f"hora: still waiting for {who} at MASTER_ADDR:MASTER_PORT={address}:{port} "
                f"({problem}); gives up in {timeout - waited:.0f} s",
                file=sys.stderr, flush=True,
            )  # fmt: skip
        time.sleep(min(_LOOK_EVERY_S, timeout - waited))


def _address_towards(host: str) -> str:
    """That of this host from which it would speak to another one; "" where there is no way."""
    with contextlib.suppress(OSError):
        family, kind, _, _, address = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # sends nothing
            return str(probe.getsockname()[0])
    return ""


class _AnotherRound(Exception):
    """The ranks have been started anew while this one waited."""


class TorchNotices:
    """``Notices`` in torch's TCPStore.

    Every wait ends after ``timeout`` seconds, counted from here (RuntimeError), or with ToldError
    when somebody leaves a problem, here or ``elsewhere``.

    torchrun may keep the store when it starts the ranks anew, and its nodes count these starts
    differently. Therefore the ranks count rounds themselves: whoever comes for the second time
    begins another one, in which the hosts and problems of the last one mean nothing. Each reader
    knocks, and believes only words that were written after that: rank 0 writes them again when it
    looks for problems and has heard somebody. When all have met, it takes out what was written for
    the meeting: its words may hold the key.
    """

    def __init__(
        self,
        store: Any,
        environ: Mapping[str, str],
        timeout: float,
        elsewhere: Callable[[], str] = str,
    ) -> None:
        self._elsewhere = elsewhere
        self._store = store
        size = f"{environ.get('WORLD_SIZE')}-{environ.get(_NODES, '1')}"
        self._prefix = f"hora/{environ.get(_RUN, 'none')}/{size}"
        self._words = ""  # rank 0's
        self._heard = -1  # who had knocked when they were written
        self._for_meeting = [f"{self._prefix}/meet"]
        self._master = environ.get("MASTER_ADDR", "")
        self._told: list[tuple[HostEntry, str]] = []  # by this rank, in this round
        self._round = self._come(environ.get("RANK", ""))
        self._deadline = time.monotonic() + timeout

    def _come(self, rank: str) -> str:
        """Returns the round in which this rank takes part."""
        last = f"{self._prefix}/came/{rank}"
        self._store.compare_set(f"{self._prefix}/round", "", "0")
        now = self._now()
        if self._look(last) == now:  # of several who do so at the same time, one succeeds
            self._store.compare_set(f"{self._prefix}/round", now, str(int(now) + 1))
            now = self._now()
        self._store.set(last, now)
        return now

    def _now(self) -> str:
        return self._look(f"{self._prefix}/round")

    def _keep_up(self) -> None:
        """Follows those who have begun another round: this rank came first, or had missed one."""
        if (now := self._now()) != self._round:
            self._round = now
            for entry, kind in self._told:
                self._tell(entry, kind)

    def add_host(self, entry: HostEntry, kind: str = HOST) -> None:
        """Hosts are numbered in the order in which they come."""
        entry = replace(entry, address=_address_towards(self._master))
        self._told.append((entry, kind))
        self._tell(entry, kind)

    def _tell(self, entry: HostEntry, kind: str) -> None:
        where = f"{self._prefix}/{self._round}/{kind}"
        self._store.set(f"{where}/{self._store.add(f'{where}s', 1)}", json.dumps(asdict(entry)))

    def hosts(self, size: int, kind: str = HOST) -> list[HostEntry]:
        """Waits for one host after the other; of two with the same first rank one is dead."""
        while True:
            with contextlib.suppress(_AnotherRound):
                return self._hosts_of_round(size, kind)

    def _hosts_of_round(self, size: int, kind: str) -> list[HostEntry]:
        found: dict[int, HostEntry] = {}
        number = 0
        of_round = f"{self._prefix}/{self._round}/{kind}"
        self._for_meeting.append(f"{of_round}s")
        while (have := sum(host.size for host in found.values())) < size:
            number += 1
            otherwise = f"of {size} ranks there are only {have}"
            where = f"{of_round}/{number}"
            entry = HostEntry(**json.loads(self._await(where, otherwise, in_round=True)))
            self._for_meeting.append(where)
            found[entry.rank] = entry
        return list(found.values())

    def publish(self, words: str) -> None:
        """Never waits."""
        self._words = words
        self._answer()

    def read(self) -> str:
        """Waits for rank 0."""
        mine = self._store.add(f"{self._prefix}/knocks", 1)

        def is_new(text: str) -> bool:
            return int(text.partition(" ")[0]) >= int(mine)

        otherwise = "rank 0 has not said where the ranks meet"
        return self._await(f"{self._prefix}/meet", otherwise, is_new).partition(" ")[2]

    def leave_problem(self, text: str) -> None:
        """Never waits."""
        self._store.set(f"{self._prefix}/{self._round}/problem", text)

    def problem(self) -> str:
        """Asks the store; any thread."""
        self._keep_up()
        if self._words:
            self._answer()
        if told := self._look(f"{self._prefix}/{self._round}/problem"):
            return told
        if problem := self._elsewhere():
            self.leave_problem(problem)
        return problem

    def clear(self) -> None:
        """Done by rank 0 for all. Any thread."""
        if self._words:
            self._words = ""
            with contextlib.suppress(RuntimeError):  # the store has ended
                for where in self._for_meeting:
                    self._store.delete_key(where)

    def _answer(self) -> None:
        """Writes rank 0's words for those who have knocked since."""
        heard = self._store.add(f"{self._prefix}/knocks", 0)
        if heard != self._heard:
            self._heard = heard
            self._store.set(f"{self._prefix}/meet", f"{heard} {self._words}")

    def _await(
        self,
        where: str,
        otherwise: str,
        is_valid: Callable[[str], bool] = bool,
        *,
        in_round: bool = False,
    ) -> str:
        began = self._round
        pause_s = _FIRST_LOOK_S
        while not (words := self._look(where)) or not is_valid(words):
            if problem := self.problem():
                raise ToldError(problem)
            if in_round and self._round != began:
                raise _AnotherRound
            left_s = self._deadline - time.monotonic()
            if left_s <= 0:
                raise RuntimeError(otherwise)
            time.sleep(min(pause_s, left_s))
            pause_s = min(2 * pause_s, _LOOK_EVERY_S)
        return words

    def _look(self, where: str) -> str:
        return bytes(self._store.get(where)).decode() if self._store.check([where]) else ""
