"""Ranks that run as Ray or Spark tasks. The driver passes them the rendezvous endpoint."""

from __future__ import annotations

import contextlib
from pathlib import Path

from hora.errors import UsageError
from hora.membership import native
from hora.membership.launchers.launcher import PythonLauncher
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import configured_interfaces
from hora.membership.topology import Bootstrap, HostLayout, protect_key, single_rank_bootstrap

VARIABLE = "HORA_RENDEZVOUS_ENDPOINT"
FORMER_VARIABLE = "HORA_MEETING"


def encode_endpoint(store: str, layout: HostLayout) -> str:
    """Returns the value of ``VARIABLE``: the store's address, then the size of each host."""
    return " ".join([store, *map(str, layout.sizes)])


class ClusterTaskLauncher(PythonLauncher):
    """``hora.ray`` or ``hora.spark``. Connecting never blocks."""

    name = "caller"
    variables = (VARIABLE, FORMER_VARIABLE)

    def report_init_failure(self, cause: str) -> None:
        """Connects and then reports ``cause``. The peers can be reached only at the endpoint."""
        with contextlib.suppress(OSError, RuntimeError):
            self.connect(timeout=0)
        super().report_init_failure(cause)

    def _connect(self, timeout: float) -> Bootstrap:
        environ = self.environ
        variable = VARIABLE if VARIABLE in environ else FORMER_VARIABLE
        native.require_variables(environ, (variable, "RANK", SECRET_FILE), "hora.ray or hora.spark")
        store, *sizes = environ[variable].split() or [""]
        if not sizes or not all(size.isdecimal() and int(size) for size in sizes):
            raise UsageError(
                f"{variable}={environ[variable]!r} is invalid: expected an address followed by the "
                "number of ranks on each host"
            )
        layout = HostLayout(tuple(map(int, sizes)))
        topology = layout.place(native.parse_variable("RANK", environ["RANK"], 0, layout.size - 1))
        if layout.size == 1:
            return single_rank_bootstrap(self.name)
        secret = read_secret(Path(environ[SECRET_FILE]))
        return Bootstrap(
            *topology.as_tuple(), rendezvous="", key=protect_key(bytes.fromhex(secret.key)),
            listen_fd=None, launcher=self.name, job_id=secret.job_id, store=store,
            interfaces=configured_interfaces(environ),
        )  # fmt: skip
