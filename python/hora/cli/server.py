"""``hora server``: runs one parameter server until it receives a signal."""

from __future__ import annotations

import argparse
import os
import signal
from collections.abc import Sequence
from pathlib import Path

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora.cli.arguments import ArgumentParser
from hora.errors import HoraError, core_import_message
from hora.launch.parameter_servers.start import format_servers
from hora.membership.offers import local_address_for, other_addresses
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import LOOPBACK, endpoint, split_endpoint

_DESCRIPTION = """\
Run a parameter server for hvd.ParameterServer(). Ranks find their servers through two variables:
HORA_SERVERS (comma-separated addresses) and HORA_SECRET_FILE (the file with the job key).
horarun --servers M starts M servers alongside the ranks and sets both variables.
"""


def main(argv: Sequence[str]) -> int:
    """Serves until SIGINT or SIGTERM and returns the exit status."""
    parser = ArgumentParser(
        prog="hora server", description=_DESCRIPTION, formatter_class=argparse.RawTextHelpFormatter
    )
    file = os.environ.get(SECRET_FILE)
    for flag, kind, default, metavar, text in (
        ("--listen", str, f"{LOOPBACK}:0", "A:P", "address and port; port 0 picks a free one"),
        ("--secret-file", Path, file, "F", "file with the key: 64 hexadecimal digits, mode 0600"),
        ("--snapshot", str, "", "F", "resume from this file and save snapshots to it"),
        ("--save-every", float, 10.0, "S", "seconds between snapshots"),
    ):
        suffix = f" (default: {default})" if default else ""
        parser.add_argument(flag, type=kind, default=default, metavar=metavar, help=text + suffix)
    parser.add_argument(
        "--all-addresses", action="store_true", help="also listen on this host's other addresses"
    )
    args = parser.parse_args(argv)
    if args.secret_file is None:
        parser.error(f"--secret-file (or {SECRET_FILE}) is needed")
    raise_descriptor_limit(None)
    # Block the signals before the server's thread starts, so that it inherits the mask.
    stop_signals = {signal.SIGINT, signal.SIGTERM}
    signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)
    try:
        from hora import _core

        secret = read_secret(args.secret_file)
        host, port = split_endpoint(args.listen)
        address = endpoint(local_address_for(host), port)
        server = _core.ParameterServer(
            address,
            secret.job_id,
            bytes.fromhex(secret.key),
            args.snapshot,
            args.save_every,
            other_addresses(address) if args.all_addresses else [],
        )
        others = other_addresses(server.address) if args.all_addresses else []
        offer = _core.make_offer([server.address, *others])
    except ImportError as error:
        return parser.fail(core_import_message(error))
    except (HoraError, ValueError) as error:
        return parser.fail(error)
    print(f"HORA_SERVERS={format_servers([offer])}", flush=True)
    signal.sigwait(stop_signals)
    server.close()
    return 0
