"""Emulated hosts (see benchmarks/cluster/network.py), each with an sshd of its own.

with Hosts(2, tmp_path) as hosts:
    job = hosts.run("h1", *hosts.horarun("-H", "h1:2,h2:2", "true"))
"""

from __future__ import annotations

import functools
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import pytest

from support.jobs.waiting import wait_until

sys.path.insert(0, str(Path(__file__).resolve().parents[4]))

from benchmarks.cluster import network
from benchmarks.cluster.network import Network, find_tool, ip

SSH_PORT = 2222
# Run on a host, this drops its packets to the host with the given number until its link is reset.
DROP_PACKETS_TO = "ip neigh replace 10.77.0.{} lladdr 02:00:00:00:00:01 dev eth0 nud permanent"
_READY_TIMEOUT_S = 20.0


@functools.cache
def unavailable_reason() -> str:
    """Returns the reason why this machine cannot create hosts, or "" if it can."""
    return network.unavailable_reason("sshd", "ssh", "ssh-keygen")


class Hosts(Network):
    """A network that also owns the daemons and keys of ssh. Skips the test if it is unavailable."""

    def __init__(
        self,
        size: int,
        folder: Path,
        names_resolve: bool = True,
        environment: Mapping[str, str] | None = None,
        interfaces: int = 1,
    ) -> None:
        if reason := unavailable_reason():
            pytest.skip(reason)
        super().__init__(size, interfaces=interfaces, names_resolve=names_resolve)
        self._environment = environment or {}  # for the commands that sshd runs
        self._folder = folder

    # --- use -------------------------------------------------------------------------------------

    def link_local(self, name: str) -> str:
        """Returns the link-local address of eth0, once no host's address is tentative."""
        return {host: self._wait_for_link_local(host) for host in self.names}[name]

    def _wait_for_link_local(self, name: str) -> str:
        argv = ("-n", self.namespace(name), "-6", "-o", "addr", "show", "dev", "eth0")
        listed = wait_until(
            lambda: ip(*argv, "scope", "link", "-tentative").split(), f"the address of {name}"
        )
        return listed[3].partition("/")[0] + "%eth0"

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
        ssh = f"{find_tool('ssh')} -p {SSH_PORT} -i {self._folder}/id {options}"
        script.write_text(f'#!/bin/sh\nexec {ssh} "$@"\n')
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
        listed = ip("netns", "pids", self.namespace(name)).split()
        return [int(pid) for pid in listed if "sshd" not in _name_of(pid)]

    def set_link(self, name: str, state: str) -> None:
        """Sets the host's network link "down" or "up"."""
        ip("-n", self.namespace(name), "link", "set", "eth0", state)

    def stop_sshd(self, name: str) -> None:
        """Kills the host's sshd and all its sessions."""
        for pid in ip("netns", "pids", self.namespace(name)).split():
            if "sshd" in _name_of(pid):
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)

    def start_sshd(self, name: str, address: str = "") -> None:
        """Starts the host's sshd and waits until it listens."""
        config = self._folder / f"sshd_{name}.conf"
        variables = " ".join(f"{name}={value}" for name, value in self._environment.items())
        settings = (
            f"Port {SSH_PORT}\nListenAddress {address or self.address(name)}\n"
            f"HostKey {self._folder}/host_key\n"
            f"AuthorizedKeysFile {self._folder}/id.pub\nPidFile none\nUsePAM no\nStrictModes no\n"
            "PermitRootLogin prohibit-password\nPasswordAuthentication no\n"
            "SetEnv SHLVL=1\n"  # a nested bash does not run the user's .bashrc
            "KexAlgorithms curve25519-sha256\n"  # the post-quantum default is much slower
        )
        if variables:  # the shell's startup files could override SetEnv
            settings += f'ForceCommand env {variables} sh -c "$SSH_ORIGINAL_COMMAND"\n'
        config.write_text(settings)
        Path("/run/sshd").mkdir(exist_ok=True)
        argv = self.command(name, find_tool("sshd"), "-D", "-e", "-f", str(config))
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

    def _set_up(self) -> None:
        super()._set_up()
        self._make_keys()
        for name in self.names:
            self.start_sshd(name)

    def _make_keys(self) -> None:
        keygen = find_tool("ssh-keygen")
        for name in ("id", "host_key"):
            path = str(self._folder / name)
            subprocess.run([keygen, "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
        kind, public, *_ = (self._folder / "host_key.pub").read_text().split()
        lines = [f"[{name}]:{SSH_PORT} {kind} {public}\n" for name in self.names]
        (self._folder / "known_hosts").write_text("".join(lines))


def _name_of(pid: str) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text()
    except OSError:
        return ""
