"""Several hosts on one machine: network namespaces behind a bridge, each with an sshd of its own.

    with Hosts(2, tmp_path) as hosts:
        job = hosts.run("h1", *hosts.horarun("-H", "h1:2,h2:2", "true"))

The hosts are named h1, h2, ... and have the addresses 10.77.0.1, 10.77.0.2, ... on eth0. Each has
its own loopback interface, and all share the file system. Everything is removed at the end, even
after a partial setup.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from types import TracebackType

SSH_PORT = 2222
_NETWORK = "10.77.0"
# Run on a host, this drops its packets to the host with the given number until its link is reset.
LOSE_WAY = f"ip neigh replace {_NETWORK}.{{}} lladdr 02:00:00:00:00:01 dev eth0 nud permanent"
_TOOLS = ("ip", "sshd", "ssh", "ssh-keygen", "unshare")
_READY_TIMEOUT_S = 20.0
_network_ids = count(1)  # makes this process's namespace names unique
_ENTRY_CODE = 'hostname "$1"; shift; exec "$@"'


def why_impossible() -> str:
    """Returns the reason why this machine cannot create hosts, or "" if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [tool for tool in _TOOLS if not _find(tool)]
    if missing:
        return f"{', '.join(missing)} missing (apt-get install openssh-server iproute2)"
    probe = f"hora-probe-{os.getpid()}"
    made = subprocess.run([_find("ip"), "netns", "add", probe], capture_output=True, check=False)
    if made.returncode:
        return f"no network namespace can be made: {made.stderr.decode().strip()}"
    _ip("netns", "del", probe)
    return ""


class Hosts:
    """A context manager that owns the namespaces, daemons, keys and files of the hosts."""

    def __init__(
        self,
        size: int,
        folder: Path,
        names_resolve: bool = True,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        self._names_resolve = names_resolve  # False imitates Kubernetes pods
        self._environment = environment or {}  # for the commands that sshd runs
        self.names = [f"h{number}" for number in range(1, size + 1)]
        self._folder = folder
        self._stack = ExitStack()
        self._prefix = f"hora-{os.getpid()}-{next(_network_ids)}"
        self._switch = f"{self._prefix}-switch"

    def __enter__(self) -> Hosts:
        try:
            self._make_keys()
            self._add_namespace(self._switch)
            _ip("-n", self._switch, "link", "add", "br0", "type", "bridge")
            _ip("-n", self._switch, "link", "set", "br0", "up")
            for index, name in enumerate(self.names):
                self._connect(name, index)
            for name in self.names:
                self.start_sshd(name)
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stack.close()

    # --- use -------------------------------------------------------------------------------------

    def address(self, name: str) -> str:
        """Returns the host's address on the shared network."""
        return f"{_NETWORK}.{self.names.index(name) + 1}"

    def link_local(self, name: str) -> str:
        """Returns the link-local address of eth0, once no host's address is tentative."""
        return {host: self._wait_for_link_local(host) for host in self.names}[name]

    def _wait_for_link_local(self, name: str) -> str:
        deadline = time.monotonic() + _READY_TIMEOUT_S
        while time.monotonic() < deadline:
            argv = ("-6", "-o", "addr", "show", "dev", "eth0", "scope", "link", "-tentative")
            for line in _ip("-n", self.namespace(name), *argv).splitlines():
                return line.split()[3].partition("/")[0] + "%eth0"
            time.sleep(0.05)
        raise AssertionError(f"{name} has no link-local address")

    def namespace(self, name: str) -> str:
        """Returns the name of the host's network namespace."""
        return f"{self._prefix}-{name}"

    def command(self, name: str, *argv: str) -> list[str]:
        """Returns the argv that runs ``argv`` on the host."""
        enter = [_find("unshare"), "--uts", "sh", "-c", _ENTRY_CODE, "sh", name]
        return [_find("ip"), "netns", "exec", self.namespace(name), *enter, *argv]

    def horarun(self, *argv: str) -> list[str]:
        """Returns a horarun argv whose ssh uses this network's keys and port."""
        options = ["--ssh-port", str(SSH_PORT), "--ssh-identity-file", str(self._folder / "id")]
        for option in self._ssh_options():
            options += ["--ssh-option", option]
        return [sys.executable, "-m", "hora.launch", *options, *argv]

    def ssh_script(self) -> Path:
        """Returns an ssh wrapper with this network's keys and port, for other launchers."""
        script = self._folder / "ssh.sh"
        options = " ".join(f"-o {option}" for option in self._ssh_options())
        script.write_text(
            f'#!/bin/sh\nexec {_find("ssh")} -p {SSH_PORT} -i {self._folder}/id {options} "$@"\n'
        )
        script.chmod(0o755)
        return script

    def _ssh_options(self) -> tuple[str, ...]:
        return (
            f"UserKnownHostsFile={self._folder / 'known_hosts'}",
            "GlobalKnownHostsFile=none",
            "StrictHostKeyChecking=yes",
            "IdentitiesOnly=yes",
        )

    def start(
        self, name: str, argv: Sequence[str], env: Mapping[str, str] | None = None
    ) -> subprocess.Popen[str]:
        """Starts a program on the host; its stdout and stderr are pipes."""
        return subprocess.Popen(
            self.command(name, *argv),
            env={**os.environ, **(env or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(
        self,
        name: str,
        argv: Sequence[str],
        limit_s: float = 60,
        env: Mapping[str, str] | None = None,
    ) -> tuple[int, str, str]:
        """Runs a program on the host and returns (exit code, stdout, stderr)."""
        process = self.start(name, argv, env)
        try:
            out, err = process.communicate(timeout=limit_s)
        finally:
            process.kill()
        return process.returncode, out, err

    def processes(self, name: str) -> list[int]:
        """Returns the pids of all processes on the host except sshd."""
        listed = _ip("netns", "pids", self.namespace(name)).split()
        return [int(pid) for pid in listed if "sshd" not in _name_of(pid)]

    def set_link(self, name: str, state: str) -> None:
        """Sets the host's network link "down" or "up"."""
        _ip("-n", self.namespace(name), "link", "set", "eth0", state)

    def stop_sshd(self, name: str) -> None:
        """Kills the host's sshd and all its sessions."""
        for pid in _ip("netns", "pids", self.namespace(name)).split():
            if "sshd" in _name_of(pid):
                _kill(int(pid))

    def start_sshd(self, name: str) -> None:
        """Starts the host's sshd and waits until it listens."""
        config = self._folder / f"sshd_{name}.conf"
        variables = " ".join(f"{name}={value}" for name, value in self._environment.items())
        config.write_text(
            f"Port {SSH_PORT}\nListenAddress {self.address(name)}\n"
            f"HostKey {self._folder}/host_key\n"
            f"AuthorizedKeysFile {self._folder}/id.pub\nPidFile none\nUsePAM no\nStrictModes no\n"
            "PermitRootLogin prohibit-password\nPasswordAuthentication no\n"
            # The shell's startup files could override SetEnv.
            + f'ForceCommand env {variables} sh -c "$SSH_ORIGINAL_COMMAND"\n'
            * bool(variables)
        )
        Path("/run/sshd").mkdir(exist_ok=True)
        argv = self.command(name, _find("sshd"), "-D", "-e", "-f", str(config))
        daemon = subprocess.Popen(argv, stderr=subprocess.PIPE, text=True)
        timer = threading.Timer(_READY_TIMEOUT_S, daemon.kill)
        timer.start()
        assert daemon.stderr
        output = ""
        for line in daemon.stderr:
            output += line
            if "Server listening" in line:
                break
        timer.cancel()
        log = threading.Thread(target=daemon.stderr.read)  # keeps the pipe from filling up
        log.start()
        self._stack.callback(log.join)
        self._stack.callback(daemon.wait)
        self._stack.callback(daemon.kill)
        assert "Server listening" in output, f"sshd on {name}: {output}"

    # --- setup -----------------------------------------------------------------------------------

    def _make_keys(self) -> None:
        keygen = _find("ssh-keygen")
        for name in ("id", "host_key"):
            path = str(self._folder / name)
            subprocess.run([keygen, "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
        kind, public, *_ = (self._folder / "host_key.pub").read_text().split()
        lines = [f"[{name}]:{SSH_PORT} {kind} {public}\n" for name in self.names]
        (self._folder / "known_hosts").write_text("".join(lines))

    def _add_namespace(self, namespace: str) -> None:
        _ip("netns", "add", namespace)
        self._stack.callback(_remove_namespace, namespace)
        _ip("-n", namespace, "link", "set", "lo", "up")

    def _connect(self, name: str, index: int) -> None:
        namespace, port = self.namespace(name), f"port{index}"
        etc = Path("/etc/netns") / namespace
        etc.mkdir(parents=True)
        self._stack.callback(shutil.rmtree, etc)
        known = self.names if self._names_resolve else []
        lines = ["127.0.0.1 localhost", *(f"{self.address(host)} {host}" for host in known)]
        (etc / "hosts").write_text("\n".join(lines) + "\n")
        (etc / "resolv.conf").write_text("")
        self._add_namespace(namespace)
        peer = ("peer", "name", port, "netns", self._switch)
        _ip("-n", namespace, "link", "add", "eth0", "type", "veth", *peer)
        _ip("-n", self._switch, "link", "set", port, "master", "br0", "up")
        _ip("-n", namespace, "addr", "add", f"{self.address(name)}/24", "dev", "eth0")
        _ip("-n", namespace, "link", "set", "eth0", "up")


def _find(tool: str) -> str:
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])
    return shutil.which(tool, path=path) or ""


def _ip(*argv: str) -> str:
    done = subprocess.run([_find("ip"), *argv], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"ip {' '.join(argv)}: {done.stderr.strip()}"
    return done.stdout


def _name_of(pid: str) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text()
    except OSError:
        return ""


def _kill(pid: int) -> None:
    try:
        os.kill(pid, signal.SIGKILL)
    except ProcessLookupError:
        pass


def _remove_namespace(namespace: str) -> None:
    while pids := _ip("netns", "pids", namespace).split():
        for pid in pids:
            _kill(int(pid))
    _ip("netns", "del", namespace)
