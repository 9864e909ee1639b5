"""The rendezvous through the services of mpirun, on hosts that share no directory.

test_slurm.py tests those of srun. ``TEST_OPEN_MPI=PREFIX`` adds another Open MPI, such as
conda-forge's 4.1, which embeds PMIx 3.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launchers.pmi_ranks import WITHOUT_HOME, steps
from support.launchers.ranks import check_ranks, rank_words
from support.network.hosts import Hosts

pytestmark = pytest.mark.extended

WHEELS = Path(sys.prefix) / "mpi"  # HORA_SETUP_ALL=1 make setup installs them
MPIS = {
    "openmpi": ("mpirun.openmpi", "libmpi.so.40"),
    "mpich": ("mpirun.mpich", "libmpich.so.12"),
    "openmpi-5": (f"{WHEELS}/openmpi/bin/mpirun", f"{WHEELS}/openmpi/lib/libmpi.so.40"),
    "mpich-5": (f"{WHEELS}/mpich/bin/mpirun", f"{WHEELS}/mpich/lib/libmpi.so.12"),
}
if prefix := os.environ.get("TEST_OPEN_MPI"):
    MPIS["openmpi-other"] = (f"{prefix}/bin/mpirun", f"{prefix}/lib/libmpi.so.40")
every_mpi = pytest.mark.parametrize("mpi", MPIS)
every_open_mpi = pytest.mark.parametrize("mpi", [name for name in MPIS if "openmpi" in name])
ONLY_PMIX = ["bash", "-c", 'unset ${!OMPI_*}; exec "$@"', "bash"]
each_protocol = pytest.mark.parametrize("mpi", ["openmpi", "mpich"])


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with Hosts(2, tmp_path_factory.mktemp("hosts")) as running:
        yield running


def mpirun(
    hosts: Hosts, mpi: str, program: list[str], places: str = "h1:2,h2:1"
) -> tuple[int, str]:
    """Runs three ranks, and returns the exit status and the output."""
    command = shutil.which(MPIS[mpi][0])
    ssh = str(hosts.ssh_script())
    if command is None:
        pytest.skip(f"{MPIS[mpi][0]} is missing")
    if mpi.startswith("mpich"):
        options = ["-launcher", "ssh", "-launcher-exec", ssh, "-iface", "eth0", "-hosts"]
    else:
        options = ["--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
        # Open MPI 5 cannot start if a killed process with the same PID has left its session folder.
        sessions = tempfile.mkdtemp(dir=Path(ssh).parent)
        options += ["--mca", "prte_tmpdir_base", sessions] if mpi == "openmpi-5" else []
        options += ["--mca", "plm_rsh_agent", ssh, "--mca", "mpi_yield_when_idle", "1", "--host"]
    code, out, err = hosts.run("h1", [command, *options, places, "-np", "3", *program], 100)
    return code, out + err


@each_protocol
def test_ranks_rendezvous_without_a_directory(hosts, mpi, tmp_path):
    code, output = mpirun(hosts, mpi, [*WITHOUT_HOME, *rank_words(tmp_path)])
    assert code == 0, output
    check_ranks(tmp_path, [2, 1], mpi)


@every_mpi
@pytest.mark.parametrize(
    "order",
    ["MPI_Init init fork init MPI_Finalize", "init fork MPI_Init init MPI_Finalize"],
    ids=["before", "after"],
)
def test_program_initializes_mpi(hosts, mpi, order):
    code, output = mpirun(hosts, mpi, steps(*order.split(), library=MPIS[mpi][1]))
    assert (code, output.count("total 6")) == (0, 6), output


@every_open_mpi
def test_job_script_runs_programs_in_turn(hosts, mpi):
    """A late rank 0 exposes the address of the earlier program, and a fence that miscounts."""
    script = ["sh", "-c", '"$@" && "$@" && "$@"', "sh"]
    code, output = mpirun(hosts, mpi, [*script, *steps("delay rank 0", "init")])
    assert (code, output.count("total 6")) == (0, 9), output


@every_open_mpi
def test_launcher_that_speaks_only_pmix_forms_one_job(hosts, mpi, tmp_path):
    """The ranks also inherit the variables of an srun that has started the launcher's daemons."""
    slurm = ["SLURM_STEP_ID=0", "SLURM_PROCID=0", "SLURM_NTASKS=1"]
    code, output = mpirun(hosts, mpi, [*ONLY_PMIX, *WITHOUT_HOME, *slurm, *rank_words(tmp_path)])
    assert code == 0, output
    check_ranks(tmp_path, [2, 1], "pmix")


@every_open_mpi
@pytest.mark.parametrize("places", ["h1:3", "h1:2,h2:1"])
def test_hora_exec_under_pmix(hosts, mpi, places):
    wrapper = [*ONLY_PMIX, *WITHOUT_HOME, sys.executable, "-m", "hora.cli", "exec"]
    code, output = mpirun(hosts, mpi, [*wrapper, *steps("init")], places)
    assert (code, output.count("total 6")) == (0, 3), output


def test_rank_has_no_child_process(hosts):
    code, output = mpirun(hosts, "openmpi", steps("init", "wait for children"))
    assert code == 0, output


def test_wrong_local_variables_do_not_join_two_hosts(hosts):
    job = ["WORLD_SIZE=3", "MASTER_ADDR=h1", "MASTER_PORT=29500", "LOCAL_WORLD_SIZE=3"]
    own = [f"{rank}={name}={rank}" for rank in range(3) for name in ("RANK", "LOCAL_RANK")]
    code, output = mpirun(hosts, "openmpi", steps(*(f"all={each}" for each in job), *own, "init"))
    assert (code, output.count("total 6")) == (0, 3), output


@every_mpi
def test_command_of_hora_exec_initializes_mpi(hosts, mpi):
    program = steps("MPI_Init", "init", "MPI_Finalize", library=MPIS[mpi][1])
    wrapper = [*WITHOUT_HOME, "WORLD_SIZE=1", sys.executable, "-m", "hora.cli", "exec"]
    code, output = mpirun(hosts, mpi, [*wrapper, *program])
    assert (code, output.count("total 6")) == (0, 3), output


@each_protocol
def test_missing_rank_causes_a_timeout(hosts, mpi):
    program = steps("all=HORA_START_TIMEOUT_SECONDS=1", "lose rank 1", "init")
    code, output = mpirun(hosts, mpi, program)
    assert code != 0
    assert "timed out after 1 s" in output, output
    assert "not all 3 ranks have" in output, output
    assert "rank 1 was not stopped" not in output
