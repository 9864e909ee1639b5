"""The command that starts an agent: through ssh, through srun, or directly."""

from __future__ import annotations

import shlex
import sys

from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import SshOptions
from hora.launch.remote.agent_protocol import SRUN_FLAG
from hora.version import IMPORTED_FROM

# The agent imports hora from the launcher's directory if that exists, as on a shared file system.
# The directory is then removed from sys.path, so that it shadows no other package.
_ENTRY_CODE = (
    "import sys; sys.path.insert(0, sys.argv.pop(1)); import hora; del sys.path[0]; "
    "from hora.launch.remote.agent import main; main()"
)


def agent_argv(host: Host, ssh: SshOptions, *options: str) -> list[str]:
    """Returns the argv that starts the agent on ``host``."""
    if host.srun:
        return [*host.srun, "--", *local_agent_argv(ssh.python, SRUN_FLAG, *options)]
    return local_agent_argv("", *options) if host.is_local else ssh_argv(host.name, ssh, *options)


def local_agent_argv(python: str = "", *options: str) -> list[str]:
    """Returns the argv of the agent itself."""
    return [python or sys.executable, "-c", _ENTRY_CODE, IMPORTED_FROM, *options]


def ssh_argv(host: str, ssh: SshOptions, *options: str) -> list[str]:
    """Returns the ssh argv that starts the agent on ``host``, which must be a validated name.

    The user's options precede the defaults and therefore override them, except that ssh never asks
    for a password. The remote shell gets one string with only the interpreter, the package
    directory and the agent's options, all quoted.
    """
    timeout_s = max(1, round(ssh.connect_timeout_s))
    argv = ["ssh", "-T", "-o", "BatchMode=yes"]
    for option in ssh.options:
        argv += ["-o", option]
    if ssh.port is not None:
        argv += ["-p", str(ssh.port)]
    if ssh.identity_file:
        argv += ["-i", ssh.identity_file]
    for option in (
        f"ConnectTimeout={timeout_s}", "ServerAliveInterval=5", "ServerAliveCountMax=3",
        "ClearAllForwardings=yes", "ForwardX11=no",
    ):  # fmt: skip
        argv += ["-o", option]
    remote = [shlex.quote(argument) for argument in local_agent_argv(ssh.python, *options)]
    return [*argv, "--", host.replace("[", "").replace("]", ""), *remote]
