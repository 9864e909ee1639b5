"""The ranks of a batch job get their grace period, however Slurm signals or ends the job."""

from __future__ import annotations

import shlex
import sys

import pytest
from support.jobs.launched import HORARUN
from support.jobs.waiting import wait_until
from support.launchers.slurm import Slurm, unavailable_reason

if reason := unavailable_reason():
    pytest.skip(reason, allow_module_level=True)

pytestmark = pytest.mark.full

SETTINGS = """\
SchedulerParameters=batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
PartitionName=low Nodes=n1,n2 PriorityTier=1 GraceTime=1
PartitionName=high Nodes=n1,n2 PriorityTier=2
"""
# The arguments are the seconds that each rank needs. Usually only rank 0 writes a checkpoint.
RANK = """
import os, pathlib, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
rank = os.environ.get("RANK") or os.environ["SLURM_PROCID"]
pathlib.Path(f"started.{rank}").touch()
signal.sigwait({signal.SIGTERM})
time.sleep(float(sys.argv[1 + int(rank)]))
if rank == "0":
    pathlib.Path("saved").touch()
sys.exit(143)
"""
SRUN = "--slurm"
ELASTIC = "--slurm --min-np 2"
LOCAL = "-np 2"
# What precedes horarun in the batch script. Without one of these, SIGTERM ends the shell.
EXEC = "exec"
TRAP = "trap : TERM;"


@pytest.fixture(scope="module", params=["pgid", pytest.param("linuxproc", marks=pytest.mark.slow)])
def proctrack(request):
    """pgid signals a step's process group. linuxproc, like cgroup, signals all its processes."""
    return request.param


@pytest.fixture(scope="module")
def slurm(tmp_path_factory, proctrack):
    with Slurm(tmp_path_factory.mktemp("cluster"), proctrack, SETTINGS) as running:
        yield running


def submit(slurm, folder, prefix, options, grace_s=25, checkpoint_s="1.5 0"):
    folder.mkdir()
    (folder / "rank.py").write_text(RANK)
    horarun = f"{shlex.join(HORARUN)} {options} --grace-period {grace_s}"
    script = f"{prefix} {horarun} {sys.executable} -S rank.py {checkpoint_s}"
    argv = ("--parsable", "-N2", "-n2", "-plow", "--mem=10", f"--chdir={folder}", "--output=output")
    code, out, err = slurm.run("sbatch", *argv, "--wrap", script)
    assert code == 0, err
    return out.strip()


def run_jobs(slurm, tmp_path, cases, interrupt, **times):
    """Runs a job for each case, interrupts all, and returns the output of those that saved none."""
    folders = {case: tmp_path / str(index) for index, case in enumerate(cases)}
    jobs = [submit(slurm, folder, *case, **times) for case, folder in folders.items()]
    try:
        count = 2 * len(cases)
        wait_until(lambda: len(list(tmp_path.glob("*/started.*"))) == count, "the ranks")
        interrupt(jobs)
        slurm.wait_for_job(jobs[0], limit_s=100)
    finally:
        slurm.run("scancel", *jobs)
    return {
        case: (folder / "output").read_text()
        for case, folder in folders.items()
        if not (folder / "saved").exists()
    }


def all_cases(proctrack):
    cases = [(prefix, options) for prefix in (EXEC, TRAP) for options in (SRUN, ELASTIC, LOCAL)]
    return [*cases, ("", SRUN), ("", ELASTIC)]


def test_scancel(slurm, proctrack, tmp_path):
    def cancel(jobs):
        slurm.run("scancel", *jobs)

    assert run_jobs(slurm, tmp_path, all_cases(proctrack), cancel) == {}


@pytest.mark.parametrize(
    ("target", "launchers"),
    [
        ("--batch", (SRUN, ELASTIC, LOCAL)),
        pytest.param("--full", (SRUN, ELASTIC, LOCAL), marks=pytest.mark.slow),
        pytest.param("--quiet", (SRUN, ELASTIC), marks=pytest.mark.slow),  # signals only the steps
    ],
)
def test_scancel_with_a_signal(slurm, tmp_path, target, launchers):
    def send(jobs):
        slurm.run("scancel", "--signal=TERM", target, *jobs)

    assert run_jobs(slurm, tmp_path, [(EXEC, options) for options in launchers], send) == {}


@pytest.mark.slow
def test_ranks_are_killed_after_the_grace_period(slurm, tmp_path):
    def send(jobs):
        slurm.run("scancel", "--signal=TERM", "--batch", *jobs)

    cases = [(EXEC, options) for options in (SRUN, ELASTIC, LOCAL)]
    assert list(run_jobs(slurm, tmp_path, cases, send, grace_s=1, checkpoint_s="20 20")) == cases


@pytest.mark.slow
def test_time_limit(slurm, proctrack, tmp_path):
    def shorten(jobs):
        for job in jobs:
            assert slurm.run("scontrol", "update", f"job={job}", "EndTime=now+2")[0] == 0

    assert run_jobs(slurm, tmp_path, all_cases(proctrack), shorten) == {}


@pytest.mark.slow
def test_preemption(slurm, proctrack, tmp_path):
    def preempt(_):
        urgent = ("-phigh", "-N2", "--exclusive", "--output=/dev/null", "--wrap=true")
        assert slurm.run("sbatch", *urgent)[0] == 0

    assert run_jobs(slurm, tmp_path, all_cases(proctrack), preempt) == {}
