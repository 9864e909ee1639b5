"""Every launcher with every kind of program, on two hosts that share no directory.

Each program averages ``rank + 1`` over three ranks and prints a report. Without ``--slow``, each
launcher runs one program. ``make test-launchers`` runs the whole table.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
from support.jobs.launched import HORARUN
from support.launchers import slurm
from support.launchers.launcher_variables import check_variables, expected_variables
from support.launchers.mpiruns import AS_ROOT, find_mpirun, need_plugin, network_options, path_to
from support.launchers.torchruns import TORCHRUN
from support.network.separate_hosts import PRIVATE_DIRECTORIES, SeparateHosts, SlurmOnHosts
from support.package.cpp_programs import compile_program

pytest.importorskip("torch")
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

DEADLINE_S = 100
VARIABLES = (
    *expected_variables(0, ["h1"], horovod=True),
    "HOROVOD_HOSTNAME",
    "MASTER_ADDR",
    "MASTER_PORT",
)

# --- programs ------------------------------------------------------------------------------------

_REPORT = """
variables = [f"{name}={os.environ[name]}" for name in sys.argv[1:] if name in os.environ]
os.write(1, f"report {report} mean={model.weight.grad.item():g} {' '.join(variables)}\\n".encode())
"""
_HOROVOD = """
import os, sys, torch
import horovod.torch as hvd
hvd.init()
model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
model(torch.tensor([hvd.rank() + 1.0])).backward()
optimizer.step()
report = f"rank={hvd.rank()} size={hvd.size()} local={hvd.local_rank()}/{hvd.local_size()}"
"""
_DDP = """
import os, sys, torch
import torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.Linear(1, 1, bias=False)
ddp = torch.nn.parallel.DistributedDataParallel(model)
ddp(torch.tensor([dist.get_rank() + 1.0])).backward()
report = f"rank={dist.get_rank()} size={dist.get_world_size()}"
dist.destroy_process_group()
"""
# The option of horarun and hora exec that each program needs.
FLAGS = {"horovod": ["--horovod"], "ddp": ["--replace-gloo"], "cpp": []}


@dataclass(frozen=True)
class Cell:
    """A program to start, and the cluster on which to start it."""

    hosts: SeparateHosts
    folder: Path
    program: str  # a key of FLAGS
    argv: Sequence[str]

    @property
    def for_horarun(self) -> list[str]:
        """The last arguments of horarun or hora exec."""
        return [*FLAGS[self.program], "--", *self.argv]

    @property
    def for_torchrun(self) -> list[str]:
        """The command of a rank that has RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT."""
        if self.program == "horovod":
            return [sys.executable, "-m", "hora.horovod", *self.argv[1:]]
        variables = ["HORA_REPLACE_GLOO=1"] if self.program == "ddp" else []
        return ["env", *variables, *self.argv]

    @property
    def for_scheduler(self) -> list[str]:
        """The command of a task of srun or mpirun. Only DDP needs hora exec."""
        if self.program == "ddp":
            return [sys.executable, "-m", "hora.cli", "exec", *self.for_horarun]
        return self.for_torchrun


# --- launchers -----------------------------------------------------------------------------------

Commands = list[tuple[str, list[str]]]  # pairs of a host and a command


def horarun(cell: Cell, *options: str) -> Commands:
    return [("h1", cell.hosts.horarun("-H", "h1:2,h2:1", *options, *cell.for_horarun))]


def horarun_slurm(cell: Cell, *options: str) -> Commands:
    return [("h1", ["salloc", "-N2", "-n3", *HORARUN, "--slurm", *options, *cell.for_horarun])]


def horarun_mpi(cell: Cell, family: str, *options: str) -> Commands:
    path = f"PATH={path_to(family, cell.folder)}"
    options += "-H", "h1:2,h2:1", "--mpi-args", " ".join(network_options(family, cell.hosts))
    return [("h1", ["env", path, *HORARUN, "--mpi", *options, *cell.for_horarun])]


def srun(cell: Cell, *options: str) -> Commands:
    return [("h1", ["srun", "-N2", "-n3", *options, *cell.for_scheduler])]


def mpirun(cell: Cell, family: str) -> Commands:
    options = [*network_options(family, cell.hosts), "-host", "h1:2,h2:1", "-np", "3"]
    if family == "openmpi":
        options += ["--bind-to", "none", "-x", "OMP_NUM_THREADS"]
    return [("h1", [find_mpirun(family), *options, *cell.for_scheduler])]


def torchrun(cell: Cell) -> Commands:
    job = [*TORCHRUN, "--nnodes=2", "--master-addr=h1", "--master-port=29500"]
    return [
        (host, [*job, f"--node-rank={node}", f"--nproc-per-node={count}", *cell.for_torchrun])
        for node, (host, count) in enumerate([("h1", 2), ("h2", 1)])
    ]


def by_hand(cell: Cell) -> Commands:
    job = ["WORLD_SIZE=3", "MASTER_ADDR=h1", "MASTER_PORT=29501"]
    return [
        (host, ["env", f"RANK={rank}", *job, *cell.for_torchrun])
        for rank, host in enumerate(["h1", "h1", "h2"])
    ]


@dataclass(frozen=True)
class Launcher:
    """A row of the table."""

    commands: Callable[..., Commands]
    options: Sequence[str] = ()
    quick_program: str = ""  # the program that runs without --slow
    hosts: Sequence[str] = ("h1", "h1", "h2")  # the host of each rank


LAUNCHERS = {
    "horarun": Launcher(horarun, [], "cpp"),
    "horarun-elastic": Launcher(horarun, ["--min-np", "2"]),
    "horarun-slurm": Launcher(horarun_slurm, ["-np", "3", "--slurm-options=-N2"], "ddp"),
    "horarun-slurm-elastic": Launcher(horarun_slurm, ["--min-np", "2"]),
    "horarun-openmpi": Launcher(horarun_mpi, ["openmpi"], "horovod"),
    "horarun-mpich": Launcher(horarun_mpi, ["mpich"], "cpp"),
    "srun": Launcher(srun, [], "cpp"),
    # The port range rules out Slurm's own service, which would hide a failure of PMIx.
    "srun-pmix": Launcher(srun, ["--mpi=pmix", "--export=ALL,HORA_PORT_RANGE=21000-22000"], "cpp"),
    "srun-cyclic": Launcher(srun, ["--distribution=cyclic"], hosts=["h1", "h2", "h1"]),
    "openmpi": Launcher(mpirun, ["openmpi"], "cpp"),
    "mpich": Launcher(mpirun, ["mpich"], "cpp"),
    "torchrun": Launcher(torchrun, [], "cpp"),
    "by-hand": Launcher(by_hand, [], "cpp"),
}

# --- tests ---------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("cluster")


@pytest.fixture(scope="module")
def hosts(folder):
    with SeparateHosts(2, folder) as running:
        yield running


@pytest.fixture(scope="module")
def slurm_environment(hosts, folder):
    if reason := slurm.unavailable_reason():
        pytest.skip(reason)
    with SlurmOnHosts(hosts, folder) as running:
        yield running.environment


@pytest.fixture(scope="module")
def cpp_program(folder):
    return compile_program("launched", folder)


def test_hosts_share_no_directory(hosts):
    files = [str(directory / "written-by-h1") for directory in (Path(), *PRIVATE_DIRECTORIES)]
    assert hosts.run("h1", ["touch", *files])[0] == 0
    assert hosts.run("h2", ["ls", *files])[1] == ""


@pytest.mark.parametrize(
    ("name", "program"),
    [
        pytest.param(
            name, program, marks=[pytest.mark.slow] if program != row.quick_program else []
        )
        for name, row in LAUNCHERS.items()
        for program in FLAGS
    ],
)
def test_launcher_runs_program(name, program, hosts, folder, request):
    launcher = LAUNCHERS[name]
    env = {**AS_ROOT, "OMP_NUM_THREADS": "1"}
    if launcher.commands in (srun, horarun_slurm):
        env |= request.getfixturevalue("slurm_environment")
    if program == "cpp":
        argv = [request.getfixturevalue("cpp_program")]
    else:
        argv = [sys.executable, str(folder / f"train_{program}.py")]
        Path(argv[1]).write_text((_HOROVOD if program == "horovod" else _DDP) + _REPORT)
    cell = Cell(hosts, folder, program, [*argv, *VARIABLES])

    output = run_all(hosts, launcher.commands(cell, *launcher.options), env)

    lines = re.findall(r"report (rank=.*)", output)
    reports = [dict(field.split("=") for field in line.split()) for line in sorted(lines)]
    results = [(report["rank"], report["size"], report["mean"]) for report in reports]
    assert results == [(rank, "3", "2") for rank in "012"], output
    if program == "ddp":
        assert "torch.distributed uses hora in place of Gloo" in output
    else:
        expected = [expected_variables(rank, launcher.hosts) for rank in range(3)]
        places = ["{LOCAL_RANK}/{LOCAL_WORLD_SIZE}".format_map(each) for each in expected]
        assert [report["local"] for report in reports] == places
    is_horarun = name.startswith("horarun")
    if is_horarun or name == "torchrun" or (program == "ddp" and name != "by-hand"):
        check_variables(reports, launcher.hosts, horovod=is_horarun and program == "horovod")


@pytest.mark.parametrize("family", ["openmpi", "mpich"])
@pytest.mark.allow_stderr("neither authenticates nor encrypts")
def test_program_can_initialize_mpi_after_hora_exec(family, hosts, folder, cpp_program):
    need_plugin(family)
    commands = horarun_mpi(Cell(hosts, folder, "cpp", [cpp_program]), family, "--backend=flat-mpi")
    assert run_all(hosts, commands, AS_ROOT).count("mean=2") == 3


def test_mpich_lets_ranks_finish_at_different_times(hosts, folder):
    """MPICH's mpirun kills other ranks if one that has used PMI exits without finalizing it."""
    argv = ["sh", "-c", 'sleep "0.$((3 * RANK))"; echo finished']
    output = run_all(hosts, horarun_mpi(Cell(hosts, folder, "cpp", argv), "mpich"), AS_ROOT)
    assert output.count("finished") == 3, output


_AWAIT_SIGTERM = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("ready")
print("stopped" if signal.sigtimedwait([signal.SIGTERM], 60) else "timed out")
"""


def test_mpich_passes_sigterm_to_the_ranks(hosts, folder):
    cell = Cell(hosts, folder, "cpp", [sys.executable, "-c", _AWAIT_SIGTERM])
    with hosts.start(*horarun_mpi(cell, "mpich")[0]) as job:
        ready = 0
        while ready < 3:
            ready += (job.stdout.readline() or pytest.fail(job.stderr.read())).count("ready")
        job.terminate()
        output = "".join(job.communicate(timeout=DEADLINE_S))
    assert output.count("stopped") == 3, output


def test_mpich_ends_the_job_when_a_rank_crashes(hosts, folder):
    argv = ["sh", "-c", '[ "$RANK" = 2 ] && kill -KILL $$; sleep 30; echo finished']
    code, out, err = hosts.run(*horarun_mpi(Cell(hosts, folder, "cpp", argv), "mpich")[0])
    assert code != 0 and "finished" not in out, out + err


def run_all(hosts: SeparateHosts, commands: Commands, env: dict[str, str]) -> str:
    """Runs the commands at the same time, asserts that all succeed, and returns their output."""
    with ExitStack() as stack:
        processes = []
        for host, argv in commands:
            processes.append(stack.enter_context(hosts.start(host, argv, env)))
            stack.callback(processes[-1].terminate)
        output = "".join("".join(each.communicate(timeout=DEADLINE_S)) for each in processes)
    assert [process.returncode for process in processes] == [0] * len(processes), output
    return output
