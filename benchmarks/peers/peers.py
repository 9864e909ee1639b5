"""The single-host peers and the tuned launch configuration of each."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from driver import Peer
from installation import Installation

HERE = Path(__file__).resolve().parent
NATIVE = ("openmpi", "mpich", "intelmpi", "oneccl")
MPI = ("openmpi", "mpich", "intelmpi")


def usable_cores() -> int:
    """Returns the number of cores that this process may run on."""
    return len(os.sched_getaffinity(0))


def _native(name: str, installed: Installation, ranks: int) -> Peer:
    """Returns a native peer. Its ranks are pinned to cores, or yield if oversubscribed."""
    root = installed.root(name)
    oversubscribed = ranks > usable_cores()
    worker = str(installed.worker(name))
    libraries = {"LD_LIBRARY_PATH": str(root / "lib")}
    binding: tuple[str, ...] = ()
    tuning: dict[str, str] = {}
    if name == "openmpi":
        binding = (
            ("--bind-to", "none", "--oversubscribe") if oversubscribed else ("--bind-to", "core")
        )
        tuning = {
            "OMPI_MCA_btl": "self,sm",
            "OMPI_MCA_pml": "ob1",
            "OMPI_MCA_mpi_yield_when_idle": "1" if oversubscribed else "0",
            "OMPI_ALLOW_RUN_AS_ROOT": "1",
            "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            "PRTE_ALLOW_RUN_AS_ROOT": "1",
            "PRTE_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        }
    elif name == "mpich":
        binding = () if oversubscribed else ("-bind-to", "core")
        # MPICH's shared-memory path spins without yielding, so one byte takes milliseconds when
        # oversubscribed. Its network path yields.
        tuning = {"MPIR_CVAR_NOLOCAL": "1"} if oversubscribed else {}
    else:
        tuning = {
            "I_MPI_ROOT": str(root),
            "I_MPI_FABRICS": "shm",
            "I_MPI_PIN": "0" if oversubscribed else "1",
            "I_MPI_THREAD_YIELD": "2" if oversubscribed else "0",
            "FI_PROVIDER_PATH": str(root / "lib"),
        }
    if name == "oneccl":
        # The calling thread runs the operation, because a worker thread would take another rank's
        # core. When oversubscribed, operations complete only with a worker thread that yields.
        tuning |= {"CCL_WORKER_OFFLOAD": "0", "CCL_ROOT": str(root)}
        if oversubscribed:
            tuning |= {"CCL_WORKER_OFFLOAD": "1", "CCL_YIELD": "sched_yield", "CCL_SPIN_COUNT": "1"}
    launcher = str(root / "bin" / ("mpiexec.hydra" if name != "openmpi" else "mpiexec"))
    return Peer(
        name, (launcher, *binding, "-n", "{ranks}", worker, "{folder}"), {**libraries, **tuning}
    )


def _hora_core(program: Path) -> Peer:
    return Peer("hora-core", (str(program), "{folder}", "{ranks}"))


def python_peer(name: str) -> Peer:
    worker = (sys.executable, str(HERE / "workers" / "torch_worker.py"), name, "{folder}")
    if name == "hora":
        launch = (sys.executable, "-m", "hora.launch", "-np", "{ranks}", "--no-prefix", "--")
        return Peer(name, (*launch, *worker), in_python=True)
    rank_env = {"RANK": "{rank}", "WORLD_SIZE": "{ranks}", "GLOO_SOCKET_IFNAME": "lo"}
    return Peer(name, worker, rank_env, per_rank=True, in_python=True)


def all_peers(installed: Installation, programs: Path, ranks: int) -> list[Peer]:
    """Returns all installed peers, hora first and the memory bandwidth baseline last.

    ``programs`` is the directory that contains hora_worker and memory_worker.
    """
    peers = [_hora_core(programs / "hora_worker")]
    peers += [python_peer(name) for name in ("hora", "hora-c10d", "gloo", "c10d")]
    peers += [_native(name, installed, ranks) for name in NATIVE if installed.has(name)]
    peers.append(Peer("memory", (str(programs / "memory_worker"), "{folder}", "{ranks}")))
    return peers
