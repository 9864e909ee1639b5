"""A process beside the ranks of a host that keeps parameter servers running."""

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

# hora may be importable here only because of where the launcher lies.
_ENTRY_CODE = (
    "import sys; sys.path.insert(0, sys.argv.pop(1)); import hora; del sys.path[0]; "
    "from hora.cli.main import main; sys.exit(main())"
)
_SAVE_EVERY_S = 5
_SHORT_LIFE_S = 1.0
_SHORT_LIVES = 5  # in a row, after which a server is given up


class ServerMonitor:
    """Owns the process, which starts those servers anew that end, from their last snapshots.

    It ends them all after ``close``, or when the process that made this and its forks have ended.
    Make it where there is one thread. What it and the servers say goes to stderr, or can be read
    from ``news``.
    """

    def __init__(self, *, has_news: bool = False) -> None:
        parent_fd, self._ours = os.pipe()
        self.news, words = os.pipe() if has_news else (-1, -1)
        self._process = os.fork()
        if self._process == 0:
            os.close(self._ours)
            if has_news:  # whoever reads this process's output waits for its end, too
                null = os.open(os.devnull, os.O_RDWR)
                for theirs, ours in ((null, 0), (null, 1), (words, 2)):
                    os.dup2(theirs, ours)
            _run(parent_fd)
        os.close(parent_fd)
        if has_news:
            os.close(words)

    def start(self, addresses: Sequence[str], settings: Mapping[str, str]) -> None:
        """Has it start a server at each address of this host. At most once, also in a fork."""
        with open(self._ours, "w", closefd=False) as file:
            json.dump([list(addresses), dict(settings)], file)
            file.write("\n")

    def close(self) -> None:
        """Waits until all have ended."""
        os.close(self._ours)
        with suppress(ChildProcessError):  # reaped with what the ranks have left
            os.waitpid(self._process, 0)


class Server:
    """One of them, as a process that is started anew when it ends."""

    def __init__(self, address: str, settings: Mapping[str, str], snapshot: Path) -> None:
        self.address = address
        self._env = {**os.environ, **settings}
        self._command = [
            sys.executable, "-c", _ENTRY_CODE, IMPORTED_FROM, "server", "--listen", address,
            "--secret-file", settings[SECRET_FILE], "--snapshot", str(snapshot),
            "--save-every", str(_SAVE_EVERY_S),
        ]  # fmt: skip
        self._short_lives = 0

    def start(self) -> IO[bytes]:
        """Starts it; returns a pipe to it, which breaks when it ends."""
        self._started = time.monotonic()
        self._process = subprocess.Popen(
            self._command,
            env=self._env,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            # Safe: the keeper has one thread.
            preexec_fn=partial(die_with_parent, os.getpid()),  # noqa: PLW1509
        )
        assert self._process.stdin
        return self._process.stdin

    def ended(self) -> bool:
        """Says so; whether it is to be started anew."""
        code = self._process.wait()
        lived_s = time.monotonic() - self._started
        self._short_lives = self._short_lives + 1 if lived_s < _SHORT_LIFE_S else 0
        goes_on = self._short_lives < _SHORT_LIVES
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        what = "is started again" if goes_on else "is given up"
        print(f"hora: the parameter server at {self.address} has ended ({how}) and {what}",
              file=sys.stderr, flush=True)  # fmt: skip
        return goes_on

    def kill(self) -> None:
        """Ends it at once."""
        self._process.kill()
        self._process.wait()


def _run(parent_fd: int) -> NoReturn:
    try:
        os.setsid()  # a terminal's Ctrl-C is for the ranks, which may still need the servers
        with open(parent_fd, closefd=False) as file:
            told = file.readline()
        if told:
            addresses, settings = json.loads(told)
            _keep(addresses, settings, parent_fd)
    finally:
        os._exit(0)


def _keep(addresses: Sequence[str], settings: Mapping[str, str], parent_fd: int) -> None:
    """Returns when nobody holds the other end of the lifeline any more."""
    folder = Path(tempfile.mkdtemp(prefix="hora-servers-"))
    servers = [
        Server(address, settings, folder / str(index)) for index, address in enumerate(addresses)
    ]
    try:
        _watch(servers, parent_fd)
    finally:
        for server in servers:
            server.kill()
        shutil.rmtree(folder, ignore_errors=True)


def _watch(servers: Sequence[Server], parent_fd: int) -> None:
    poller = select.poll()
    poller.register(parent_fd, select.POLLIN)
    running = {}

    def start(server: Server) -> None:
        pipe = server.start()
        running[pipe.fileno()] = server, pipe
        poller.register(pipe, 0)  # tells of errors: of its end

    for server in servers:
        start(server)
    while True:
        for descriptor, _ in poller.poll():
            if descriptor == parent_fd:
                return
            server, pipe = running.pop(descriptor)
            poller.unregister(pipe)
            pipe.close()
            if server.ended():
                start(server)
