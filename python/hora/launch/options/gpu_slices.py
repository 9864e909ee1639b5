"""``--gpus-per-rank``: assignment of disjoint sets of GPUs to the ranks of a host.

Without the option, all ranks see the same GPUs, and hora selects one by the local rank.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import takewhile

from hora.config.env_vars import VARIABLES
from hora.errors import UsageError, reraising
from hora.probes.gpus import listed_gpus

VARIABLE = "HORA_GPUS_PER_RANK"
_VISIBLE = "CUDA_VISIBLE_DEVICES"


def gpu_environments(environ: Mapping[str, str], local_size: int) -> list[dict[str, str]]:
    """Returns the additional variables of each local rank, which are empty without the option.

    Raises UsageError if there are too few GPUs, and ResourceError if they cannot be listed. May
    block for a few seconds while nvidia-smi runs.
    """
    requested = environ.get(VARIABLE)
    if not requested:
        return [{} for _ in range(local_size)]
    with reraising(ValueError, UsageError, "--gpus-per-rank: "):
        per_rank = int(VARIABLES[VARIABLE].read(requested))
    visible = visible_gpus(environ)
    if len(visible) < per_rank * local_size:
        value = environ.get(_VISIBLE)
        source = f"{_VISIBLE} is {value!r}" if value is not None else "nvidia-smi lists no more"
        raise UsageError(
            f"--gpus-per-rank {per_rank} for {local_size} ranks of this host takes "
            f"{per_rank * local_size} GPUs, but it has {len(visible)} ({source}). Start fewer "
            "ranks, or remove the option to let ranks share GPUs"
        )
    slices = [visible[rank * per_rank : (rank + 1) * per_rank] for rank in range(local_size)]
    for gpus in slices:
        if len(gpus) > 1 and any(name.startswith("MIG-") for name in gpus):
            raise UsageError(
                f"--gpus-per-rank {per_rank}: a process sees one MIG slice at most "
                f"({', '.join(gpus)})"
            )
    return [{_VISIBLE: ",".join(gpus)} for gpus in slices]


def visible_gpus(environ: Mapping[str, str]) -> list[str]:
    """Returns the indices or UUIDs of the GPUs that a process with this environment sees.

    As in CUDA, CUDA_VISIBLE_DEVICES is read up to its first invalid entry. If it is not set, the
    result holds UUIDs, because nvidia-smi and CUDA may number the devices differently.
    """
    value = environ.get(_VISIBLE)
    if value is None:
        return listed_gpus()
    names = (entry.strip() for entry in value.split(","))
    return list(takewhile(lambda name: name.isdigit() or name.startswith(("GPU-", "MIG-")), names))
