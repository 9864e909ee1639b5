"""A replacement for ``sys.executable`` that forks from a server which has already imported torch.

    launched.run("-np", 2, sys.executable, "train.py", python=forked_python())

Importing torch takes a rank longer than a small training. The command accepts a script, ``-c`` or
``-m``, and runs it with the caller's environment, directory, descriptors and emulated host. If it
runs horarun, the local ranks are forked too. The launcher, its ranks, their pipes and their signals
are real; only the ``exec`` of a rank is replaced. Such a job has no spares.

Use a real interpreter if the subject of a test is the startup or the exit of a process, a variable
that is read on import, or a signal to the command itself. Do not fork torchrun or the ranks of
mpirun, because those ranks find their launcher among their ancestors in /proc.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import functools
import gc
import importlib
import json
import os
import re
import runpy
import secrets
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import types
import warnings
import zlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

_MAX_DESCRIPTORS = 64
# As the argument of forked_python, selects a server that has not imported hora. It cannot fork the
# ranks of a launcher, so use its command as the interpreter of the ranks.
WITHOUT_HORA = "--without-hora"
_OWNER = "TEST_FORK_SERVER_OWNER"

# Sends its descriptors and a request, and then ends in the same way as the forked process.
_CLIENT = """#!{python} -IS
import json, os, signal, socket, sys
fds = [int(fd) for fd in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{{fd}}")]
server = socket.socket(socket.AF_UNIX)
server.connect({address!r})
socket.send_fds(server, [b" "], fds)
request = dict(pid=os.getpid(), argv=sys.argv[1:], env=dict(os.environ), cwd=os.getcwd(), fds=fds)
server.sendall(json.dumps(request).encode() + b"\\n")
code = int(server.recv(16))
if code < 0:
    if signal.getsignal(-code) != signal.SIG_DFL:
        signal.signal(-code, signal.SIG_DFL)
    os.kill(os.getpid(), -code)
sys.exit(code)
"""


def share_servers() -> None:
    """Makes this process and its descendants use the same servers, which exit when it does."""
    os.environ[_OWNER] = f"{os.getpid()}-{secrets.token_hex(4)}"


@functools.cache
def forked_python(*modules: str) -> str:
    """Returns the path of the command. The first call starts a server that imports ``modules``."""
    if _OWNER not in os.environ:
        share_servers()
    owner = os.environ[_OWNER]
    kind = zlib.crc32(repr((sys.executable, modules)).encode())
    folder = Path(tempfile.gettempdir(), f"hora-fork-{owner}-{kind:x}")
    folder.mkdir(mode=0o700, exist_ok=True)
    assert folder.lstat().st_uid == os.geteuid(), f"{folder} belongs to another user"
    command = folder / "python"
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not command.exists():
            _start_server(folder, int(owner.partition("-")[0]), modules)
    subprocess.run([command, "-c", ""], check=True)  # no job's timeout includes the imports
    return str(command)


def _start_server(folder: Path, owner_pid: int, modules: Sequence[str]) -> None:
    from support.jobs.pidfd import pidfd_open  # the server cannot import this package

    command = folder / "python"
    address = str(folder / "socket")
    command.write_text(_CLIENT.format(python=sys.executable, address=address))
    command.chmod(0o700)
    env = {name: value for name, value in os.environ.items() if not name.startswith("HORA_")}
    # A process cannot fork safely once it has started thread pools or used a GPU.
    env |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen()
        owner = pidfd_open(owner_pid)
        subprocess.Popen(
            [sys.executable, "-u", __file__, str(listener.fileno()), str(owner), *modules],
            env=env,
            stdin=subprocess.PIPE,  # forked processes inherit sys.stdin, which must not seek
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno(), owner],
        ).stdin.close()
        os.close(owner)


class _ForkedRank:
    """Replaces ``rank_process.spawn`` and the ``Popen`` object that it returns."""

    def __init__(
        self, command: Sequence[str], env: Mapping[str, str], pass_fds: Sequence[int], **_: object
    ) -> None:
        from hora.launch.ranks.process_tree import die_with_parent

        assert command[0] == sys.executable, f"a forked horarun cannot start {command[0]}"
        stdout, child_stdout = os.pipe()
        stderr, child_stderr = os.pipe()
        launcher = os.getpid()
        self.pid = _fork_while_threads_sleep()
        if self.pid == 0:
            os.setsid()
            die_with_parent(launcher)
            os.dup2(child_stdout, 1)
            os.dup2(child_stderr, 2)
            _reset_as_exec_does(env, pass_fds)
            _exit_after(lambda: _run_python(command[1:]))
        os.close(child_stdout)
        os.close(child_stderr)
        self.stdout = os.fdopen(stdout, "rb")
        self.stderr = os.fdopen(stderr, "rb")


def _fork_while_threads_sleep() -> int:
    """Forks at a moment when the launcher's store thread is blocked and therefore holds no lock."""
    while True:
        before = _other_threads()
        if any("sleeping" not in state for state, *_ in before):
            time.sleep(0.001)
            continue
        read_end, write_end = os.pipe()
        with warnings.catch_warnings():  # from 3.12, Python warns about any other thread
            warnings.simplefilter("ignore", DeprecationWarning)
            pid = os.fork()
        if pid == 0:
            os.close(write_end)
            if not os.read(read_end, 1):
                os._exit(1)
            return 0
        is_safe = _other_threads() == before
        os.write(write_end, b"1" if is_safe else b"")
        os.close(write_end)
        os.close(read_end)
        if is_safe:
            return pid
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def _other_threads() -> list[list[str]]:
    """Returns the state and the context switch counts of each thread but the main one."""
    tasks = (task for task in Path("/proc/self/task").iterdir() if int(task.name) != os.getpid())
    pattern = re.compile(r"^(?:State|\w+_ctxt_switches):.*", re.MULTILINE)
    return [pattern.findall((task / "status").read_text()) for task in tasks]


def _reset_as_exec_does(env: Mapping[str, str], pass_fds: Sequence[int]) -> None:
    gc.freeze()  # a finalizer of the launcher's objects would close a reused descriptor
    signal.set_wakeup_fd(-1)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    for fd in set(map(int, os.listdir("/proc/self/fd"))) - {0, 1, 2, *pass_fds}:
        with contextlib.suppress(OSError):
            os.close(fd)
    os.environ.clear()
    os.environ.update(env)


def _run_python(argv: Sequence[str]) -> None:
    """Runs ``python ARGV`` in this process."""
    import numpy
    import torch

    torch.default_generator.seed()  # otherwise all ranks would start with equal parameters
    numpy.random.seed()
    if argv[:2] != ["-m", "hora.launch"] and os.getenv("TORCH_DEVICE_BACKEND_AUTOLOAD") != "0":
        importlib.import_module("_hora_autoload").register()  # as ``import torch`` does
    folder = "" if argv[0] in ("-c", "-m") else os.path.dirname(os.path.realpath(argv[0]))
    sys.path[:1] = [folder, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    if argv[0] == "-m":
        sys.argv = list(argv[1:])
        runpy.run_module(argv[1], run_name="__main__", alter_sys=True)
        return
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if argv[0] == "-c":
        sys.argv = ["-c", *argv[2:]]
        source = argv[1]
        name = "<string>"
    else:
        sys.argv = list(argv)
        source = Path(argv[0]).read_text()
        name = os.path.abspath(argv[0])
        main.__file__ = name
    exec(compile(source, name, "exec", dont_inherit=True), vars(main))


def _exit_after(main: Callable[[], None]) -> NoReturn:
    """Calls ``main`` and exits as the interpreter does, except that no finalizers run."""
    code = 1
    try:
        try:
            main()
            code = 0
        except SystemExit as stop:
            if isinstance(stop.code, int | None):
                code = stop.code or 0
            else:
                print(stop.code, file=sys.stderr)
        except BaseException:
            sys.last_type, sys.last_value, sys.last_traceback = sys.exc_info()
            sys.excepthook(*sys.exc_info())
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def _preload(modules: Sequence[str]) -> None:
    """Imports the modules that a rank needs, including those that torch loads on first use."""
    if WITHOUT_HORA in modules:
        os.environ["TORCH_DEVICE_BACKEND_AUTOLOAD"] = "0"
        importlib.import_module("torch._dynamo")
        return
    import hora.torch as hvd
    import hora.torch.elastic.distributed.process_groups
    import psutil  # noqa: F401
    import torch
    import torch.distributed.fsdp
    import torchdata.stateful_dataloader  # noqa: F401
    from hora.launch import cli  # noqa: F401
    from hora.launch.ranks import rank_process

    rank_process.spawn = _ForkedRank
    for name in modules:
        importlib.import_module(name)
    for name in hora.torch.__all__:
        getattr(hvd, name)
    model = torch.nn.Linear(2, 2)
    model(torch.ones(2)).sum().backward()
    torch.optim.Adam(model.parameters()).step()


def _run_request(request: dict[str, Any], fds: Sequence[int]) -> None:
    """Takes over the namespaces, directory and descriptors of the client, and runs its command."""
    libc = ctypes.CDLL(None, use_errno=True)
    for kind in ("net", "uts", "mnt"):
        namespace = f"/proc/{request['pid']}/ns/{kind}"
        is_other = not os.path.samefile(namespace, f"/proc/self/ns/{kind}")
        if is_other and libc.setns(os.open(namespace, os.O_RDONLY), 0) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
    os.chdir(request["cwd"])
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(request["fds"]) + 1) for fd in fds]
    for copy, number in zip(copies, request["fds"], strict=True):
        os.dup2(copy, number)
    _reset_as_exec_does(request["env"], request["fds"])
    _run_python(request["argv"])


def _serve_client(client: socket.socket) -> None:
    """Replies with the exit code once all processes have exited. Kills them if the client exits."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    fds = socket.recv_fds(client, 1, _MAX_DESCRIPTORS)[1]
    with client.makefile() as file:
        request = json.loads(file.readline())
    if (pid := os.fork()) == 0:
        _exit_after(lambda: _run_request(request, fds))
    # This import follows the fork, because the command may need a process without hora.
    from hora.launch.ranks.process_tree import become_subreaper, descendants, signal_processes

    def kill_when_client_exits() -> None:
        client.recv(1)
        signal_processes(descendants(os.getpid()), signal.SIGKILL)

    become_subreaper()
    for fd in fds:
        os.close(fd)
    threading.Thread(target=kill_when_client_exits, daemon=True).start()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    with contextlib.suppress(ChildProcessError):  # the orphans of a killed launcher
        while True:
            os.wait()
    with contextlib.suppress(BrokenPipeError):
        client.sendall(b"%d" % code)


def _serve(listener: socket.socket, owner: int, modules: Sequence[str]) -> None:
    """Serves each client in a process of its own, until the pidfd ``owner`` reports an exit."""
    try:
        _preload(modules)
        gc.freeze()
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the children
        while owner not in select.select([owner, listener], [], [])[0]:
            with listener.accept()[0] as client:
                if os.fork() == 0:
                    _exit_after(lambda: _serve_client(client))
    finally:
        shutil.rmtree(os.path.dirname(listener.getsockname()))
    os._exit(0)  # finalizing torch takes a second


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2]), sys.argv[3:])
