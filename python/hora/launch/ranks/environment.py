"""The environment of a rank: inherited variables, torchrun's variables and hora's own."""

from __future__ import annotations

import ipaddress
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hora.launch.options.cpu_binding import default_threads
from hora.membership import native
from hora.membership.detect import ELASTIC_TIMEOUT, MEMORY, STAGE_LOG
from hora.membership.launchers import cluster_task
from hora.membership.restarts import (
    MAX_RESTARTS,
    RESTART_COUNT,
    RUN_ID,
    SCRATCH_PREFIX,
    allows_restarts,
    scratch_prefix,
)
from hora.membership.size_options import VARIABLE as SIZE_OPTIONS
from hora.membership.store import ADVERTISE_ADDRESS, RACK, configured_interfaces
from hora.membership.topology import HostLayout, RankTopology

# The variables that remote ranks inherit from the launcher; any other needs -x. The list leaves out
# credentials and paths that are valid only on the launcher's host.
_FORWARDED = frozenset({
    "PATH", "LD_LIBRARY_PATH", "LD_PRELOAD", "VIRTUAL_ENV", "CONDA_PREFIX", "LANG", "TZ",
    "TOKENIZERS_PARALLELISM", "NO_COLOR",
})  # fmt: skip
_FORWARDED_PREFIXES = (
    "HORA_", "HOROVOD_", "PYTHON", "OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_", "NUMEXPR_",
    "TORCH_", "PYTORCH_", "CUDA_", "NCCL_", "GLOO_", "UCX_", "FI_", "LC_",
)  # fmt: skip
_HOROVOD_TOPOLOGY = (  # in the order of RankTopology.as_tuple
    "HOROVOD_RANK", "HOROVOD_SIZE", "HOROVOD_LOCAL_RANK", "HOROVOD_LOCAL_SIZE",
    "HOROVOD_CROSS_RANK", "HOROVOD_CROSS_SIZE",
)  # fmt: skip
# Variables of an enclosing launcher. A rank that inherited them would take the wrong rank number,
# or wait for a store that does not belong to its job.
_OUTER_LAUNCHER = (
    "HORA_BOOTSTRAP_FD", "HORA_LAUNCHER", *cluster_task.VARIABLES, MEMORY, STAGE_LOG,
    SCRATCH_PREFIX, SIZE_OPTIONS,
    ELASTIC_TIMEOUT, "TORCHELASTIC_USE_AGENT_STORE", RUN_ID, MAX_RESTARTS, RESTART_COUNT,
    "RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE",
    "ROLE_NAME", "ROLE_RANK", "ROLE_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT",
    *_HOROVOD_TOPOLOGY, "HOROVOD_HOSTNAME",
)  # fmt: skip


def forwarded_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that ranks on other hosts inherit."""
    return {
        name: value
        for name, value in environ.items()
        if name not in (*_OUTER_LAUNCHER, ADVERTISE_ADDRESS, RACK)
        and (name in _FORWARDED or name.startswith(_FORWARDED_PREFIXES))
    }


def terminal_variables(size: int) -> dict[str, str]:
    """Returns the variables that describe the launcher's terminal, or {} if it has none."""
    if not os.isatty(1):
        return {}
    width = shutil.get_terminal_size()
    columns = max(20, width.columns - len(f"[{size - 1}] "))
    return {"HORA_TERMINAL": "1", "COLUMNS": str(columns), "LINES": str(width.lines)}


@dataclass(frozen=True)
class HostEnvironment:
    """The values that all ranks of one host share."""

    layout: HostLayout
    index: int = 0
    host_name: str = "localhost"
    master_address: str = "127.0.0.1"
    master_port: int = 0
    horovod: bool = False
    expected_ranks: int = 0  # including those that host discovery is about to add


def size_variables(layout: HostLayout, host: int, size: int) -> dict[str, str]:
    """Returns the launcher variables that count ranks and hosts."""
    values = {
        "WORLD_SIZE": size,
        "ROLE_WORLD_SIZE": size,
        "LOCAL_WORLD_SIZE": layout.sizes[host],
        "GROUP_WORLD_SIZE": len(layout.sizes),
    }
    return {name: str(value) for name, value in values.items()}


def _host_variables(host: HostEnvironment, size: int) -> dict[str, str]:
    """Returns the launcher variables that are equal on all ranks of a host."""
    values = {
        **size_variables(host.layout, host.index, size),
        "GROUP_RANK": host.index,
        "ROLE_NAME": "default",
        "MASTER_ADDR": host.master_address,
        "MASTER_PORT": host.master_port,
    }
    if host.horovod:
        values["HOROVOD_HOSTNAME"] = host.host_name
    return {name: str(value) for name, value in values.items()}


def _rank_variables(topology: RankTopology, horovod: bool) -> dict[str, str]:
    """Returns the launcher variables that ``_host_variables`` omits."""
    values = {"RANK": topology.rank, "LOCAL_RANK": topology.local_rank, "ROLE_RANK": topology.rank}
    if horovod:
        values.update(zip(_HOROVOD_TOPOLOGY, topology.as_tuple(), strict=True))
    return {name: str(value) for name, value in values.items()}


def launcher_variables(host: HostEnvironment, topology: RankTopology) -> dict[str, str]:
    """Returns the variables that torchrun and, with ``host.horovod``, horovodrun give a rank.

    TORCHELASTIC_* is omitted, because libraries infer from it that torchrun's agent is running.
    """
    return _host_variables(host, topology.size) | _rank_variables(topology, host.horovod)


def without_outer_launcher(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns ``environ`` without the variables of an enclosing launcher."""
    return {name: value for name, value in environ.items() if name not in _OUTER_LAUNCHER}


def nccl_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns NCCL_SOCKET_IFNAME for this host's part of ``--network-interfaces``, unless set."""
    names = [
        name
        for wanted in configured_interfaces(environ)
        for name, address, _, is_up in native.network_interfaces()
        if is_up and (name == wanted or _is_in_network(address, wanted))
    ]
    if not names or environ.get("NCCL_SOCKET_IFNAME"):
        return {}
    return {"NCCL_SOCKET_IFNAME": "=" + ",".join(dict.fromkeys(names))}  # "=": not prefixes


def _is_in_network(address: str, network: str) -> bool:
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(network, strict=False)
    except ValueError:  # the name of an interface
        return False


def job_environment(
    inherited: Mapping[str, str], settings: Mapping[str, str], host: HostEnvironment
) -> dict[str, str]:
    """Returns the environment that the ranks of a host share. ``settings`` have priority."""
    env = without_outer_launcher(inherited)
    # Lines must arrive when they are printed, even from a rank that is about to be killed.
    env.setdefault("PYTHONUNBUFFERED", "1")
    env.update(settings)
    local_size = max(host.layout.sizes[host.index], host.expected_ranks)
    env.setdefault("OMP_NUM_THREADS", str(default_threads(env, local_size)))
    return env | nccl_variables(env) | _host_variables(host, host.layout.size)


def rank_environment(
    job: Mapping[str, str],
    topology: RankTopology,
    bootstrap_fd: int,
    memory_fds: Mapping[str, Sequence[int]] | None = None,
) -> dict[str, str]:
    """Returns the host's environment plus the variables of one rank."""
    env = {
        **job,
        **_rank_variables(topology, horovod="HOROVOD_HOSTNAME" in job),
        "HORA_BOOTSTRAP_FD": str(bootstrap_fd),
        "HORA_LAUNCHER": "horarun",
    }
    if allows_restarts(job):
        env[SCRATCH_PREFIX] = str(scratch_prefix(job))
    for variable, descriptors in (memory_fds or {}).items():
        env[variable] = ",".join(map(str, descriptors))
    return env


def slurm_task_environment(job: Mapping[str, str], topology: RankTopology) -> dict[str, str]:
    """Returns the variables that srun would set for this rank, given those of its agent."""
    cpus = max(1, int(job.get("SLURM_CPUS_PER_TASK", "1")) // topology.local_size)
    values: dict[str, int | str] = {
        "PROCID": topology.rank,
        "LOCALID": topology.local_rank,
        "NODEID": topology.host,
        "NTASKS": topology.size,
        "NPROCS": topology.size,
        "NTASKS_PER_NODE": topology.local_size,
        "CPUS_PER_TASK": cpus,
    }
    if resources := job.get("SLURM_TRES_PER_TASK"):  # an srun in the rank rejects two CPU counts
        values["TRES_PER_TASK"] = re.sub(r"(?<=\bcpu[=:])\d+", str(cpus), resources)
    return {f"SLURM_{name}": str(value) for name, value in values.items()}
