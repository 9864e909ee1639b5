"""Rendezvous for launchers that provide no endpoint: rank 0 opens one and publishes it.

On one host, the endpoint is a Unix socket of rank 0. On several hosts, it is a store server in
rank 0's process. A ``BootstrapStore`` carries one record from each rank to rank 0, and one reply
with the address, the host layout and the job key to the other ranks.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import hmac
import itertools
import json
import os
import secrets
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora.errors import HoraError, UsageError
from hora.membership.rendezvous.bootstrap_store import (
    BootstrapStore,
    PeerReportedError,
    RankRecord,
    host_identity,
    init_failure_message,
)
from hora.membership.rendezvous.error_watcher import ErrorSource, ErrorWatcher
from hora.membership.rendezvous.local_error_store import LocalErrorStore
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import (
    LOOPBACK,
    StoreHost,
    choose_address,
    configured_interfaces,
    endpoint,
    needs_store,
    resolve,
)
from hora.membership.topology import Bootstrap, HostLayout, RankTopology, open_listener, protect_key
from hora.version import __version__

_LINGER_S = 1.0


class Declined(Exception):
    """Rank 0 has declined to form the group. The message gives the reason."""


@dataclass
class Rendezvous:
    """One rank's side of the rendezvous.

    Owns the bootstrap store until ``on_complete`` and, on rank 0, the store server until ``close``.

    Attributes:
        launcher: The value for ``Bootstrap.launcher``.
        numbering_hint: The remedy to suggest if the ranks are not numbered host by host.
        reason_to_decline: Called on rank 0 with the records. If it returns a reason, ``run`` raises
            Declined on all ranks.
    """

    store: BootstrapStore
    environ: Mapping[str, str] = field(repr=False)
    launcher: str
    numbering_hint: str
    local_errors: LocalErrorStore = field(default_factory=lambda: LocalErrorStore(0))
    reason_to_decline: Callable[[Sequence[RankRecord]], str] = lambda records: ""
    _server: StoreHost | None = field(default=None, init=False)
    _listen_fd: int | None = field(default=None, init=False)
    _watcher: ErrorWatcher | None = field(default=None, init=False)

    def run(self, topology: RankTopology, key: bytes | None = None) -> Bootstrap:
        """Completes the partial ``topology`` and returns it with the endpoint and the job key.

        ``key`` is a job key that all ranks already have; HORA_SECRET_FILE overrides it. Without
        either, rank 0 generates a key and publishes it in the store.

        Raises UsageError on every rank if the ranks are not numbered host by host or one of them
        cannot join, and the store's timeout error if a rank does not arrive.
        """
        raise_descriptor_limit(topology.size)
        with self.publishing_errors(topology.rank):
            if path := self.environ.get(SECRET_FILE):
                key = bytes.fromhex(read_secret(Path(path)).key)
        own = self._own_record(topology, key)
        if topology.rank == 0:
            records = self.store.gather(own, topology.size)
            reason = self.reason_to_decline(records)
            job = {"declined": reason} if reason else self._open_endpoint(topology, records, key)
            self.store.reply(json.dumps(job))
        else:
            job = _parse_job(self.store.request(own, topology.size))
        if "declined" in job:
            raise Declined(job["declined"])
        with self.publishing_errors(topology.rank):
            bootstrap = self._make_bootstrap(topology, job, key)
        # The ranks now wait in the engine and no longer read the store. Rank 0 watches it for all
        # of them; the others watch only the errors of their own host.
        sources: list[ErrorSource] = [self.local_errors] if self.local_errors.is_enabled else []
        if topology.rank == 0:
            sources.append(self.store)
        self._watcher = ErrorWatcher(bootstrap, sources, self.store.withdraw_reply)
        return bootstrap

    def on_complete(self) -> None:
        """Stops watching for errors and clears the stores. Call it after all ranks have joined."""
        if self._watcher:
            self._watcher.close()
        self.store.clear()
        self.local_errors.clear()

    def close(self) -> None:
        """Stops the store server. Call it after the group has shut down."""
        if self._server:
            self._server.close()

    def close_listener(self) -> None:
        """Closes ``Bootstrap.listen_fd``, for a caller that does not close it itself."""
        if self._listen_fd is not None:
            os.close(self._listen_fd)
            self._listen_fd = None

    def abandon(self) -> None:
        """Releases everything, including the listener, after the group has failed to form."""
        if self._watcher:
            self._watcher.close_after_failure()
        self.store.clear()
        self.close_listener()
        self.close()

    def _own_record(self, topology: RankTopology, key: bytes | None) -> RankRecord:
        is_first = topology.local_rank == 0 and not topology.is_single_host
        return RankRecord(
            topology.rank, topology.local_rank, topology.local_size, host_identity(),
            socket.gethostname(), self.store.local_address() if is_first else "",
            "" if key is None else _fingerprint(key), os.geteuid(), __version__,
        )  # fmt: skip

    def _may_replace_key(self, records: Sequence[RankRecord]) -> bool:
        """Returns whether the ranks of a single host have different job keys and may use a new one.

        That is safe because the Unix socket admits only processes of the same user.
        """
        if needs_store(self.environ) or self.environ.get(SECRET_FILE):
            return False
        return len({record.key_check for record in records}) > 1

    @contextlib.contextmanager
    def publishing_errors(self, rank: int) -> Iterator[None]:
        """Publishes a UsageError of the enclosed block to all ranks, and re-raises it."""
        try:
            yield
        except UsageError as error:
            with contextlib.suppress(OSError, RuntimeError):  # Then the other ranks time out.
                self.store.publish_error(init_failure_message(error, rank))
            raise

    def _open_endpoint(
        self, topology: RankTopology, records: Sequence[RankRecord], key: bytes | None
    ) -> dict[str, Any]:
        """Opens the listener or the store server on rank 0. Returns the job description."""
        hosts = self._find_hosts(topology, records)
        job: dict[str, Any] = {"job_id": secrets.token_hex(8), "name": "", "store": ""}
        job["sizes"] = [host.local_size for host in hosts]
        job["replaces_keys"] = len(hosts) == 1 and self._may_replace_key(records)
        if key is None or job["replaces_keys"]:
            key = secrets.token_bytes(32)
            job["key"] = key.hex()
        job["check"] = _fingerprint(key)
        if len(hosts) == 1 and not needs_store(self.environ):
            job["name"], listener = open_listener(topology.size)
            self._listen_fd = listener.detach()
            return job
        try:
            peer = LOOPBACK if len(hosts) == 1 else hosts[-1].address or hosts[-1].host_name
            self._server = open_store(peer, job["job_id"], key, self.environ)
        except HoraError as error:
            raise self._abort(f"rank 0 cannot open the job's store: {error}") from None
        job["store"] = self._server.address
        if "key" in job and self.launcher == "torchrun" and len(hosts) > 1:
            print(
                "hora: the job key is sent through torchrun's store, where anyone who can reach "
                f"MASTER_PORT can read it; set {SECRET_FILE} on all hosts to use your own key",
                file=sys.stderr, flush=True,
            )  # fmt: skip
        if self.launcher != "c10d":  # Stay quiet for c10d, where a script may create many groups.
            where = f"{topology.size} ranks on {len(hosts)} hosts" if len(hosts) > 1 else "one host"
            print(
                f"hora: {where}; the store listens on {job['store']}", file=sys.stderr, flush=True
            )
        return job

    def _find_hosts(
        self, topology: RankTopology, records: Sequence[RankRecord]
    ) -> list[RankRecord]:
        """Returns the record of each host's first rank, with ``local_size`` filled in."""
        if topology.is_single_host:
            return [records[0]]
        counts = collections.Counter(record.host for record in records)
        hosts, seen = [], set()
        for record in records:
            is_first = record.local_rank == 0 if record.local_size else record.host not in seen
            seen.add(record.host)
            if is_first:
                hosts.append(replace(record, local_size=record.local_size or counts[record.host]))
        starts = list(itertools.accumulate((host.local_size for host in hosts), initial=0))
        if starts != [*(host.rank for host in hosts), topology.size]:
            layout = ", ".join(
                f"{host.host_name} has {host.local_size} from rank {host.rank}" for host in hosts
            )
            raise self._abort(
                f"ranks must be numbered host by host ({layout}): {self.numbering_hint}"
            )
        return hosts

    def _abort(self, message: str) -> PeerReportedError:
        """Publishes an error of the whole job and returns the exception to raise."""
        self.store.publish_error(message)
        time.sleep(_LINGER_S)  # The store may exit with this process, before the others read it.
        return PeerReportedError(message)

    def _make_bootstrap(
        self, topology: RankTopology, job: Mapping[str, Any], key: bytes | None
    ) -> Bootstrap:
        """Validates rank 0's job description against this rank's key and topology."""
        key = self._verified_key(job, key)
        layout = HostLayout(tuple(job["sizes"]))
        if layout.size != topology.size:
            raise UsageError(
                f"world size mismatch: rank {topology.rank} was started as one of {topology.size} "
                f"ranks, rank 0 as one of {layout.size}. All ranks must use the same size"
            )
        expected = layout.place(topology.rank)
        given = (topology.local_rank, topology.local_size)
        if topology.local_size and given != (expected.local_rank, expected.local_size):
            raise UsageError(
                f"ranks must be numbered host by host: rank {topology.rank} is local rank "
                f"{topology.local_rank} of {topology.local_size}, but should be "
                f"{expected.local_rank} of {expected.local_size}: {self.numbering_hint}"
            )
        return Bootstrap(
            *expected.as_tuple(), rendezvous=job["name"], key=protect_key(key),
            listen_fd=self._listen_fd, launcher=self.launcher, job_id=job["job_id"],
            store=job["store"],
            interfaces=configured_interfaces(self.environ) if job["store"] else (),
        )  # fmt: skip

    def _verified_key(self, job: Mapping[str, Any], key: bytes | None) -> bytes:
        if key is None or (job.get("replaces_keys") and not self.environ.get(SECRET_FILE)):
            try:
                key = bytes.fromhex(job["key"])
            except (KeyError, ValueError, TypeError):
                key = b""
        if len(key) != 32:
            raise UsageError(
                f"rank 0 has a job key from {SECRET_FILE} or horarun, but this rank has none: set "
                f"{SECRET_FILE} on all ranks"
            )
        if not hmac.compare_digest(_fingerprint(key), job["check"]):
            path = self.environ.get(SECRET_FILE)
            source = "horarun" if path is None else f"{SECRET_FILE}={path}"
            raise UsageError(
                f"job key mismatch: the key from {source} differs from rank 0's. Set {SECRET_FILE} "
                "to the same file, or a copy of it, on all hosts"
            )
        return key


def open_store(peer: str, job_id: str, key: bytes, environ: Mapping[str, str]) -> StoreHost:
    """Starts the store server on the configured interface, or else on the route to ``peer``."""
    interfaces = configured_interfaces(environ)
    address = choose_address(interfaces, LOOPBACK if interfaces else resolve(peer))
    return StoreHost(endpoint(address, 0), job_id, key.hex())


def _fingerprint(key: bytes) -> str:
    """Returns a value that distinguishes keys without revealing them."""
    return hmac.new(key, b"hora job check", hashlib.sha256).hexdigest()[:16]


def _parse_job(text: str) -> dict[str, Any]:
    try:
        job = json.loads(text)
        is_valid = "declined" in job or (
            all(isinstance(job[name], str) for name in ("job_id", "name", "store", "check"))
            and all(type(size) is int and size > 0 for size in job["sizes"])
        )
    except (ValueError, KeyError, TypeError, RecursionError):
        is_valid = False
    if not is_valid:
        raise UsageError("invalid rendezvous data from rank 0: use one hora version on all ranks")
    return dict(job)
