"""The warnings about processes and hosts that a launcher or scheduler provides in vain."""

from __future__ import annotations

import subprocess
import sys

import pytest
from hora.launch.cli import parse
from hora.membership.unused_resources import unused_allocation_warnings, unused_process_warnings
from support.jobs.launched import DEADLINE_S, environment

BATCH = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "2", "SLURM_NTASKS": "4"}
ALLOCATIONS = {
    "Slurm": BATCH,
    "PBS": {"PBS_NODEFILE": "nodes"},
    "LSF": {"LSB_MCPU_HOSTS": "n1 2 n2 2"},
}


@pytest.mark.parametrize("scheduler", ALLOCATIONS)
def test_horarun_warns_about_idle_hosts(scheduler, tmp_path, monkeypatch):
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: False)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "nodes").write_text("n1\nn1\nn2\nn2\n")
    for name, value in ALLOCATIONS[scheduler].items():
        monkeypatch.setenv(name, value)
    (warning,) = parse(["-np", "4", "true"]).warnings
    assert f"runs on 1 of the 2 hosts that {scheduler} has allocated" in warning
    assert parse(["--hostfile", "nodes", "true"]).warnings == []


def test_master_addr_of_another_host_needs_nnodes(monkeypatch):
    monkeypatch.setattr("hora.launch.options.host_warnings.is_this_host", lambda name: name == "n1")
    (warning,) = parse(["--master_addr=n2", "-np", "4", "true"]).warnings
    assert "--master-addr n2 has no effect" in warning
    assert "--nnodes" in warning
    assert parse(["--master_addr=n1", "-np", "4", "true"]).warnings == []
    assert parse(["--master_addr=n2", "--nnodes=1", "-np", "4", "true"]).warnings == []


def test_malformed_master_addr_is_not_this_host():
    (warning,) = parse(["--master_addr=n1..example", "-np", "4", "true"]).warnings
    assert "--master-addr n1..example has no effect" in warning


def test_horarun_in_each_task_of_srun_needs_nnodes(monkeypatch):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    (warning,) = parse(["-np", "4", "true"]).warnings
    assert "does not use SLURM_STEP_NUM_TASKS=2" in warning
    node = "--nnodes=2 --node-rank=0 --master-addr=n1 --secret-file=key -np 4 true"
    assert parse(node.split()).warnings == []


@pytest.mark.parametrize(
    ("variables", "text"),
    [
        (BATCH, "runs on 1 of the 2 hosts that Slurm has allocated"),
        ({"SLURM_NTASKS": "4"}, "has one rank, but Slurm has allocated 4 tasks"),
        ({"HOROVOD_RANK": "0", "HOROVOD_SIZE": "2"}, "does not use HOROVOD_SIZE=2"),
        ({"WORLD_SIZE": "1", "PMIX_RANK": "1"}, "does not use PMIX_RANK=1"),
        ({"PMIX_RANK": "0", "PMIX_NAMESPACE": "gone"}, "This process runs alone"),
        ({**BATCH, "HORA_LOG_LEVEL": "error"}, ""),
    ],
)
@pytest.mark.allow_stderr("this job (runs on|has one rank|does not use)")
def test_single_process_warns_once(variables, text):
    program = "from hora import runtime as r; r.init(); r.shutdown(); r.init(); print(r.size())"
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=environment(**variables),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=True,
    )
    assert (result.stdout, result.stderr.count("hora: ")) == ("1\n", bool(text)), result.stderr
    assert text in result.stderr


def test_job_that_uses_its_step_gets_no_warning():
    step = {**BATCH, "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "1", "SLURM_STEP_NUM_TASKS": "1"}
    assert unused_allocation_warnings(step, ranks=1, hosts=1) == []
    assert unused_process_warnings({**step, "PMIX_RANK": "0", "PMI_SIZE": "x"}, 1) == []
    assert unused_allocation_warnings({**step, "SLURM_STEP_ID": "4294967290"}, ranks=1, hosts=1)
