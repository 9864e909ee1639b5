"""Allocations on the cluster of ``slurm.py``, and the ranks that ``horarun --slurm`` starts.

Each node has 16 CPUs and 4 GPUs. The numbers of ranks follow ``--ntasks`` and ``--ntasks-per-node``
in srun(1). test_slurm.py checks the variables and the numbers against the real Slurm, and
tools/test_slurm.sh repeats that on newer releases.
"""

from __future__ import annotations

from typing import NamedTuple

import pytest


class Allocation(NamedTuple):
    sbatch: str  # the options of sbatch
    variables: str  # those that sbatch 22.05 sets, without the prefix SLURM_
    horarun: str  # further options of horarun
    ranks: tuple[int, int]  # on the nodes n1 and n2
    gpus: tuple[int, int] | None = None  # the numbers that the ranks of each node see together
    changes: tuple[str, ...] = ()  # for each newer release, the variables that have other values

    @property
    def environment(self) -> dict[str, str]:
        pairs = (each.split("=") for each in f"JOB_NUM_NODES=2 {self.variables}".split())
        return {f"SLURM_{name}": value for name, value in pairs}

    @property
    def recent_environment(self) -> dict[str, str]:
        """The variables of Slurm 24.11 and later, which list the requests for a task in one."""
        variables = self.environment
        counts = {
            "cpu": variables.get("SLURM_CPUS_PER_TASK"),
            "gres/gpu": variables.pop("SLURM_GPUS_PER_TASK", None),
        }
        resources = ",".join(f"{name}={count}" for name, count in counts.items() if count)
        return variables | ({"SLURM_TRES_PER_TASK": resources} if resources else {})

    @property
    def environments(self) -> list[dict[str, str]]:
        """The variables of each recorded release."""
        changed = [self._replace(variables=f"{self.variables} {each}") for each in self.changes]
        return [self.environment, *(each.recent_environment for each in changed or [self])]


def _nodes(cpus: str, tasks: str, others: str = "") -> str:
    return f"JOB_CPUS_PER_NODE={cpus} TASKS_PER_NODE={tasks} {others}"


_EXCLUSIVE = _nodes("16(x2)", "16(x2)")
_FOR_TORCHRUN = _nodes("8(x2)", "1(x2)", "NTASKS=2 NTASKS_PER_NODE=1 CPUS_PER_TASK=8")
_UNEVEN = _nodes("3,1", "3,1", "NTASKS=4")
_WITH_GPUS = "-N2 --ntasks-per-node=1 -c8 --gpus-per-task=2", f"{_FOR_TORCHRUN} GPUS_PER_TASK=2"
_UNEVEN_GPUS = "-N2 -n4 --gpus-per-task=1", f"{_UNEVEN} GPUS_PER_TASK=1"
_TASK_PER_GPU = (
    "-N2 --gpus-per-node=2 --ntasks-per-gpu=1",
    _nodes("2(x2)", "2(x2)", "NTASKS=4 NTASKS_PER_GPU=1"),
)
_CPUS_PER_GPU = "-N2 --gpus-per-node=2 --cpus-per-gpu=2", _nodes("4(x2)", "4(x2)", "CPUS_PER_GPU=2")
ALLOCATIONS = [
    Allocation("-N2", _nodes("1(x2)", "1(x2)"), "", (1, 1)),
    Allocation("-N2", _nodes("1(x2)", "1(x2)"), "--nproc-per-node=2", (2, 2)),
    Allocation("-N2", _nodes("1(x2)", "1(x2)"), "-np 4", (2, 2)),
    Allocation("-N2 --exclusive", _EXCLUSIVE, "", (1, 1)),
    Allocation("-N2 --exclusive", _EXCLUSIVE, "-np 3", (2, 1)),
    Allocation("-N2 --exclusive", _EXCLUSIVE, "--nproc-per-node=2", (2, 2)),
    Allocation("-N2 --exclusive -n4", _nodes("16(x2)", "2(x2)", "NTASKS=4"), "", (2, 2)),
    Allocation("-N2 -n4", _UNEVEN, "", (3, 1)),
    Allocation("-N2 -n4", _UNEVEN, "--nproc-per-node=2", (2, 2)),
    Allocation("-N2 -n4", _UNEVEN, "--nproc-per-node=1", (1, 1)),
    Allocation("-N2 -n3 --ntasks-per-node=2",
               _nodes("2(x2)", "2(x2)", "NTASKS=3 NTASKS_PER_NODE=2"), "", (2, 1),
               changes=("TASKS_PER_NODE=2,1", "TASKS_PER_NODE=2,1 JOB_CPUS_PER_NODE=2,1")),
    Allocation("-N2 --ntasks-per-node=1 -c8", _FOR_TORCHRUN, "", (1, 1)),
    Allocation("-N2 --ntasks-per-node=1 -c8", _FOR_TORCHRUN, "--nproc-per-node=2", (2, 2)),
    Allocation("-N2 --ntasks-per-node=1 -c8", _FOR_TORCHRUN, "-np 4", (2, 2)),
    Allocation("-N2 --ntasks-per-node=1 -c8", _FOR_TORCHRUN, "-np 3", (2, 1)),
    Allocation("-N2 --export=NONE", _nodes("1(x2)", "1(x2)", "EXPORT_ENV=NONE"), "", (1, 1)),
    Allocation("-N2 --gpus=4", _nodes("1(x2)", "1(x2)", "GPUS=4"), "", (1, 1), (3, 1)),
    Allocation("-N2 --gpus=sim:4 -n4", f"{_UNEVEN} GPUS=sim:4", "", (3, 1), (3, 1)),
    Allocation("-N2 --gpus=4", _nodes("1(x2)", "1(x2)", "GPUS=4"), "-np 4", (2, 2), (3, 1)),
    Allocation(*_UNEVEN_GPUS, "", (3, 1), (3, 1)),
    Allocation(*_UNEVEN_GPUS, "-np 6", (4, 2), (3, 1)),
    Allocation(*_UNEVEN_GPUS, "--nproc-per-node=2", (2, 2), (3, 1)),
    Allocation(*_WITH_GPUS, "", (1, 1), (2, 2)),
    Allocation(*_WITH_GPUS, "-np 4", (2, 2), (2, 2)),
    Allocation(*_WITH_GPUS, "--nproc-per-node=2", (2, 2), (2, 2)),
    Allocation(*_TASK_PER_GPU, "", (2, 2), (2, 2)),
    Allocation(*_TASK_PER_GPU, "-np 6", (3, 3), (2, 2)),
    Allocation(*_CPUS_PER_GPU, "--nproc-per-node=2", (2, 2), (2, 2)),
    Allocation(*_CPUS_PER_GPU, "--nproc-per-node=5", (5, 5), (2, 2)),
    Allocation("-N2 --ntasks-per-node=1 -c8 --gres=gpu:2", _FOR_TORCHRUN, "-np 4", (2, 2), (2, 2)),
    Allocation("-N2 --ntasks-per-node=1 -c8 --gres=gpu:2", _FOR_TORCHRUN,
               "--slurm-options=--gres=gpu:1", (1, 1), (1, 1)),
]  # fmt: skip
each_allocation = pytest.mark.parametrize(
    "allocation", ALLOCATIONS, ids=lambda each: f"{each.sbatch}; {each.horarun}"
)
