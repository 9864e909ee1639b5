"""The environment of a rank: inherited variables, torchrun's variables and hora's own."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hora.launch.options.cpu_binding import default_threads
from hora.membership.detect import ELASTIC_TIMEOUT, MEMORY
from hora.membership.launchers.cluster_task import ClusterTaskLauncher
from hora.membership.store import ADVERTISE_ADDRESS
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
# Variables of an enclosing launcher. A rank that inherited them would take the wrong rank number,
# or wait for a store that does not belong to its job.
_OUTER_LAUNCHER = (
    "HORA_BOOTSTRAP_FD", "HORA_LAUNCHER", *ClusterTaskLauncher.variables, MEMORY, ELASTIC_TIMEOUT,
    "TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_RUN_ID",
    "HOROVOD_RANK", "HOROVOD_SIZE", "HOROVOD_LOCAL_RANK", "HOROVOD_LOCAL_SIZE",
    "HOROVOD_CROSS_RANK", "HOROVOD_CROSS_SIZE", "HOROVOD_HOSTNAME",
)  # fmt: skip


def forwarded_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that ranks on other hosts inherit."""
    return {
        name: value
        for name, value in environ.items()
        if name not in (*_OUTER_LAUNCHER, ADVERTISE_ADDRESS)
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


def job_environment(
    inherited: Mapping[str, str], settings: Mapping[str, str], host: HostEnvironment
) -> dict[str, str]:
    """Returns the environment that the ranks of a host share. ``settings`` have priority."""
    local_size = host.layout.sizes[host.index]
    env = {name: value for name, value in inherited.items() if name not in _OUTER_LAUNCHER}
    # Lines must arrive when they are printed, even from a rank that is about to be killed.
    env.setdefault("PYTHONUNBUFFERED", "1")
    env.update(settings)
    env.setdefault("OMP_NUM_THREADS", str(default_threads(env, local_size)))
    env.update(
        WORLD_SIZE=str(host.layout.size),
        LOCAL_WORLD_SIZE=str(local_size),
        GROUP_RANK=str(host.index),
        MASTER_ADDR=host.master_address,
        MASTER_PORT=str(host.master_port),
    )
    if host.horovod:
        env["HOROVOD_HOSTNAME"] = host.host_name
    return env


def rank_environment(
    job: Mapping[str, str],
    topology: RankTopology,
    bootstrap_fd: int,
    memory_fds: Sequence[int] = (),
) -> dict[str, str]:
    """Returns the host's environment plus the variables of one rank."""
    env = {
        **job,
        "RANK": str(topology.rank),
        "LOCAL_RANK": str(topology.local_rank),
        "HORA_BOOTSTRAP_FD": str(bootstrap_fd),
        "HORA_LAUNCHER": "horarun",
    }
    if memory_fds:
        env[MEMORY] = ",".join(map(str, memory_fds))
    if "HOROVOD_HOSTNAME" in job:
        env.update(
            HOROVOD_RANK=str(topology.rank),
            HOROVOD_SIZE=str(topology.size),
            HOROVOD_LOCAL_RANK=str(topology.local_rank),
            HOROVOD_LOCAL_SIZE=str(topology.local_size),
            HOROVOD_CROSS_RANK=str(topology.cross_rank),
            HOROVOD_CROSS_SIZE=str(topology.cross_size),
        )
    return env


def slurm_task_environment(job: Mapping[str, str], topology: RankTopology) -> dict[str, str]:
    """Returns the variables that srun would set for this rank, given those of its agent."""
    values = {
        "PROCID": topology.rank, "LOCALID": topology.local_rank, "NODEID": topology.host,
        "NTASKS": topology.size, "NPROCS": topology.size, "NTASKS_PER_NODE": topology.local_size,
        "CPUS_PER_TASK": max(1, int(job.get("SLURM_CPUS_PER_TASK", "1")) // topology.local_size),
    }  # fmt: skip
    return {f"SLURM_{name}": str(number) for name, number in values.items()}
