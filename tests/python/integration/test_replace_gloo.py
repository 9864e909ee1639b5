"""``horarun --replace-gloo`` and ``HORA_REPLACE_GLOO``: programs written for Gloo run on hora."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("hora._core")

DEADLINE_S = 300
HORARUN = (sys.executable, "-m", "hora.launch")
IN_USE = "hora: torch.distributed uses hora in place of Gloo"
STAYS = "hora: a process group stays on Gloo because"
pytestmark = pytest.mark.unhurried


def run(*argv, **environ):
    return subprocess.run(
        list(map(str, argv)), env=os.environ | {"OMP_NUM_THREADS": "1"} | environ,
        capture_output=True, text=True, timeout=DEADLINE_S, check=False,
    )  # fmt: skip


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """The observations of each rank of gloo_program.py, and the job's log."""
    folder = tmp_path_factory.mktemp("replace_gloo")
    program = Path(__file__).with_name("gloo_program.py")
    done = run(
        *HORARUN, "-np", "3", "--replace-gloo", sys.executable, program, folder,
        GLOO_SOCKET_IFNAME="lo",
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(3)], done.stderr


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


def test_hora_serves_a_group_without_a_backend_name(job):
    for observed in job[0]:
        if "no backend" not in observed:
            pytest.skip("this build of PyTorch chooses NCCL")
        assert observed["no backend"]["implementation"] == "hora"
        assert observed["no backend"]["sum"] == 6


@pytest.mark.parametrize("backend", ["gloo", "cpu:gloo"])
def test_group_reports_the_names_that_gloo_reports(job, backend):
    for observed in job[0]:
        reference = observed[f"reference {backend}"]
        assert reference["implementation"] == "torch"
        assert observed[backend]["names"][:2] == reference["names"][:2]
        assert observed[backend]["names"][0] == backend


def test_rank_0_logs_one_line(job):
    (line,) = (line for line in job[1].splitlines() if IN_USE in line)
    assert line.startswith("[0]")


def test_groups_that_hora_cannot_serve_stay_on_gloo_with_a_reason(job):
    ranks, log = job
    for observed in ranks:
        assert observed["direct"] == {"sum": 6, "is_gloo": True}
        assert observed["cuda:gloo"] == {"class": "ProcessGroupGloo"}
    assert log.count(f"{STAYS} it was created as ProcessGroupGloo") == 1
    assert log.count(f'{STAYS} its backend "cuda:gloo" does not use Gloo for CPU tensors') == 1


@pytest.mark.parametrize("rank", [0, 2])
def test_group_stays_on_gloo_if_one_rank_lacks_the_switch(job, rank):
    ranks, log = job
    for observed in ranks:
        assert observed[f"rank {rank} on Gloo"]["implementation"] == "torch"
        assert observed[f"rank {rank} on Gloo"]["sum"] == 6
    assert f"{STAYS} rank {rank} uses Gloo. Set HORA_REPLACE_GLOO=1 on all ranks" in log


@pytest.mark.parametrize(
    ("options", "environ"), [(("--backend", "hora"), {}), ((), {"HORA_BACKEND": "hora"})]
)
def test_horarun_points_from_backend_hora_to_the_switch(options, environ):
    done = run(*HORARUN, "-np", "1", *options, "true", **environ)
    assert done.returncode == 2
    assert "use horarun --replace-gloo or HORA_REPLACE_GLOO=1" in done.stderr


def test_horarun_rejects_the_switch_if_pytorch_would_not_load_hora():
    done = run(*HORARUN, "-np", "1", "--replace-gloo", "true", TORCH_DEVICE_BACKEND_AUTOLOAD="0")
    assert done.returncode == 2
    assert "Unset TORCH_DEVICE_BACKEND_AUTOLOAD" in done.stderr
