"""The commands that reach a host: they start its agent, or wait until it accepts a login."""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
import time

from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import MultiHostSpec, SshOptions
from hora.launch.remote.agent_protocol import SRUN_FLAG
from hora.version import IMPORTED_FROM

_RETRY_INTERVAL_S = 1.0
_SSH_FAILED = 255  # the exit status for ssh's own errors
# The agent imports hora from the launcher's directory if that exists, as on a shared file system.
# The directory is then removed from sys.path, so that it shadows no other package.
_ENTRY_CODE = (
    "import sys; sys.path.insert(0, sys.argv.pop(1)); import hora; del sys.path[0]; "
    "from hora.launch.remote.agent import main; main()"
)


def agent_argv(host: Host, ssh: SshOptions, *options: str) -> list[str]:
    """Returns the argv that starts the agent on ``host``, whose name must have been validated.

    Over ssh, the remote shell gets one string with only the interpreter, the package directory and
    the agent's options, all quoted.
    """
    python = ssh.python or sys.executable
    entry = ["-c", _ENTRY_CODE, IMPORTED_FROM]
    if host.srun:
        return [*host.srun, "--", python, *entry, SRUN_FLAG, *options]
    if host.is_local:
        return [sys.executable, *entry, *options]
    return [*_login_argv(host.name, ssh), *map(shlex.quote, [python, *entry, *options])]


def wait_for_hosts(cluster: MultiHostSpec) -> None:
    """Blocks until every ssh host accepts a login, but at most for ``cluster.ssh.wait_s``.

    Prints the first error of each host. The host checks report a host that still fails afterward.
    """
    deadline = time.monotonic() + cluster.ssh.wait_s
    try:
        for host in cluster.hosts:
            if not (host.is_local or host.srun):
                _wait_for_login(host.name, cluster.ssh, deadline)
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


def _wait_for_login(host: str, ssh: SshOptions, deadline: float) -> None:
    is_reported = False
    while time.monotonic() < deadline and (error := _login_error(host, ssh)):
        if not is_reported:
            print(f"hora: waiting for {host}: {error}", file=sys.stderr)
            is_reported = True
        time.sleep(max(0.0, min(_RETRY_INTERVAL_S, deadline - time.monotonic())))


def _login_error(host: str, ssh: SshOptions) -> str:
    """Tries one login. Returns ssh's error, or "" if another attempt would not help."""
    try:
        login = subprocess.run(
            [*_login_argv(host, ssh), "true"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=ssh.hello_timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"the login timed out after {ssh.hello_timeout_s:g} s"
    except OSError:  # ssh is not installed
        return ""
    lines = login.stderr.decode(errors="replace").splitlines() or ["ssh failed"]
    return lines[-1] if login.returncode == _SSH_FAILED else ""


def _login_argv(host: str, ssh: SshOptions) -> list[str]:
    """Returns the ssh argv without a command.

    The user's options precede the defaults and therefore override them, except that ssh never asks
    for a password.
    """
    timeout_s = max(1, round(ssh.connect_timeout_s))
    argv = ["ssh", "-T", "-o", "BatchMode=yes"]
    for option in ssh.options:
        argv += ["-o", option]
    if ssh.port is not None:
        argv += ["-p", str(ssh.port)]
    if ssh.identity_file:
        argv += ["-i", ssh.identity_file]
    # ServerAliveInterval stays unset: the launcher's heartbeats decide when a silent host is lost.
    for option in (f"ConnectTimeout={timeout_s}", "ClearAllForwardings=yes", "ForwardX11=no"):
        argv += ["-o", option]
    return [*argv, "--", host.replace("[", "").replace("]", "")]
