"""The monitor process, which runs the parameter servers of one host and restarts them."""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, NoReturn

from hora.launch.ranks.process_tree import die_with_parent
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.version import IMPORTED_FROM

# The launcher may have imported hora from a directory that is not on the default path.
_ENTRY_CODE = (
    "import sys; sys.path.insert(0, sys.argv.pop(1)); import hora; del sys.path[0]; "
    "from hora.cli.main import main; sys.exit(main())"
)
_SAVE_EVERY_S = 5
_EARLY_EXIT_S = 1.0
_MAX_EARLY_EXITS = 5  # a server is not restarted after this many in a row


class ServerMonitor:
    """Owns the monitor process, which restarts exited servers from their latest snapshots.

    The monitor kills the servers after ``close``, or once the creating process and its forks have
    exited. Create it while the process has one thread. The output of the monitor and the servers
    goes to stderr or, with ``capture_log``, to ``log_fd``.
    """

    def __init__(self, *, capture_log: bool = False) -> None:
        parent_fd, self._write_end = os.pipe()
        self.log_fd, log_write_end = os.pipe() if capture_log else (-1, -1)
        self._process = os.fork()
        if self._process == 0:
            os.close(self._write_end)
            if capture_log:  # a reader of the inherited stdout would wait for the monitor to exit
                null = os.open(os.devnull, os.O_RDWR)
                for source, target in ((null, 0), (null, 1), (log_write_end, 2)):
                    os.dup2(source, target)
            _monitor_main(parent_fd)
        os.close(parent_fd)
        if capture_log:
            os.close(log_write_end)

    def start(self, addresses: Sequence[str], settings: Mapping[str, str]) -> None:
        """Starts a server on each address. Call it at most once, here or in a forked child."""
        with open(self._write_end, "w", closefd=False) as file:
            json.dump([list(addresses), dict(settings)], file)
            file.write("\n")

    def close(self) -> None:
        """Stops the servers and waits for the monitor to exit."""
        os.close(self._write_end)
        with suppress(ChildProcessError):  # it was reaped with the ranks' descendants
            os.waitpid(self._process, 0)


class Server:
    """One parameter server process, which can be restarted."""

    def __init__(self, address: str, settings: Mapping[str, str], snapshot: Path) -> None:
        self.address = address
        self._env = {**os.environ, **settings}
        self._command = [
            sys.executable,
            "-c",
            _ENTRY_CODE,
            IMPORTED_FROM,
            "server",
            "--listen",
            address,
            "--secret-file",
            settings[SECRET_FILE],
            "--snapshot",
            str(snapshot),
            "--save-every",
            str(_SAVE_EVERY_S),
            "--all-addresses",
        ]
        self._early_exits = 0

    def start(self) -> IO[bytes]:
        """Starts the server. Returns its stdin, a pipe that breaks when the server exits."""
        self._started = time.monotonic()
        self._process = subprocess.Popen(
            self._command,
            env=self._env,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            preexec_fn=partial(die_with_parent, os.getpid()),  # noqa: PLW1509 - see die_with_parent
        )
        assert self._process.stdin
        return self._process.stdin

    def handle_exit(self) -> bool:
        """Reaps the server and reports its exit. Returns whether to restart it."""
        code = self._process.wait()
        lifetime_s = time.monotonic() - self._started
        self._early_exits = self._early_exits + 1 if lifetime_s < _EARLY_EXIT_S else 0
        should_restart = self._early_exits < _MAX_EARLY_EXITS
        status = f"signal {-code}" if code < 0 else f"exit code {code}"
        action = "restarting it" if should_restart else "giving up"
        print(
            f"hora: the parameter server at {self.address} has exited ({status}); {action}",
            file=sys.stderr,
            flush=True,
        )
        return should_restart

    def kill(self) -> None:
        """Kills and reaps the server."""
        self._process.kill()
        self._process.wait()


def _monitor_main(parent_fd: int) -> NoReturn:
    try:
        os.setsid()  # a terminal's Ctrl-C is for the ranks, which may still need the servers
        with open(parent_fd, closefd=False) as file:
            line = file.readline()
        if line:
            addresses, settings = json.loads(line)
            _run_servers(addresses, settings, parent_fd)
    finally:
        os._exit(0)


def _run_servers(addresses: Sequence[str], settings: Mapping[str, str], parent_fd: int) -> None:
    """Runs the servers until every write end of ``parent_fd`` is closed."""
    folder = Path(tempfile.mkdtemp(prefix="hora-servers-"))
    servers = [
        Server(address, settings, folder / str(index)) for index, address in enumerate(addresses)
    ]
    try:
        _restart_loop(servers, parent_fd)
    finally:
        for server in servers:
            server.kill()
        shutil.rmtree(folder, ignore_errors=True)


def _restart_loop(servers: Sequence[Server], parent_fd: int) -> None:
    poller = select.poll()
    poller.register(parent_fd, select.POLLIN)
    running = {}

    def start(server: Server) -> None:
        pipe = server.start()
        running[pipe.fileno()] = server, pipe
        poller.register(pipe, 0)  # POLLERR, which is always reported, means the server exited

    for server in servers:
        start(server)
    while True:
        for descriptor, _ in poller.poll():
            if descriptor == parent_fd:
                return
            server, pipe = running.pop(descriptor)
            poller.unregister(pipe)
            pipe.close()
            if server.handle_exit():
                start(server)
