"""Runs a tf.data service with one compute worker on each rank.

horarun -np 4 python -m hora.tensorflow.data.compute_worker service.json
"""

from __future__ import annotations

import argparse
import contextlib
import secrets
from collections.abc import Iterator
from typing import Any

from hora import arrays, runtime
from hora.frameworks import objects
from hora.tensorflow.data.compute_service import (
    TfDataServiceConfig,
    compute_worker_fn,
    local_address,
)
from hora.tensorflow.data.registry import RegistryServer

__all__ = ["main"]


def main(dispatchers: int, dispatcher_side: str, configfile: str, timeout: int) -> None:
    """Writes the config file on rank 0, and serves until a client shuts the service down."""
    runtime.init()
    with contextlib.ExitStack() as stack:
        fields = None
        if runtime.rank() == 0:
            config = stack.enter_context(
                open_registry(
                    local_address(), runtime.size(), dispatchers, dispatcher_side, timeout
                )
            )
            config.write(configfile)
            fields = config.to_dict()
        fields = objects.broadcast_object(fields, name="config", allow_pickle=False)
        compute_worker_fn(TfDataServiceConfig.from_dict(fields))
        arrays.barrier()  # Every worker has seen the shutdown request.


@contextlib.contextmanager
def open_registry(
    host: str, workers: int, dispatchers: int, dispatcher_side: str, timeout_s: int
) -> Iterator[TfDataServiceConfig]:
    """Runs the registry of a service on the local address ``host``, and yields the config."""
    if dispatchers < 1 or workers % dispatchers:
        raise SystemExit(
            f"compute_worker: {workers} workers cannot be divided among {dispatchers} "
            "dispatchers. Start a multiple of --dispatchers"
        )
    key = secrets.token_bytes(32)
    server = RegistryServer(host, key)
    yield TfDataServiceConfig(
        dispatchers, workers // dispatchers, dispatcher_side, server.address, key, timeout_s
    )
    server.close(timeout_s)


def parse_arguments() -> dict[str, Any]:
    """Returns the arguments of ``main`` from the command line."""
    parser = argparse.ArgumentParser("compute_worker", description="Runs a tf.data service.")
    parser.add_argument("configfile", help="the file to write for the training job")
    parser.add_argument("--dispatchers", type=int, default=1, help="1, or one per training rank")
    parser.add_argument("--dispatcher-side", choices=["compute", "training"], default="compute")
    parser.add_argument("--timeout", type=int, default=60, help="seconds to wait for a start")
    return vars(parser.parse_args())


if __name__ == "__main__":
    main(**parse_arguments())
