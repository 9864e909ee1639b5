"""How a host's agent is started: by ssh with the user's own configuration, by srun, or directly."""

from __future__ import annotations

import shlex
import sys

from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import SshOptions
from hora.launch.remote.agent_protocol import SRUN_FLAG
from hora.version import IMPORTED_FROM

# Where this hora lies there, too (a shared folder), it is the one to use; else what is installed.
# The folder is not left on the path, which it would reorder.
_ENTRY_CODE = (
    "import sys; sys.path.insert(0, sys.argv.pop(1)); import hora; del sys.path[0]; "
    "from hora.launch.remote.agent import main; main()"
)


def agent_argv(host: Host, ssh: SshOptions, *options: str) -> list[str]:
    """The argument vector that starts the agent there, wherever that is."""
    if host.srun:
        return [*host.srun, "--", *local_agent_argv(ssh.python, SRUN_FLAG, *options)]
    return local_agent_argv("", *options) if host.is_local else ssh_argv(host.name, ssh, *options)


def local_agent_argv(python: str = "", *options: str) -> list[str]:
    """The agent's argument vector, for this host."""
    return [python or sys.executable, "-c", _ENTRY_CODE, IMPORTED_FROM, *options]


def ssh_argv(host: str, ssh: SshOptions, *options: str) -> list[str]:
    """The argument vector that starts the agent on ``host``; a checked host name.

    The user's options come before ours, so that they win; only asking for a password is never
    possible. ssh gives the command to the remote shell as one string: it holds nothing but the
    interpreter, the package's folder and our options, all quoted.
    """
    patience = max(1, round(ssh.connect_timeout_s))
    words = ["ssh", "-T", "-o", "BatchMode=yes"]
    for option in ssh.options:
        words += ["-o", option]
    if ssh.port is not None:
        words += ["-p", str(ssh.port)]
    if ssh.identity_file:
        words += ["-i", ssh.identity_file]
    for option in (
        f"ConnectTimeout={patience}", "ServerAliveInterval=5", "ServerAliveCountMax=3",
        "ClearAllForwardings=yes", "ForwardX11=no",
    ):  # fmt: skip
        words += ["-o", option]
    remote = [shlex.quote(word) for word in local_agent_argv(ssh.python, *options)]
    return [*words, "--", host.replace("[", "").replace("]", ""), *remote]
