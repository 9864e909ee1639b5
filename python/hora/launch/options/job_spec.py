"""What the command line amounts to: the ranks' program, and where they run."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hora.config.env_vars import get_seconds
from hora.launch.options.hosts import Host, HostScript
from hora.launch.output.streams import OutputStyle
from hora.membership.launcher_protocol import new_job_id
from hora.membership.topology import HostLayout

LOGIN_TIMEOUT_S = 6.0  # a cold one takes seconds; that nobody answers, ssh itself tells earlier


@dataclass(frozen=True)
class SshOptions:
    """What is added to the user's own ssh configuration.

    ``options`` are ``-o`` values; ``python`` is the other hosts' interpreter ("": the same path as
    this one); ``connect_timeout_s`` is how long a host's sshd may take to answer.
    """

    port: int | None = None
    identity_file: str | None = None
    options: tuple[str, ...] = ()
    python: str = ""
    connect_timeout_s: float = 4.0

    @property
    def hello_timeout_s(self) -> float:
        """By when the agent must be there: after the login, the shell and the start of Python."""
        return self.connect_timeout_s + LOGIN_TIMEOUT_S


@dataclass(frozen=True)
class MultiHostSpec:
    """This launcher starts the ranks of all hosts: by ssh, except on its own."""

    hosts: tuple[Host, ...]
    ssh: SshOptions = field(default_factory=SshOptions)


@dataclass(frozen=True)
class NodeSpec:
    """One launcher on each host, told apart by ``node``; the store is node 0's.

    ``master_address`` and ``master_port`` are where the store listens; all launchers read the same
    key from ``secret_file``.
    """

    node: int
    master_address: str
    master_port: int
    secret_file: Path


@dataclass(frozen=True)
class ElasticSpec:
    """How a job goes on when ranks fail: others take their place, up to the number at the start.

    ``min_size``: with fewer ranks than that, the others wait. ``reset_limit``: how many new groups
    they may form; None: any number. ``script`` says which hosts there are today; None: always the
    same. ``max_size``: how many ranks they get together. ``host_failures``: with so many failed ranks,
    the job does without their host; None: never.
    """

    min_size: int
    reset_limit: int | None = None
    script: HostScript | None = None
    max_size: int | None = None
    host_failures: int | None = None


@dataclass(frozen=True)
class JobSpec:
    """What to run: ``settings`` are environment variables that the options stand for.

    ``where`` None: on this host. ``notes`` are said before the ranks start. ``function_dir``, the
    last word of ``command``, has the function of ``hora.run``, and gets what it returns.
    """

    placement: HostLayout
    command: Sequence[str]
    settings: Mapping[str, str] = field(default_factory=dict)
    style: OutputStyle = field(default_factory=OutputStyle)
    grace_s: float = 5.0
    verbose: bool = False
    notes: Sequence[str] = ()
    servers: int = 0  # of parameters, beside the ranks
    horovod: bool = False  # also say each rank's place in HOROVOD_* variables
    where: MultiHostSpec | NodeSpec | None = None
    elastic: ElasticSpec | None = None  # None: the first rank that fails ends the job
    job_id: str = field(default_factory=new_job_id)
    function_dir: Path | None = None
    adoption_timeout_s: float | None = None  # how long it goes on when its launcher is killed

    @property
    def size(self) -> int:
        """The number of ranks of the whole job."""
        return self.placement.size

    def servers_on_host(self, host: int) -> int:
        """How many parameter servers the agent on this one of several hosts starts.

        None in an elastic job, which would not outlive the host: its launcher has them.
        """
        if not isinstance(self.where, MultiHostSpec) or self.elastic:
            return 0
        return len(range(host, self.servers, len(self.where.hosts)))

    @property
    def start_timeout_s(self) -> float:
        """How long ranks wait for each other."""
        return get_seconds("HORA_START_TIMEOUT_SECONDS", {**os.environ, **self.settings})
