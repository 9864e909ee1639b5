"""``--bind-to``: the CPUs of each rank, on faked topologies and on this host."""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path

import pytest
from hora._internal.message_text import ranges_text
from hora.errors import UsageError
from hora.launch.cli import parse, parse_command_line
from hora.launch.options import cpu_binding
from hora.launch.options.cpu_binding import assign_cpus, threads_per_rank
from hora.probes.cpus import cpu_sockets

REPORT = (
    "--",
    sys.executable,
    "-S",
    "-c",
    "import os; print(sorted(os.sched_getaffinity(0)), os.environ['OMP_NUM_THREADS'])",
)
PAIR = sorted(os.sched_getaffinity(0))[:2]
needs_two_cpus = pytest.mark.skipif(len(PAIR) < 2, reason="needs two CPUs")


@pytest.fixture(scope="module")
def two_sockets(tmp_path_factory) -> Path:
    """The sysfs of two nodes of four cores, and one without CPUs. CPUs n and n + 8 are a core."""
    sysfs = tmp_path_factory.mktemp("sysfs")
    files = {"node/online": "0-2", "node/node2/cpulist": ""}
    files |= {"node/node0/cpulist": "0-3,8-11", "node/node1/cpulist": "4-7,12-15"}
    for cpu in range(16):
        files[f"cpu/cpu{cpu}/topology/thread_siblings_list"] = f"{cpu % 8},{cpu % 8 + 8}"
        files[f"cpu/cpu{cpu}/topology/physical_package_id"] = str(cpu % 8 // 4)
    return write_files(sysfs, files)


def write_files(sysfs: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (sysfs / name).parent.mkdir(parents=True, exist_ok=True)
        (sysfs / name).write_text(text + "\n")
    return sysfs


def fake_host(monkeypatch, sysfs, cpus, node_of, socket_of):
    """Makes the launcher see a host with these CPUs, each of which is a core."""
    nodes = {node_of(cpu) for cpu in cpus}
    files = {"node/online": ranges_text(nodes)}
    for node in nodes:
        files[f"node/node{node}/cpulist"] = ranges_text(c for c in cpus if node_of(c) == node)
    files |= {f"cpu/cpu{cpu}/topology/physical_package_id": str(socket_of(cpu)) for cpu in cpus}
    write_files(sysfs, files)
    monkeypatch.setattr(cpu_binding, "cpu_sockets", partial(cpu_sockets, cpus, sysfs))


@pytest.fixture
def on_two_cpus():
    """Restricts this process, and so the launcher, to ``PAIR``."""
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, PAIR)
    yield
    os.sched_setaffinity(0, allowed)


@pytest.mark.parametrize(
    ("mode", "allowed", "expected", "threads"),
    [
        ("numa", range(16), ["0-3,8-11"], 4),
        ("numa", range(16), ["0-3,8-11", "4-7,12-15"], 4),
        ("numa", range(16), ["0-3,8-11", "0-3,8-11", "4-7,12-15"], 2),
        ("numa", [3, 4], ["3", "3", "4", "4"], 1),
        ("core", range(16), ["0-3,8-11", "4-7,12-15"], 4),
        ("core", range(16), ["0-1,8-9", "2-3,10-11", "4-5,12-13", "6-7,14-15"], 2),
        ("core", range(16), ["0-1,8-9", "2-3,10-11", "4-7,12-15"], 2),
        ("core", range(4, 8), ["4", "5", "6-7"], 1),
        ("core", [0, 1, 2, 3, 4, 5], ["0-1", "2-3", "4-5"], 2),
        ("core", [0, 4, 8, 12], ["0", "8", "4", "12"], 1),
    ],
)
def test_assignment_on_two_sockets(two_sockets, mode, allowed, expected, threads):
    sockets = cpu_sockets(allowed, two_sockets)
    assert [ranges_text(cpus) for cpus in assign_cpus(mode, sockets, len(expected))] == expected
    assert threads_per_rank(sockets, len(expected)) == threads


@pytest.mark.parametrize("allowed", [range(16), range(1, 14), [0, 5, 6, 7, 13], range(3, 9)])
def test_core_gives_every_rank_its_own_allowed_cpus(two_sockets, allowed):
    for ranks in range(1, len(allowed) + 1):
        assigned = assign_cpus("core", cpu_sockets(allowed, two_sockets), ranks)
        cpus = [cpu for each in assigned for cpu in each]
        assert len(assigned) == ranks
        assert all(assigned)
        assert len(cpus) == len(set(cpus))
        assert set(cpus) <= set(allowed)


def test_host_without_sysfs_has_one_node(tmp_path):
    assert cpu_sockets([5, 2], tmp_path) == [[[(2,), (5,)]]]


@pytest.mark.parametrize("mode", ["numa", "core"])
@pytest.mark.parametrize("is_alternating", [False, True])
@pytest.mark.parametrize(("sockets", "nodes"), [(2, 2), (2, 4), (2, 6), (2, 8), (4, 8)])
def test_ranks_stay_within_a_socket_and_are_spread_evenly(
    monkeypatch, tmp_path, mode, is_alternating, sockets, nodes
):
    def socket_of(cpu):
        return cpu % sockets if is_alternating else cpu % nodes * sockets // nodes

    fake_host(monkeypatch, tmp_path, range(24), lambda cpu: cpu % nodes, socket_of)
    for ranks in range(1, 14):
        assigned = cpu_binding.rank_cpus({"HORA_BIND_TO": mode}, ranks)
        (own,) = zip(*({socket_of(cpu) for cpu in cpus} for cpus in assigned), strict=True)
        counts = [own.count(socket) for socket in range(sockets)]
        assert sum(counts) == ranks and max(counts) - min(counts) <= 1
        assert list(own) == sorted(own)
        if ranks >= sockets:
            assert set().union(*assigned) == set(range(24))
        if ranks >= nodes:
            assert all(len({cpu % nodes for cpu in cpus}) == 1 for cpus in assigned)


@pytest.mark.parametrize(
    ("cores_per_socket", "expected"), [(4, ["0-3", "4-7"]), (4, ["0-7"]), (1, ["0-7", "0-7"])]
)
def test_node_is_divided_among_its_sockets_only_if_that_wastes_no_cores(
    monkeypatch, tmp_path, cores_per_socket, expected
):
    fake_host(monkeypatch, tmp_path, range(8), lambda _: 0, lambda cpu: cpu // cores_per_socket)
    assigned = cpu_binding.rank_cpus({"HORA_BIND_TO": "numa"}, len(expected))
    assert [ranges_text(cpus) for cpus in assigned] == expected


@pytest.mark.parametrize("mode", ["none", "numa", "core"])
@pytest.mark.parametrize(("quota", "threads"), [(None, 4), (64, 4), (6, 3), (5.5, 2), (0.5, 1)])
def test_default_threads_are_physical_cores_within_the_quota(
    monkeypatch, two_sockets, mode, quota, threads
):
    monkeypatch.setattr(cpu_binding, "cpu_sockets", partial(cpu_sockets, range(16), two_sockets))
    monkeypatch.setattr(cpu_binding, "core_limit", lambda: quota)
    assert cpu_binding.default_threads({"HORA_BIND_TO": mode}, 2) == threads


@needs_two_cpus
@pytest.mark.usefixtures("on_two_cpus", "ssh")
def test_local_remote_and_configured_ranks_are_bound(launch, tmp_path):
    (tmp_path / "job.yaml").write_text("bind-to: core\nnum-proc: 2\n")
    bound = [f"[{rank}] [{cpu}] 1" for rank, cpu in enumerate(PAIR)]
    for options in (
        ("--config-file", str(tmp_path / "job.yaml")),
        ("--bind-to", "core", "-H", "one:2"),
    ):
        code, out, err = launch(*options, *REPORT)
        assert (code, sorted(out)) == (0, bound), err


@needs_two_cpus
@pytest.mark.usefixtures("on_two_cpus")
def test_ranks_are_unbound_by_default_and_keep_the_users_thread_count(launch):
    assert sorted(launch("-np", "2", *REPORT)[1]) == [f"[{rank}] {PAIR} 1" for rank in (0, 1)]
    env = {"OMP_NUM_THREADS": "5", "HORA_BIND_TO": "numa"}
    assert launch("-np", "1", *REPORT, env=env)[1] == [f"[0] {PAIR} 5"]


@needs_two_cpus
@pytest.mark.usefixtures("on_two_cpus")
def test_too_many_ranks_for_the_launchers_cpus_start_nothing(launch):
    code, out, err = launch("-np", "3", "--bind-to", "core", *REPORT)
    assert (code, out) == (126, [])
    assert f"3 ranks on {os.uname().nodename} need a CPU each" in err
    assert f"only 2 there ({ranges_text(PAIR)})" in err


@needs_two_cpus
@pytest.mark.usefixtures("on_two_cpus")
def test_dry_run_lists_the_cpus(capsys):
    assert parse(["-np", "2", "--bind-to", "core", "--dry-run", "true"]) is None
    assert f"CPUs of rank 0: {PAIR[0]}\nCPUs of rank 1: {PAIR[1]}\n" in capsys.readouterr().out


def test_invalid_uses_are_rejected(monkeypatch):
    with pytest.raises(UsageError, match=r"--bind-to: 'socket' .*numa, core"):
        parse(["-np", "1", "--bind-to", "socket", "true"])
    with pytest.raises(UsageError, match="--mpi-args='--bind-to numa'"):
        parse_command_line(["--mpi", "-np", "2", "--bind-to", "numa", "true"], "horarun")
    monkeypatch.setenv("HORA_BIND_TO", "core")
    with pytest.raises(UsageError, match="--mpi-args='--bind-to core'"):
        parse_command_line(["--mpi", "-np", "2", "true"], "horarun")
    monkeypatch.setenv("HORA_BIND_TO", "socket")
    with pytest.raises(UsageError, match="HORA_BIND_TO='socket'"):
        parse(["-np", "1", "--dry-run", "true"])
