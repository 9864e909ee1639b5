"""Connects a training job to the tf.data service that ``compute_worker`` runs.

    config = TfDataServiceConfig.read("service.json", wait_for_file_creation=True)
    dataset = dataset.send_to_data_service(config, hvd.rank(), hvd.size())
    …
    config.compute_client().shutdown()

Importing this module adds ``send_to_data_service`` to ``tf.data.Dataset``, as Horovod does.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import socket
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tensorflow as tf

from hora import runtime
from hora._internal.ports import port_for_server
from hora.errors import UsageError, WaitTimeoutError
from hora.membership.store import choose_address, configured_interfaces
from hora.tensorflow.data.registry import RegistryClient

__all__ = ["TfDataServiceConfig", "compute_worker_fn", "send_to_data_service", "tf_data_service"]

_FILE_TIMEOUT_S = 3600
_service = tf.data.experimental.service


@dataclasses.dataclass(frozen=True)
class TfDataServiceConfig:
    """Describes a running service. There is one dispatcher, or one for each training rank.

    Attributes:
        dispatchers: The number of dispatchers.
        workers_per_dispatcher: The number of compute workers of each dispatcher.
        dispatcher_side: The job that runs the dispatchers: "compute" or "training".
        address: The host and port of the registry.
        key: The secret of the registry.
        timeout: The seconds to wait for dispatchers and workers to start.
    """

    dispatchers: int
    workers_per_dispatcher: int
    dispatcher_side: str
    address: tuple[str, int]
    key: bytes = dataclasses.field(repr=False)
    timeout: int = 60

    def compute_client(self, verbose: int = 1) -> RegistryClient:
        """Returns a client whose ``shutdown()`` ends the service. ``verbose`` has no effect."""
        return RegistryClient(self.address, self.key)

    def to_dict(self) -> dict[str, Any]:
        """Returns the fields, including the key, as values that JSON can store."""
        return dataclasses.asdict(self) | {"key": self.key.hex()}

    @staticmethod
    def from_dict(config: Mapping[str, Any]) -> TfDataServiceConfig:
        """Returns the config for a result of ``to_dict``."""
        decoded = {"address": tuple(config["address"]), "key": bytes.fromhex(config["key"])}
        return TfDataServiceConfig(**{**config, **decoded})

    def write(self, filename: str) -> None:
        """Writes the config atomically to a file that only this user can read."""
        descriptor, temporary = tempfile.mkstemp(dir=Path(filename).parent)
        try:
            with open(descriptor, "w", encoding="utf-8") as file:
                json.dump(self.to_dict(), file)
            os.replace(temporary, filename)
        finally:
            Path(temporary).unlink(missing_ok=True)  # it contains the key

    @staticmethod
    def read(filename: str, wait_for_file_creation: bool = False) -> TfDataServiceConfig:
        """Reads a config. With ``wait_for_file_creation``, waits up to an hour for the file."""
        deadline = time.monotonic() + _FILE_TIMEOUT_S
        while wait_for_file_creation and not os.path.exists(filename):
            if time.monotonic() > deadline:
                raise WaitTimeoutError(f"{filename} does not exist. Start the compute workers")
            time.sleep(0.2)  # a shared file system has no notifications
        return TfDataServiceConfig.from_dict(json.loads(Path(filename).read_text()))


@contextlib.contextmanager
def tf_data_service(compute_config: TfDataServiceConfig, rank: int) -> Iterator[str]:
    """Yields the address of this rank's dispatcher, once all its workers have started."""
    config = compute_config
    index = rank if compute_config.dispatchers > 1 else 0
    if index >= config.dispatchers:
        raise UsageError(
            f"tf.data service: rank {rank} has no dispatcher. Start the compute workers with one "
            f"dispatcher or with one for each training rank, not with {config.dispatchers}"
        )
    with _dispatcher(config, index, config.dispatcher_side == "training" and rank == index) as own:
        first = index * config.workers_per_dispatcher
        workers = [f"worker {first + each}" for each in range(config.workers_per_dispatcher)]
        config.compute_client().wait(workers, config.timeout)
        yield f"grpc://{own}"


def send_to_data_service(  # noqa: PLR0917 - Horovod's signature
    dataset: Any,
    compute_config: TfDataServiceConfig,
    rank: int,
    size: int | None = None,
    processing_mode: str = "distributed_epoch",
    reuse_dataset: bool = False,
    round_robin: bool = False,
) -> Any:
    """Returns a dataset whose elements the compute workers produce.

    With ``reuse_dataset``, all ranks read from one instance of the dataset: in turn with
    ``round_robin``, else as they ask. The dispatchers must be on the compute side.
    """
    if compute_config.dispatcher_side == "training":
        raise UsageError(
            "send_to_data_service: the dispatchers are on the training side. Train inside of "
            "'with tf_data_service(config, rank) as address' instead"
        )
    in_turn = {"consumer_index": rank, "num_consumers": size} if round_robin else {}
    shared = {"job_name": "job", **in_turn} if reuse_dataset else {}
    with tf_data_service(compute_config, rank) as address:
        return dataset.apply(_service.distribute(processing_mode, address, **shared))


tf.data.Dataset.send_to_data_service = send_to_data_service


def compute_worker_fn(compute_config: TfDataServiceConfig) -> None:
    """Runs this rank as a compute worker until a client shuts the service down."""
    runtime.init()
    config = compute_config
    registry = compute_config.compute_client()
    index, position = divmod(runtime.rank(), config.workers_per_dispatcher)
    with _dispatcher(config, index, config.dispatcher_side == "compute" and not position) as own:
        with port_for_server() as port:
            worker = _service.WorkerServer(
                _service.WorkerConfig(
                    dispatcher_address=own,
                    worker_address=f"{local_address()}:%port%",
                    port=port,
                    heartbeat_interval_ms=1000,
                    dispatcher_timeout_ms=config.timeout * 1000,
                )
            )
        registry.put(f"worker {runtime.rank()}")
        registry.wait_for_shutdown()
        worker._stop()


def local_address() -> str:
    """Returns the address at which other hosts reach this one."""
    if interfaces := configured_interfaces(os.environ):
        return choose_address(interfaces, towards="127.0.0.1")  # Interfaces take precedence.
    return socket.gethostbyname(socket.gethostname())


@contextlib.contextmanager
def _dispatcher(config: TfDataServiceConfig, index: int, runs_here: bool) -> Iterator[str]:
    """Yields the "host:port" of a dispatcher, which this process runs if ``runs_here``."""
    registry = config.compute_client()
    key = f"dispatcher {index}"
    with contextlib.ExitStack() as stack:
        if runs_here:
            with port_for_server() as port:
                server = _service.DispatchServer(_service.DispatcherConfig(port=port))
            stack.callback(server._stop)
            registry.put(key, f"{local_address()}:{server.target.rpartition(':')[2]}")
        yield registry.wait([key], config.timeout)[0]
