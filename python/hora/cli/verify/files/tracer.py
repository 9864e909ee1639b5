"""Traces the processes of a run, and applies the redirection to their system calls."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import platform
import signal
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from hora.cli.verify.files import discarded, ptrace, seccomp, system_calls
from hora.cli.verify.files.overlay import Overlay, ProtectionError
from hora.cli.verify.files.ptrace import PATH_MAX, StoppedCall
from hora.cli.verify.files.redirection import Arguments, Redirection
from hora.cli.verify.files.writers import Writers

_PR_SET_PTRACER = 0x59616D61
# TRACESYSGOOD, TRACEFORK, TRACEVFORK, TRACECLONE, TRACEEXEC, TRACESECCOMP and EXITKILL
_OPTIONS = 0x1 | 0x2 | 0x4 | 0x8 | 0x10 | 0x80 | 0x100000
_EVENT_EXEC, _EVENT_SECCOMP, _EVENT_STOP = 4, 7, 128
_RETURN_SIGNAL = signal.SIGTRAP | 0x80
_OWN_TRACEES = 0x40000000 | 0x20000000  # __WALL | __WNOTHREAD
_BUFFER_BYTES = 2 * PATH_MAX
_RANK = struct.Struct("i")  # the request of a process
_DONE = b"d"
_CANNOT_TRACE = (
    "hora verify protects your files with ptrace and seccomp, which failed: {}. Run it without a "
    "debugger, and with kernel.yama.ptrace_scope at most 1. In a container, add the capability "
    "SYS_PTRACE"
)


def attach(folder: Path, rank: int) -> None:
    """Makes the ``Tracer`` of a folder trace this process and its future children, as a rank.

    Raises:
        ProtectionError: The system does not permit that.
    """
    try:
        _request_tracing(folder, rank)
        seccomp.install()
    except OSError as error:
        raise ProtectionError(_CANNOT_TRACE.format(error.strerror)) from None


def _request_tracing(folder: Path, rank: int) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(_address(folder))
        with suppress(OSError):  # only Yama needs and knows it
            ptrace.call_libc("prctl", _PR_SET_PTRACER, _peer(connection)[0], 0, 0, 0)
        connection.sendall(_RANK.pack(rank))
        if connection.recv(1) != _DONE:
            raise OSError(errno.EPERM, "the tracer has rejected the request")


def _address(folder: Path) -> str:
    return f"\0{folder.name}"


def _peer(connection: socket.socket) -> tuple[int, int]:
    """Returns the IDs of the other process and of its user."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return struct.unpack("iI4x", credentials)


class Tracer:
    """Owns the overlay of a run, and a thread for each process that has called ``attach``.

    The end of its context kills the remaining processes. If the context has not raised, it then
    sets the attributes, or raises the ``ProtectionError`` that has ended the run. The kernel kills
    the processes if the tracer dies. No other thread may wait for a traced process, because
    ``waitpid`` would take that process's stops from the tracer.

    Attributes:
        discarded: The bytes of the new files in each folder that has many of them.
        shared_files: The ranks that have written each file, if there are several.
    """

    def __init__(self, folder: Path, kept: Sequence[str] = ()) -> None:
        if platform.machine() not in system_calls.MACHINES:
            raise ProtectionError(
                f"hora verify cannot protect your files on {platform.machine()}. Run it on "
                f"{' or '.join(system_calls.MACHINES)}"
            )
        self.discarded: dict[str, int] = {}
        self.shared_files: dict[str, list[int]] = {}
        self._overlay = Overlay(os.fspath(folder), kept)
        self._writers = Writers(self._overlay)
        self._redirection = Redirection(self._overlay, self._writers)
        self._lock = threading.Lock()  # guards the overlay and the following fields
        self._tracees: set[int] = set()
        self._has_ended = False
        self._error: ProtectionError | None = None
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(_address(folder))
        self._listener.listen()
        self._threads: list[threading.Thread] = []

    def __enter__(self) -> Tracer:
        return self

    def start(self) -> None:
        """Starts the first thread. A fork with a ``preexec_fn`` must precede this call."""
        self._start_thread(self._accept)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            self._end()
            self._listener.shutdown(socket.SHUT_RDWR)
            for thread in self._threads:  # the first one appends the others
                thread.join()
            if kind is None and self._error is not None:
                raise self._error
            if kind is None:
                self.shared_files = self._writers.shared_files()
                self.discarded = discarded.large_folders(self._overlay.new_files())
        finally:
            self._listener.close()
            self._redirection.close()
            self._overlay.close()

    def _start_thread(self, function: Callable[[], None]) -> None:
        def run() -> None:
            try:
                function()
            except ProtectionError as error:
                self._end(error)
            except BaseException as error:
                self._end(ProtectionError(f"The tracer of hora verify has failed: {error!r}"))
                raise

        thread = threading.Thread(target=run, name="hora-verify-tracer", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _end(self, error: ProtectionError | None = None) -> None:
        with self._lock:
            self._error = self._error or error
            self._has_ended = True
            for thread in self._tracees:
                with suppress(ProcessLookupError):
                    os.kill(thread, signal.SIGKILL)
            self._tracees.clear()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                if self._has_ended:
                    return
                raise
            if _peer(connection)[1] == os.geteuid():
                self._start_thread(partial(self._serve, connection))
            else:
                connection.close()

    def _serve(self, connection: socket.socket) -> None:
        request = b""
        with connection, suppress(ConnectionError):  # the process may have been killed
            request = connection.recv(_RANK.size, socket.MSG_WAITALL)
            if len(request) == _RANK.size:
                self._seize(_peer(connection)[0])
                connection.sendall(_DONE)
        if len(request) == _RANK.size:
            self._trace(*_RANK.unpack(request))

    def _seize(self, process: int) -> None:
        threads = []
        with suppress(FileNotFoundError):
            threads = list(map(int, os.listdir(f"/proc/{process}/task")))
        for thread in threads:
            try:
                ptrace.request(ptrace.SEIZE, thread, 0, _OPTIONS)
            except ProcessLookupError:
                continue
            except OSError as error:
                raise ProtectionError(_CANNOT_TRACE.format(error.strerror)) from None
            self._register(thread)

    def _register(self, thread: int) -> None:
        with self._lock:
            self._tracees.add(thread)
            if self._has_ended:
                os.kill(thread, signal.SIGKILL)

    def _trace(self, rank: int) -> None:
        """Handles the stops of this thread's tracees until all have exited."""
        tracees: dict[int, _Tracee] = {}
        while True:
            try:
                thread, status = os.waitpid(-1, _OWN_TRACEES)
            except ChildProcessError:
                return
            gone = thread
            with suppress(ProcessLookupError):  # it was killed, and its exit follows
                if os.WIFSTOPPED(status):
                    gone = 0
                    if thread not in tracees or status >> 16 == _EVENT_EXEC:
                        tracees[thread] = _Tracee(thread, partial(self._translate, rank))
                        self._register(thread)
                    if status >> 16 == _EVENT_EXEC and (former := _former_id(thread)) != thread:
                        gone = former
                    tracees[thread].resume(status)
            if gone:
                tracees.pop(gone, None)
                with self._lock:
                    self._tracees.discard(gone)

    def _translate(self, rank: int, call: StoppedCall) -> Arguments | int:
        with self._lock:
            try:
                return self._redirection.translate(call, rank)
            except OSError as error:
                return -(error.errno or errno.EIO)


def _former_id(thread: int) -> int:
    """Returns the ID of the thread that has called ``execve``, and thereby got its process's ID."""
    former = ctypes.c_ulong()
    ptrace.request(ptrace.GET_EVENT_MESSAGE, thread, 0, ctypes.addressof(former))
    return former.value


class _Tracee:
    """A traced thread, until it exits or executes another program."""

    def __init__(self, thread: int, translate: Callable[[StoppedCall], Arguments | int]) -> None:
        self._thread = thread
        self._translate = translate
        self._buffer = 0  # for new paths. A stack may be too small for them, as in Go
        self._on_return: Callable[[], None] | None = None

    def resume(self, status: int) -> None:
        """Handles a stop, given its result of ``waitpid``."""
        event, signum, delivered = status >> 16, os.WSTOPSIG(status), 0
        if event == _EVENT_STOP and signum != signal.SIGTRAP:  # job control has stopped it
            ptrace.request(ptrace.LISTEN, self._thread)
            return
        if event == _EVENT_SECCOMP:
            self._start(StoppedCall(self._thread))
        elif signum == _RETURN_SIGNAL and self._on_return is not None:
            self._on_return()
            self._on_return = None
        elif not event:
            delivered = signum
        operation = ptrace.CONTINUE_TO_RETURN if self._on_return else ptrace.CONTINUE
        ptrace.request(operation, self._thread, 0, delivered)

    def _start(self, call: StoppedCall) -> None:
        changes = self._translate(call)
        if isinstance(changes, int):
            call.skip(changes)
        elif changes and not self._buffer:
            access, kind = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
            number = system_calls.number_of(system_calls.MMAP)
            call.replace([0, _BUFFER_BYTES, access, kind, -1, 0], number)
            self._on_return = partial(self._finish_allocation, call)
        elif changes:
            self._replace(call, changes)

    def _finish_allocation(self, call: StoppedCall) -> None:
        if (address := call.result()) < 0:
            call.restore()  # the original call fails with ENOMEM
        else:
            self._buffer = address
            call.repeat()

    def _replace(self, call: StoppedCall, changes: Arguments) -> None:
        arguments, data = list(call.arguments), b""
        for index, value in changes.items():
            arguments[index] = value if isinstance(value, int) else self._buffer + len(data)
            data += b"" if isinstance(value, int) else value
        try:
            call.write(self._buffer, data)
        except OSError:
            call.skip(-errno.EFAULT)
        else:
            call.replace(arguments)
            self._on_return = call.restore
