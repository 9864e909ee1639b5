"""The worker side of an elastic job under Ray or Spark: one rank and its launcher socket."""

from __future__ import annotations

import hmac
import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora._internal.ports import reserve_port
from hora.membership import launcher_protocol as protocol
from hora.membership import native
from hora.membership.detect import ELASTIC_TIMEOUT, session
from hora.membership.launcher_protocol import RendezvousEndpoint
from hora.membership.launchers.horarun import LAUNCHER
from hora.membership.launchers.horarun import VARIABLE as CHANNEL
from hora.membership.preemption import count_sigterms
from hora.membership.store import choose_address, configured_interfaces, start_store
from hora.membership.topology import HostLayout, RankTopology
from hora.ray_spark.cluster_task import ClusterTask, call_or_abort, job_environment

_DEFAULT_ELASTIC_TIMEOUT_S = "600"


def generation_key(key: str, job_id: str) -> str:
    """Derives the key of one generation from the job key, so that no message contains a key."""
    return hmac.new(bytes.fromhex(key), f"generation {job_id}".encode(), "sha256").hexdigest()


@dataclass(frozen=True)
class Exited:
    """The result of a function that has called ``sys.exit(0)``, as a released rank does."""

    has_received_sigterm: bool


class ElasticRank:
    """Runs one rank, and relays the launcher protocol between that rank and the driver.

    ``call`` blocks while the function runs, so the driver invokes the other methods from other
    threads. Their arguments and results are JSON values.
    """

    def __init__(self, key: str, address: str) -> None:
        """``key`` is the job key, and ``address`` is the address of this host."""
        self._key = key
        self._address = address
        self._store: native.StoreServer | None = None
        self._master_port: socket.socket | None = None
        self._rank_end: socket.socket | None = None

    def open_channel(self, number: int) -> str:
        """Creates the socket pair for the next ``call``. Returns the address of this host.

        ``number`` identifies the channel in ``receive``.
        """
        if self._rank_end:  # a late ``receive`` may still use the other end
            self._rank_end.close()
        self._channel, self._rank_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._numbered_channel = number, self._channel  # ``receive`` reads both atomically
        self._fd = self._rank_end.fileno()  # hora.init() borrows it
        self._send_assignment(RendezvousEndpoint.for_late_join(), HostLayout((1,)).place(0))
        return self._address

    def reserve_master_port(self) -> int:
        """Returns a port for MASTER_PORT, which stays reserved until the next call."""
        if self._master_port:
            self._master_port.close()
        self._master_port = reserve_port("0.0.0.0")
        return int(self._master_port.getsockname()[1])

    def call(self, task: ClusterTask, launcher_variables: Mapping[str, str]) -> Any:
        """Returns the result of the task's function, or an ``Exited``."""
        variables = {
            **launcher_variables,
            "HOROVOD_HOSTNAME": os.uname().nodename,
            CHANNEL: str(self._fd),
            LAUNCHER: "horarun",
            ELASTIC_TIMEOUT: os.environ.get(ELASTIC_TIMEOUT, _DEFAULT_ELASTIC_TIMEOUT_S),
        }
        sigterms = count_sigterms()
        try:
            with job_environment(variables):
                return call_or_abort(task.function, *task.args, **task.kwargs)
        except SystemExit as exit_request:
            if exit_request.code:
                raise
            return Exited(has_received_sigterm=count_sigterms() > sigterms)
        finally:
            session.forget_channel(self._fd)
            self._channel.shutdown(socket.SHUT_RDWR)

    def receive(self, number: int) -> str:
        """Returns the next encoded message on a channel, or "" after its function has finished.

        The last ``receive`` of a job can run after the next job has opened its channel.
        """
        current, channel = self._numbered_channel
        return channel.recv(protocol.MESSAGE_LIMIT_BYTES).decode() if number == current else ""

    def send(self, packet: str) -> None:
        """Sends an encoded message to the rank."""
        self._channel.send(packet.encode())

    def open_store(self, job_id: str) -> str:
        """Starts the store of a generation and returns its address."""
        self._close_store()
        interfaces = configured_interfaces(os.environ)
        address = choose_address(interfaces, self._address) if interfaces else self._address
        raise_descriptor_limit(None)
        self._store = start_store(address, 0, job_id, generation_key(self._key, job_id), {})
        return self._store.address

    def assign(self, job_id: str, store: str, generation: int, topology: Sequence[int]) -> None:
        """Sends the rank its ``Assignment``. ``topology`` is a ``RankTopology`` as a tuple."""
        rendezvous = RendezvousEndpoint(
            job_id,
            generation_key(self._key, job_id),
            store=store,
            interfaces=configured_interfaces(os.environ),
            generation=generation,
        )
        self._send_assignment(rendezvous, RankTopology(*topology))

    def close(self) -> None:
        """Closes the store and the sockets."""
        self._close_store()
        if self._rank_end:
            self._rank_end.close()
            self._channel.close()
        if self._master_port:
            self._master_port.close()

    def _close_store(self) -> None:
        if self._store:
            self._store.close()
            self._store = None

    def _send_assignment(self, rendezvous: RendezvousEndpoint, topology: RankTopology) -> None:
        assignment = protocol.Assignment(rendezvous.bootstrap_for(topology))
        protocol.send_message(self._channel, assignment)
