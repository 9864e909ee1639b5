"""The description of a job that results from parsing horarun's options."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hora.config.env_vars import get_seconds
from hora.launch.options.hosts import Host, HostScript
from hora.launch.output.streams import OutputStyle
from hora.membership.launcher_protocol import new_job_id
from hora.membership.size_options import SizeOptions
from hora.membership.store import ADVERTISE_ADDRESS, RACK
from hora.membership.topology import HostLayout

LOGIN_TIMEOUT_S = 6.0  # a first login can take seconds; ssh reports an unreachable host sooner


@dataclass(frozen=True)
class SshOptions:
    """Additions to the user's ssh configuration.

    ``options`` are ``-o`` values. ``python`` is the remote interpreter, or "" for the same path as
    the local one. ``connect_timeout_s`` is the time for a host's sshd to answer. ``wait_s``
    is the time to retry hosts that do not accept a login yet.
    """

    port: int | None = None
    identity_file: str | None = None
    options: tuple[str, ...] = ()
    python: str = ""
    connect_timeout_s: float = 30.0
    wait_s: float = 0.0

    @property
    def hello_timeout_s(self) -> float:
        """The timeout for an agent's "hello", including login, shell and Python startup."""
        return self.connect_timeout_s + LOGIN_TIMEOUT_S


@dataclass(frozen=True)
class MultiHostSpec:
    """A job in which this launcher starts the ranks of all hosts, through ssh or srun."""

    hosts: tuple[Host, ...]
    ssh: SshOptions = field(default_factory=SshOptions)
    standby: tuple[Host, ...] = ()  # the listed hosts that get no rank at the start
    ranks_per_host: int | None = None  # replaces the slots of every discovered host


@dataclass(frozen=True)
class NodeSpec:
    """One node of a job that has a launcher on each host.

    Node 0 runs the store at ``master_address`` and ``master_port``. All launchers read the same key
    from ``secret_file``.
    """

    node: int
    master_address: str
    master_port: int
    secret_file: Path


@dataclass(frozen=True)
class ElasticSpec:
    """The limits of an elastic job, in which failed ranks are restarted. None means no limit."""

    min_size: int  # below this size, the remaining ranks wait for more
    reset_limit: int | None = None  # the maximum number of new generations
    script: HostScript | None = None  # None: the hosts never change
    max_size: int | None = None
    host_failures: int | None = None  # the number of failed ranks at which a host is excluded
    options: SizeOptions = field(default_factory=SizeOptions)  # names the limits in messages


@dataclass(frozen=True)
class RestartSpec:
    """The limits of a job in which a failure restarts all ranks."""

    limit: int  # the maximum number of restarts, at least 1
    timeout_s: float  # the time to wait for the hosts before each restart


@dataclass(frozen=True)
class JobSpec:
    """Everything that the launcher needs to run a job."""

    layout: HostLayout
    command: Sequence[str]
    settings: Mapping[str, str] = field(default_factory=dict)  # variables that the options set
    style: OutputStyle = field(default_factory=OutputStyle)
    grace_s: float = 5.0
    verbose: bool = False
    warnings: Sequence[str] = ()  # printed before the ranks start
    servers: int = 0  # the number of parameter servers
    horovod: bool = False  # also set HOROVOD_RANK and the other topology variables
    cluster: MultiHostSpec | NodeSpec | None = None  # None: all ranks run on this host
    master_port: int = 0  # MASTER_PORT if all ranks run on this host; 0 selects a free port
    elastic: ElasticSpec | None = None  # None: the first failure ends or restarts all ranks
    restarts: RestartSpec | None = None  # None in an elastic job
    job_id: str = field(default_factory=new_job_id)
    # Under hora.run, the directory of the function and its results; the last item of ``command``.
    function_dir: Path | None = None
    adoption_timeout_s: float | None = None  # how long the job survives its launcher

    @property
    def size(self) -> int:
        """The number of ranks of the whole job."""
        return self.layout.size

    @property
    def own_slots(self) -> range:
        """The slots with which this launcher starts."""
        if isinstance(self.cluster, NodeSpec):
            return self.layout.ranks_of(self.cluster.node)
        return range(self.size)

    def servers_on_host(self, host: int) -> int:
        """Returns the number of parameter servers that the agent on ``host`` starts.

        Returns 0 in an elastic job: the launcher runs the servers, so that they survive host loss.
        """
        if not isinstance(self.cluster, MultiHostSpec) or self.elastic:
            return 0
        return len(range(host, self.servers, len(self.cluster.hosts)))

    @property
    def local_settings(self) -> Mapping[str, str]:
        """The settings on the launcher's host, whose line in the hostfile may add some."""
        hosts = self.cluster.hosts if isinstance(self.cluster, MultiHostSpec) else ()
        settings = dict(self.settings)
        for host in (host for host in hosts if host.is_local):
            if host.advertise:  # --advertise-address is meant for this host, and takes precedence
                settings.setdefault(ADVERTISE_ADDRESS, host.advertise)
            if host.rack:  # as on the other hosts, it takes precedence over -x
                settings[RACK] = host.rack
        return settings

    @property
    def start_timeout_s(self) -> float:
        """The rendezvous timeout."""
        return get_seconds("HORA_START_TIMEOUT_SECONDS", {**os.environ, **self.settings})
