"""Runs a tf.data service with one compute worker on each rank.

horarun -np 4 python -m hora.tensorflow.data.compute_worker service.json
"""

from __future__ import annotations

import argparse
import secrets

from hora import arrays, objects, runtime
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
    if dispatchers < 1 or runtime.size() % dispatchers:
        raise SystemExit(
            f"compute_worker: {runtime.size()} ranks cannot be divided among {dispatchers} "
            "dispatchers. Start a multiple of --dispatchers"
        )
    server, secret = None, None
    if runtime.rank() == 0:
        key = secrets.token_bytes(32)
        server = RegistryServer(local_address(), key)
        secret = server.address, key.hex()
    address, key_text = objects.broadcast_object(secret, name="registry", allow_pickle=False)
    workers, key = runtime.size() // dispatchers, bytes.fromhex(key_text)
    config = TfDataServiceConfig(dispatchers, workers, dispatcher_side, address, key, timeout)
    if server is not None:
        config.write(configfile)
    compute_worker_fn(config)
    arrays.barrier()  # Every worker has seen the shutdown request.
    if server is not None:
        server.close(timeout)


if __name__ == "__main__":
    parser = argparse.ArgumentParser("compute_worker", description=__doc__.partition("\n")[0])
    parser.add_argument("configfile", help="the file to write for the training job")
    parser.add_argument("--dispatchers", type=int, default=1, help="1, or one per training rank")
    parser.add_argument("--dispatcher-side", choices=["compute", "training"], default="compute")
    parser.add_argument("--timeout", type=int, default=60, help="seconds to wait for a start")
    main(**vars(parser.parse_args()))
