"""The launcher's connection to one agent: a process (ssh, srun or the agent) and its pipes."""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from hora._internal.running_clock import RunningClock
from hora.launch.output.pipes import PipeReader
from hora.launch.output.terminal import DescriptorWriter
from hora.launch.ranks.exit_status import signal_name
from hora.launch.ranks.process_tree import die_with_parent
from hora.launch.remote.agent_protocol import MessageReader, ProtocolError, encode

_STDERR_BYTES = 4096
# ssh and the remote Python report these errors only as text on stderr.
_HINTS = {
    "No module named 'hora": "install this hora for that Python, or name one with --remote-python",
    "Host key verification failed": (
        "log in once manually, add its key to known_hosts, or accept the keys of unknown hosts "
        "with --ssh-option StrictHostKeyChecking=accept-new"
    ),
}
_MISSING_KEY_WARNING = "Warning: Identity file"


class AgentLink:
    """Owns the process and the pipes. Main thread only; never blocks.

    ``on_message`` receives each parsed line of the agent, which ``agent_messages`` decodes.
    ``error`` is the first error of the connection, or "" if there is none.
    """

    def __init__(
        self,
        argv: Sequence[str],
        selector: selectors.BaseSelector,
        on_message: Callable[[dict[str, Any]], None],
        heartbeat_interval_s: float,
        env: Mapping[str, str] | None = None,
    ) -> None:
        """Starts the process, by default in the launcher's environment. Raises OSError."""
        self._heartbeat_interval_s = heartbeat_interval_s
        self._clock = RunningClock(heartbeat_interval_s)
        self._process = subprocess.Popen(
            argv,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # the launcher forwards a terminal's Ctrl-C itself
            preexec_fn=partial(die_with_parent, os.getpid()),  # noqa: PLW1509 - see die_with_parent
        )
        assert self._process.stdin and self._process.stdout and self._process.stderr
        self.pid = self._process.pid
        self.error = ""
        self.is_running = True
        self._program = os.path.basename(argv[0])
        self._on_message = on_message
        self._reader = MessageReader("hello")
        # The exit of the process will explain a write error.
        self._stdin = DescriptorWriter(self._process.stdin.fileno(), selector, lambda *_: None)
        self._stdout = PipeReader(self._process.stdout.fileno(), selector, self._on_stdout)
        self._stderr = PipeReader(self._process.stderr.fileno(), selector, self._on_stderr)
        self._stderr_tail = b""
        self._last_sent = time.monotonic()
        self._last_received = self._clock.now()

    def send(self, kind: str, **fields: Any) -> None:
        """Queues a message and writes what can be written now."""
        self._last_sent = time.monotonic()
        self._stdin.write(encode(kind, **fields))
        self._stdin.pump()

    def set_reading(self, enabled: bool) -> None:
        """Resumes or pauses reading. A full pipe applies backpressure to the ranks' output."""
        if enabled and not self._stdout.is_reading:
            self.reset_silence()
        self._stdout.set_reading(enabled)

    @property
    def silence_s(self) -> float:
        """The time for which the launcher has run and listened without hearing from the agent."""
        return self._clock.now() - self._last_received if self._stdout.is_reading else 0.0

    def reset_silence(self) -> None:
        """Discards the silence so far."""
        self._last_received = self._clock.now()

    def tick(self, timeout_s: float) -> None:
        """Sends a heartbeat if one is due. Fails the connection after ``timeout_s`` of silence."""
        if not self.is_running:
            return
        if time.monotonic() - self._last_sent >= self._heartbeat_interval_s:
            self.send("heartbeat")
        if self.silence_s > timeout_s:
            self.fail(f"no heartbeat for {timeout_s:g} s")

    def seconds_left(self) -> float:
        """Returns the time until the next heartbeat is due."""
        return max(0.0, self._last_sent + self._heartbeat_interval_s - time.monotonic())

    def fail(self, error: str) -> None:
        """Records ``error`` unless there is an earlier one, and kills the process."""
        self.error = self.error or error
        self.kill()

    def kill(self) -> None:
        """Kills the process. The agent then reads EOF and kills its ranks."""
        if self.is_running:
            try:
                os.killpg(self.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass  # it has exited but is not reaped yet

    def on_reaped(self, status: int) -> None:
        """Handles the exit of the process: reads the rest of its output and closes the pipes."""
        code = self._process.returncode = os.waitstatus_to_exitcode(status)
        self._stdout.finish()
        self._stderr.finish()
        self.is_running = False
        self._stdin.abandon()
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            assert pipe
            pipe.close()
        self.error = self.error or self._describe_exit(code)

    def stderr_lines(self) -> list[str]:
        """Returns the last lines that the process has written to stderr."""
        lines = [line.strip() for line in self._stderr_tail.decode(errors="replace").splitlines()]
        return [line for line in lines if line and not line.startswith('Try "srun --help"')]

    def _describe_exit(self, code: int) -> str:
        lines = self.stderr_lines()
        reason = lines[-1] if lines else ""
        if not reason and self._reader.noise:
            reason = f"it printed {self._reader.noise[:60].decode(errors='replace')!r}"
        hints = [hint for mark, hint in _HINTS.items() if mark in reason]
        hints += [line for line in lines if line.startswith(_MISSING_KEY_WARNING)]
        hint = hints[0] if hints else ""
        program = self._program if self._program in ("ssh", "srun") else "the agent"
        status = f"exit {code}" if code >= 0 else f"was killed by {signal_name(-code)}"
        text = f"{program} {status}"
        if reason:
            text += f": {reason}"
        if hint:
            text += f" ({hint})"
        return text

    def _on_stdout(self, data: bytes) -> None:
        try:
            for message in self._reader.feed(data):
                self._on_message(message)
        except (ProtocolError, LookupError, TypeError, ValueError) as error:
            detail = str(error) if isinstance(error, ProtocolError) else "an invalid message"
            self._stdout.stop()
            self.fail(f"the agent's output is garbled: {detail}")
        self.reset_silence()

    def _on_stderr(self, data: bytes) -> None:
        self._stderr_tail = (self._stderr_tail + data)[-_STDERR_BYTES:]
