"""Rendezvous for launchers that provide no endpoint: rank 0 opens one and publishes it.

On one host, the endpoint is a Unix socket of rank 0. On several hosts, it is a store server in
rank 0's process. A ``BootstrapStore`` carries the address and the job key to the other ranks.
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
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from hora.errors import HoraError, UsageError
from hora.membership.processes import machine_id
from hora.membership.rendezvous.bootstrap_store import (
    ENDPOINT,
    RANKS,
    BootstrapStore,
    HostEntry,
    PeerReportedError,
    gather_hosts,
    init_failure_message,
    publish_host,
)
from hora.membership.rendezvous.error_watcher import ErrorWatcher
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

_LINGER_S = 1.0


@dataclass
class Rendezvous:
    """One rank's side of the rendezvous.

    Owns the bootstrap store until ``on_complete`` and, on rank 0, the store server until ``close``.

    Attributes:
        launcher: The value for ``Bootstrap.launcher``.
        numbering_hint: The remedy to suggest if the ranks are not numbered host by host.
    """

    store: BootstrapStore
    environ: Mapping[str, str] = field(repr=False)
    launcher: str
    numbering_hint: str
    local_errors: LocalErrorStore = field(default_factory=lambda: LocalErrorStore(0))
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
        topology = find_local_ranks(topology, self.store, key)
        if self._may_drop_key(topology, key):
            key = None
        with self.publishing_errors(topology.rank):
            if path := self.environ.get(SECRET_FILE):
                key = bytes.fromhex(read_secret(Path(path)).key)
        if not topology.is_single_host and topology.local_rank == 0:
            entry = HostEntry(topology.rank, topology.local_size, socket.gethostname())
            publish_host(self.store, entry)
        if topology.rank == 0:
            job = self._open_endpoint(topology, key)
            self.store.set(ENDPOINT, json.dumps(job))
        else:
            job = _parse_job(self.store.wait(ENDPOINT))
            if message := self.store.error():  # Rank 0 may have closed the endpoint again.
                raise PeerReportedError(message)
        with self.publishing_errors(topology.rank):
            bootstrap = self._make_bootstrap(topology, job, key)
        # The ranks now wait in the engine and no longer read the store. Rank 0 watches it for all
        # of them; the others watch only the errors of their own host.
        read_error = self.store.error if topology.rank == 0 else self.local_errors.error
        self._watcher = ErrorWatcher(bootstrap, read_error, self.store.clear)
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

    def _may_drop_key(self, topology: RankTopology, key: bytes | None) -> bool:
        """Returns whether ranks whose job keys differ can instead use a key from rank 0.

        That is safe on one host, whose Unix socket admits only processes of the same user.
        """
        if key is None or not topology.is_single_host or needs_store(self.environ):
            return False
        return any(entry["key_check"] != _fingerprint(key) for entry in self.store.records(RANKS))

    @contextlib.contextmanager
    def publishing_errors(self, rank: int) -> Iterator[None]:
        """Publishes a UsageError of the enclosed block to all ranks, and re-raises it."""
        try:
            yield
        except UsageError as error:
            with contextlib.suppress(OSError, RuntimeError):  # Then the other ranks time out.
                self.store.publish_error(init_failure_message(error, rank))
            raise

    def _open_endpoint(self, topology: RankTopology, key: bytes | None) -> dict[str, Any]:
        """Opens the listener or the store server on rank 0. Returns the job description."""
        job: dict[str, Any] = {"job_id": secrets.token_hex(8), "name": "", "store": ""}
        if key is None:
            key = secrets.token_bytes(32)
            job["key"] = key.hex()
        job["check"] = _fingerprint(key)
        hosts = [HostEntry(0, topology.size, LOOPBACK)]
        if not topology.is_single_host:
            hosts = gather_hosts(self.store, topology.size)
        job["sizes"] = [host.size for host in hosts]
        if topology.is_single_host and not needs_store(self.environ):
            job["name"], listener = open_listener(topology.size)
            self._listen_fd = listener.detach()
            return job
        if any(host.rank != sum(job["sizes"][:index]) for index, host in enumerate(hosts)):
            layout = ", ".join(
                f"{host.name} has {host.size} from rank {host.rank}" for host in hosts
            )
            raise self._abort(
                f"ranks must be numbered host by host ({layout}): {self.numbering_hint}"
            )
        try:
            peer = hosts[-1].address or hosts[-1].name
            self._server = open_store(peer, job["job_id"], key, self.environ)
        except HoraError as error:
            raise self._abort(f"rank 0 cannot open the job's store: {error}") from None
        job["store"] = self._server.address
        if "key" in job and self.launcher == "torchrun" and not topology.is_single_host:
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

    def _abort(self, message: str) -> PeerReportedError:
        """Publishes an error of the whole job and returns the exception to raise."""
        self.store.publish_error(message)
        time.sleep(_LINGER_S)  # The store may exit with this process, before the others poll it.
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
        if (expected.local_rank, expected.local_size) != (topology.local_rank, topology.local_size):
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
        if key is None:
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


def host_identity() -> str:
    """Returns an id that is equal for ranks that can share Unix sockets and memory."""
    return f"{machine_id()}/{os.stat('/proc/self/ns/net').st_ino}"


def find_local_ranks(
    topology: RankTopology, store: BootstrapStore, key: bytes | None = None
) -> RankTopology:
    """Fills in ``local_rank`` and ``local_size`` if the launcher has not provided them."""
    if topology.local_size:
        return topology
    identity = host_identity()
    key_check = "" if key is None else _fingerprint(key)
    publish_host(store, HostEntry(topology.rank, 1, identity, key_check=key_check), RANKS)
    entries = gather_hosts(store, topology.size, RANKS)
    local = [entry.rank for entry in entries if entry.name == identity]
    return replace(topology, local_rank=local.index(topology.rank), local_size=len(local))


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
        is_valid = all(
            isinstance(job[name], str) for name in ("job_id", "name", "store", "check")
        ) and all(type(size) is int and size > 0 for size in job["sizes"])
    except (ValueError, KeyError, TypeError, RecursionError):
        is_valid = False
    if not is_valid:
        raise UsageError("invalid rendezvous data from rank 0: use one hora version on all ranks")
    return dict(job)
