"""``horarun --replace-gloo`` and ``HORA_REPLACE_GLOO``: programs written for Gloo run on hora."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.fork_server import WITHOUT_HORA, forked_python

torch = pytest.importorskip("torch")

IS_LEGACY = not hasattr(torch.distributed, "BackendBase")
DEADLINE_S = 300
IN_USE = "hora: torch.distributed uses hora in place of Gloo"
STAYS = "hora: a process group stays on Gloo because"
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.torch_version]


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The observations of each rank of gloo_program.py, and the job's log."""
    folder = tmp_path_factory.mktemp("replace_gloo")
    program = Path(__file__).parents[2] / "support/distributed/gloo_program.py"
    argv = "-np", 3, "--replace-gloo", sys.executable, program, folder
    done = launched.run(*argv, env={"GLOO_SOCKET_IFNAME": "lo"}, timeout_s=DEADLINE_S)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(3)], done.stderr


@pytest.mark.basic
def test_hora_serves_every_way_to_ask_for_gloo(job):
    ranks, _ = job
    members = {"subgroup": [1, 2], "subgroup by name": [0, 2]}
    for rank, observed in enumerate(ranks):
        members["mesh model"] = [rank]
        for case in ("gloo", "cpu:gloo", "mesh data", *members):
            group = members.get(case, range(3))
            assert (case in observed) == (rank in group)
            if rank in group:
                assert observed[case]["implementation"] == "hora", case
                assert observed[case]["sum"] == sum(member + 1 for member in group), case


@pytest.mark.basic
def test_hora_serves_a_group_without_a_backend_name(job):
    for observed in job[0]:
        if "no backend" not in observed:
            pytest.skip("PyTorch chooses NCCL on this host")
        assert observed["no backend"]["implementation"] == "hora"
        assert observed["no backend"]["sum"] == 6


@pytest.mark.parametrize("backend", ["gloo", "cpu:gloo"])
@pytest.mark.basic
def test_group_reports_the_names_that_gloo_reports(job, backend):
    for observed in job[0]:
        reference = observed[f"reference {backend}"]
        assert reference["implementation"] == "torch"
        assert observed[backend]["names"] == reference["names"]
        assert observed[backend]["devices"] == reference["devices"]
        assert observed[backend]["names"][0] == backend


@pytest.mark.basic
def test_hora_serves_the_cpu_half_and_leaves_the_cuda_backend_untouched(job):
    for observed in job[0][:2]:
        assert observed["mixed"].pop("names")[:2] == ["cpu:gloo,cuda:stand_in"] * 2
        assert observed["mixed"] == {
            "implementation": "hora",
            "sum": 3,
            "devices": ["cpu", "cuda"],
            "is_registered": True,
            "has_stand_in": True,
            "pg_options": "for the stand-in",
            "stand_in_collectives": 0,
        }
    assert "mixed" not in job[0][2]


@pytest.mark.basic
def test_hora_serves_a_backend_that_the_program_constructs(job):
    for observed in job[0]:
        assert observed["direct"] == {"sum": 6, "implementation": "hora"}


@pytest.mark.basic
def test_rank_0_logs_one_line(job):
    (line,) = (line for line in job[1].splitlines() if IN_USE in line)
    assert line.startswith("[0]")


@pytest.mark.basic
def test_groups_that_hora_cannot_serve_stay_on_gloo_with_a_reason(job):
    ranks, log = job
    for observed in ranks:
        assert observed["direct, rank 2 on Gloo"] == {"sum": 18, "class": "ProcessGroupGloo"}
        assert observed["cuda:gloo"] == ("torch" if IS_LEGACY else "hora")
    reason = f'{STAYS} its backend "cuda:gloo" does not use Gloo for CPU tensors'
    assert log.count(reason) == IS_LEGACY


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.basic
def test_group_stays_on_gloo_if_one_rank_lacks_the_switch(job, rank):
    ranks, log = job
    for observed in ranks:
        assert observed[f"rank {rank} on Gloo"]["implementation"] == "torch"
        assert observed[f"rank {rank} on Gloo"]["sum"] == 6
    assert f"{STAYS} rank {rank} uses Gloo. Set HORA_REPLACE_GLOO=1 on all ranks" in log


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ("two versions", "its ranks run different versions of hora (0.0, 1.0)"),
        ("two users", "the ranks of one of its hosts belong to different users"),
    ],
)
@pytest.mark.basic
def test_group_stays_on_gloo_if_the_engine_would_reject_its_members(job, case, reason):
    if case == "two users" and os.geteuid() != 0:
        pytest.skip("changing the user needs root")
    ranks, log = job
    for observed in ranks:
        assert (observed[case]["implementation"], observed[case]["sum"]) == ("torch", 6)
    assert log.count(f"{STAYS} {reason}") == 1


@pytest.mark.basic
def test_timeout_of_the_rendezvous_names_the_missing_rank(job):
    assert "only 1 of 2 ranks have arrived; missing ranks: [2]" in job[0][1]["missing rank"]


@pytest.mark.parametrize(
    ("options", "environ"), [(("--backend", "hora"), {}), ((), {"HORA_BACKEND": "hora"})]
)
def test_horarun_points_from_backend_hora_to_the_switch(options, environ):
    done = launched.run("-np", 1, *options, "true", env=environ, check=False)
    assert done.exit_code == 2
    assert "use horarun --replace-gloo or HORA_REPLACE_GLOO=1" in done.stderr


def test_horarun_rejects_the_switch_if_pytorch_would_not_load_hora():
    env = {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    done = launched.run("-np", 1, "--replace-gloo", "true", env=env, check=False)
    assert done.exit_code == 2
    assert "Unset TORCH_DEVICE_BACKEND_AUTOLOAD" in done.stderr


_ON_TWO_HOSTS = str(Path(__file__).with_name("data_planes_program.py"))


@pytest.fixture(scope="module")
def on_two_hosts(two):
    """The output lines and the log of rank 0. Ranks 0 and 2 share a host."""
    environ = {
        "HORA_REPLACE_GLOO": "1",
        "MASTER_ADDR": two.address("h1"),
        "MASTER_PORT": "29500",
        "WORLD_SIZE": "3",
        "GLOO_SOCKET_IFNAME": "eth0",
        "OMP_NUM_THREADS": "1",
    }
    ranks = [
        two.start(host, [forked_python(), _ON_TWO_HOSTS], environ | {"RANK": str(rank)})
        for rank, host in enumerate(("h1", "h2", "h1"))
    ]
    outputs = [rank.communicate(timeout=DEADLINE_S) for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0, 0], outputs
    return outputs[0][0].splitlines(), outputs[0][1]


def test_ranks_of_a_host_need_not_be_consecutive(on_two_hosts):
    printed, log = on_two_hosts
    assert printed[0] == "world hora 3", log


def test_data_plane_defaults_to_auth_only_in_groups_that_replace_gloo(on_two_hosts):
    _, same, different, named_hora = on_two_hosts[0]
    assert same == "gloo auth hora 2"
    assert "HORA_DATA_PLANE=tls, rank 0 on h1 with auth" in different
    assert "HORA_DATA_PLANE=auth, rank 0 on h1 with tls" in named_hora


_IN_A_CONTAINER = str(Path(__file__).with_name("container_program.py"))


def test_hosts_that_cannot_resolve_each_other_meet_through_a_file(two, tmp_path):
    environ = {"HORA_REPLACE_GLOO": "1", "GLOO_SOCKET_IFNAME": "", "OMP_NUM_THREADS": "1"}
    command = [forked_python(), _IN_A_CONTAINER, str(tmp_path)]
    ranks = [
        two.start(host, [*command, str(rank), two.address(host)], environ)
        for rank, host in enumerate(("h1", "h2"))
    ]
    for printed, log in [rank.communicate(timeout=DEADLINE_S) for rank in ranks]:
        assert printed.splitlines() == ["hora 2"] * 3, log


_ONE_RANK = """
import os, sys, torch, torch.distributed as dist

def initialize(backend="gloo"):
    try:
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    except ValueError as error:
        print(error)
        return
    print(type(dist.group.WORLD._get_backend(torch.device("cpu"))).__module__.partition(".")[0])
    dist.destroy_process_group()
"""


def run_one_rank(text, python=None, **environ):
    done = subprocess.run(
        [python or forked_python(WITHOUT_HORA), "-c", _ONE_RANK + text],
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"} | environ,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines(), done.stderr


def test_installing_hora_changes_nothing_without_the_switch():
    text = """
dist.init_process_group("cpu:gloo", store=dist.HashStore(), rank=0, world_size=1)
dist.barrier()
print(dist.group.WORLD.name(), dist.group.WORLD._get_sequence_number_for_group())
c10d = dist.distributed_c10d
for function in (c10d._new_process_group_helper, c10d.monitored_barrier, c10d.batch_isend_irecv):
    print(function.__code__.co_filename)
print(type(dist.ProcessGroupGloo.__new__), type(dist.ProcessGroup._register_backend))
print("hora._core" in sys.modules)
"""
    # A fork server has imported Dynamo, which registers a backend of its own.
    installed, log = run_one_rank(text, sys.executable, HORA_REPLACE_GLOO="")
    assert installed == run_one_rank(text, sys.executable, TORCH_DEVICE_BACKEND_AUTOLOAD="0")[0]
    assert installed[0] == "gloo 1"
    assert "hora: " not in log


def test_misconfigured_process_gets_a_message_that_names_the_fix():
    text = """
initialize()  # HORA_BACKEND=hora
del os.environ["HORA_BACKEND"]
os.environ["HORA_REPLACE_GLOO"] = "please"
initialize()
os.environ["HORA_REPLACE_GLOO"] = "true"
version, torch.__version__ = torch.__version__, "2.10.0+cpu"
initialize()
initialize("hora")
torch.__version__ = version
dist.distributed_c10d._world.group_count = 0
initialize()
"""
    printed, log = run_one_rank(text, HORA_BACKEND="hora")
    too_old = (
        "hora's torch.distributed backend needs PyTorch 2.11 or newer, but this is PyTorch "
        "2.10.0+cpu. Upgrade it with: pip install --upgrade torch"
    )
    invalid = "HORA_REPLACE_GLOO='please' is neither 1 nor 0"
    assert printed == ["torch", invalid, "torch", too_old, "hora"]
    assert "use horarun --replace-gloo or HORA_REPLACE_GLOO=1" in log
    assert f"{STAYS} hora cannot be loaded: {too_old}" in log


@pytest.mark.skipif(torch.__version__ < "2.14", reason="needs PyTorch 2.14")
def test_options_of_pytorch_2_14():
    text = """
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1,
                        enable_reconfigure=True)
dist._reconfigure(1, [dist._get_reconfigure_handle()]).wait()
dist.all_reduce(torch.ones(1))
print(type(dist.group.WORLD).__module__.partition(".")[0], dist.get_backend())
dist.destroy_process_group()
os.environ["TORCH_DIST_NAN_CHECK"] = "1"
initialize()
"""
    printed, log = run_one_rank(text, HORA_REPLACE_GLOO="1")
    assert printed == ["hora gloo", "torch" if IS_LEGACY else "hora"]
    reason = f"{STAYS} hora does not call the hooks that TORCH_DIST_NAN_CHECK=1 needs"
    assert (reason in log) == IS_LEGACY
