"""``horarun --slurm`` with the variables of recorded allocations, and without a Slurm."""

from __future__ import annotations

import os
import sys

import pytest
from hora.errors import UsageError
from hora.launch.cli import parse_command_line
from support.launchers.slurm_allocations import ALLOCATIONS, each_allocation

DETAILS = """JobId=7 NumNodes=2 JOB_GRES=gpu:4
  Nodes=n1 CPU_IDs=0-2 Mem=0 GRES=gpu:a100:2(IDX:0,2),gpu:v100:1(IDX:3),nic:1(IDX:0)
  Nodes=n2 CPU_IDs=0 Mem=0 GRES=gpu:1(IDX:0)
JobId=8 NumNodes=2
  Nodes=n[1-2] CPU_IDs=4 Mem=0 GRES=gpu:2(IDX:4-5)"""
PROGRAMS = {
    "scontrol": f"if [ $1 = --details ]; then echo '{DETAILS}'; else echo n1 n2; fi",
    "squeue": "echo '7 n[1-2]'",
    "srun": "echo 8",
}


@pytest.fixture
def parse(tmp_path, monkeypatch):
    """Returns a function that parses horarun's options in an allocation."""
    for name, code in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{code}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")

    def parse(allocation, *options, is_recent=False):
        variables = allocation.recent_environment if is_recent else allocation.environment
        for name, value in {"SLURM_JOB_ID": "7", **variables}.items():
            monkeypatch.setenv(name, value)
        argv = ["--slurm", *allocation.horarun.split(), *options, sys.executable]
        return parse_command_line(argv, "horarun")

    return parse


def tasks_of_srun(command) -> int:
    """Applies srun(1): --ntasks takes precedence, and the default is one task per node."""
    options = dict(each.partition("=")[::2] for each in command.argv)
    env = command.environment
    per_node = options.get("--ntasks-per-node") or env.get("SLURM_NTASKS_PER_NODE", 1)
    return int(options.get("--ntasks") or env.get("SLURM_NTASKS") or 2 * int(per_node))


@each_allocation
def test_both_ways_of_starting_have_the_same_ranks(parse, allocation):
    assert tasks_of_srun(parse(allocation)) == sum(allocation.ranks)
    for option in ("--max-restarts=1", "--min-np=1"):
        assert tuple(parse(allocation, option).layout.sizes) == allocation.ranks


def find(sbatch: str):
    return next(each for each in ALLOCATIONS if each.sbatch == sbatch)


@pytest.mark.parametrize(
    ("options", "ranks"), [(["--min-np=4"], (2, 2)), (["--min-np=2", "--max-np=5"], (3, 2))]
)
def test_elastic_limits_apply_if_the_allocation_requests_no_tasks(parse, options, ranks):
    assert tuple(parse(find("-N2 --exclusive"), *options).layout.sizes) == ranks


def test_srun_decides_the_effect_of_cpus_per_task(parse, monkeypatch):
    monkeypatch.setenv("SLURM_CPUS_PER_TASK", "4")
    assert tuple(parse(find("-N2 --exclusive"), "--max-restarts=1").layout.sizes) == (4, 4)


@pytest.mark.parametrize(("status", "option"), [(0, "--gpus-per-node"), (1, "--gpus")])
def test_agents_request_their_gpus_with_an_option_that_srun_accepts(
    parse, tmp_path, status, option
):
    (tmp_path / "srun").write_text(f"#!/bin/sh\nexit {status}\n")
    hosts = parse(find("-N2 --gpus=4"), "--max-restarts=1").cluster.hosts
    assert [host.srun[-1] for host in hosts] == [f"{option}=3", f"{option}=1"]


@pytest.mark.parametrize("is_recent", [False, True])
def test_ranks_share_the_cpus_and_gpus_of_fewer_tasks(parse, is_recent):
    allocation = find("-N2 --ntasks-per-node=1 -c8 --gpus-per-task=2")
    command = parse(allocation, "-np", "4", is_recent=is_recent)
    assert {"--overcommit", "--gpus=4"} <= set(command.argv)
    requests = {name: value for name, value in command.environment.items() if "_PER_TASK" in name}
    assert requests == {"SLURM_CPUS_PER_TASK": "4"}


def test_ranks_keep_the_requests_of_their_tasks(parse):
    allocation = find("-N2 --ntasks-per-node=1 -c8 --gpus-per-task=2")
    command = parse(allocation, "-np", "2", is_recent=True)
    assert not any(each.startswith(("--overcommit", "--gpus")) for each in command.argv)
    assert allocation.recent_environment.items() <= command.environment.items()


@pytest.mark.full
def test_timeout_of_an_agent_shows_why_srun_waits(parse, launch, tmp_path):
    (tmp_path / "srun").write_text("#!/bin/sh\necho 'srun: nodes are busy' >&2\nexec sleep 600\n")
    env = {"SLURM_JOB_ID": "7", **find("-N2").environment}
    code, _, err = launch("--slurm", "--max-restarts=1", "--connect-timeout=0.1", "true", env=env)
    assert code != 0
    assert "the shell and Python): srun: nodes are busy" in err


def test_max_np_adds_no_more_ranks_than_cpus(parse):
    assert parse(find("-N2"), "-np", "4", "--min-np=1", "--max-np=8").layout.size == 2


@pytest.mark.parametrize(
    ("sbatch", "option", "ranks"),
    [
        ("-N2", "-N1 -n 1", (1, 1)),
        ("-N2", "--ntasks-per-node=2", (1, 1)),
        ("-N2 -n4", "--nodes=2", (3, 1)),
        ("-N2 -n4", "--ntasks=1 --ntasks-per-core=1", (3, 1)),
        ("-N2 --exclusive", "--ntasks-per-node 2", (2, 2)),
    ],
)
def test_counts_in_slurm_options_that_leave_one_agent_are_accepted(parse, sbatch, option, ranks):
    spec = parse(find(sbatch), "--max-restarts=1", "--slurm-options", option)
    assert tuple(spec.layout.sizes) == ranks


@pytest.mark.parametrize("option", ["-n 2", "-n2", "--ntasks=2"])
def test_several_tasks_in_slurm_options_are_rejected_for_agents(parse, option):
    with pytest.raises(UsageError, match="Set the number of ranks with -np or --nproc-per-node"):
        parse(find("-N2"), "--max-restarts=1", "--slurm-options", option)


@pytest.mark.parametrize(
    ("given", "exported"),
    [
        ("-v", "ALL"),
        ("--export=ALL,A=1", "ALL,A=1"),
        ("--export=NONE", "PYTHONUNBUFFERED,PYTHONHASHSEED,LR"),
        ("--export A=1,B", "A=1,B,PYTHONUNBUFFERED,PYTHONHASHSEED,LR"),
    ],
)
def test_srun_exports_the_variables_of_horarun(parse, given, exported):
    command = parse(find("-N2 --export=NONE"), "-x", "LR=0.1", "--slurm-options", given)
    last = [each for each in command.argv if each.startswith("--export")][-1]
    assert last == f"--export={exported}"
