"""Starts the ranks of a peer (a library under test) and sends them requests over named pipes."""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType

import psutil
from protocol import Reply, merge, parse_reply


class PeerError(RuntimeError):
    """A peer exited, timed out or failed to start."""


@dataclass(frozen=True)
class Peer:
    """Launch configuration of a library. {folder} and {ranks} in ``command`` are substituted.

    The command runs once on each of ``per_host`` hosts, with the host index in {host}. If
    ``per_rank`` is set, it runs once per rank instead, with the rank in {rank}.
    """

    name: str
    command: tuple[str, ...]
    environment: dict[str, str] = field(default_factory=dict)
    per_rank: bool = False
    per_host: int = 1
    in_python: bool = False
    start_timeout: float = 90.0  # seconds


class RunningPeer:
    """The processes and pipes of one peer. The ranks block in read() between requests.

    Exiting the context terminates every process that was started.
    """

    def __init__(self, peer: Peer, ranks: int) -> None:
        self.peer = peer
        self.ranks = ranks
        self.error = ""  # error that stopped the peer; empty while it is usable
        self.folder = Path(tempfile.mkdtemp(prefix=f"hora-bench-{peer.name}-"))
        self._processes: list[subprocess.Popen[bytes]] = []
        self._inputs: list[int] = []
        self._outputs: list[int] = []
        self._pending = [b""] * ranks

    def __enter__(self) -> RunningPeer:
        try:
            self._start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.stop()

    def _start(self) -> None:
        for rank in range(self.ranks):
            for direction, fds in (("in", self._inputs), ("out", self._outputs)):
                path = self.folder / f"{direction}.{rank}"
                os.mkfifo(path)
                # O_RDWR keeps open() from blocking until the worker opens its end.
                fds.append(os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC))
        log = (self.folder / "log").open("wb")
        starts = self.ranks if self.peer.per_rank else self.peer.per_host
        for index in range(starts):
            host = index * self.peer.per_host // starts
            substitutions = {"folder": str(self.folder), "ranks": str(self.ranks)}
            substitutions |= {"rank": str(index), "host": str(host)}
            environment = {k: v.format(**substitutions) for k, v in self.peer.environment.items()}
            self._processes.append(
                subprocess.Popen(
                    [arg.format(**substitutions) for arg in self.peer.command],
                    env={**os.environ, "OMP_NUM_THREADS": "1", **environment},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            )
        log.close()
        self._collect(self.peer.start_timeout)

    def send(self, request: str, timeout: float = 30.0) -> Reply:
        """Sends the request line to all ranks and returns their merged replies.

        Stops the peer and raises ``PeerError`` if a process exits or the timeout expires.
        """
        if self.error:
            raise PeerError(self.error)
        try:
            for fd in self._inputs:
                os.write(fd, request.encode() + b"\n")
            return self._collect(timeout)
        except PeerError as error:
            self.error = str(error)
            self.stop()
            raise

    def _collect(self, timeout: float) -> Reply:
        deadline = time.monotonic() + timeout
        lines: list[str | None] = [None] * self.ranks
        while None in lines:
            waiting = [self._outputs[rank] for rank in range(self.ranks) if lines[rank] is None]
            ready, _, _ = select.select(waiting, [], [], 0.5)
            for fd in ready:
                rank = self._outputs.index(fd)
                self._pending[rank] += os.read(fd, 1 << 16)
                line, found, rest = self._pending[rank].partition(b"\n")
                if found:
                    lines[rank], self._pending[rank] = line.decode(), rest
            if not ready:
                self._check_alive(deadline)
        return merge([parse_reply(line) for line in lines if line is not None])

    def _check_alive(self, deadline: float) -> None:
        for process in self._processes:
            if process.poll() is not None:
                raise PeerError(
                    f"{self.peer.name} exited with status {process.returncode}: {self.log_tail()}"
                )
        if time.monotonic() > deadline:
            raise PeerError(f"{self.peer.name} timed out without a reply: {self.log_tail()}")

    def log_tail(self) -> str:
        """Returns the last lines of the peer's output."""
        log = self.folder / "log"
        text = log.read_text(errors="replace").strip() if log.exists() else ""
        return " / ".join(text.splitlines()[-4:])[-500:] or "no output"

    def processes(self) -> list[psutil.Process]:
        """Returns the peer's running processes, including launchers."""
        found: list[psutil.Process] = []
        for process in self._processes:
            try:
                top = psutil.Process(process.pid)
                found += [top, *top.children(recursive=True)]
            except psutil.NoSuchProcess:
                continue
        return found

    def stop(self) -> None:
        """Sends "quit" to the ranks, then SIGTERM and SIGKILL to processes that remain."""
        for fd in self._inputs:
            try:
                os.write(fd, b"quit\n")
            except OSError:
                continue
        processes = self.processes()
        _, alive = psutil.wait_procs(processes, timeout=2)
        for signum in (signal.SIGTERM, signal.SIGKILL):
            for process in alive:
                try:
                    process.send_signal(signum)
                except psutil.NoSuchProcess:
                    continue
            _, alive = psutil.wait_procs(alive, timeout=2)
        for process in self._processes:
            process.poll()
        for fd in self._inputs + self._outputs:
            os.close(fd)
        self._inputs, self._outputs, self._processes = [], [], []
        shutil.rmtree(self.folder, ignore_errors=True)
