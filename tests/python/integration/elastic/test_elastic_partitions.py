"""Elastic jobs whose hosts are separated by a network partition."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.network.hosts import DROP_PACKETS_TO, Hosts
from support.recovery import checksum_job

pytestmark = [pytest.mark.extended, pytest.mark.allow_stderr(*checksum_job.EXPECTED_STDERR)]

DEADLINE_S = 60
Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with Hosts(3, tmp_path_factory.mktemp("three")) as hosts:
        yield hosts


@pytest.fixture
def cut_off(three: Hosts, tmp_path: Path) -> Iterator[Run]:
    """Returns a function that runs a job in which rank 2 runs ``program`` to cut off its host."""

    def run(hosts: str, program: str, ranks: int, heartbeat: str = "0.5") -> tuple[int, str, str]:
        limits = ("--min-np", "2", "--heartbeat", heartbeat, "--start-timeout", "3")
        argv = checksum_job.program(tmp_path, ranks, {"2 5": f"run {program}"} if program else {})
        launcher = three.horarun("--no-prefix", "-H", hosts, *limits, *argv)
        return three.run("h1", launcher, DEADLINE_S, {"OMP_NUM_THREADS": "1"})

    yield run
    for state in ("down", "up"):
        three.set_link("h2", state)
        three.set_link("h3", state)


def test_job_continues_without_a_partitioned_host(cut_off):
    code, out, err = cut_off("h1:2,h2:2", DROP_PACKETS_TO.format(1), 2)
    assert code == 0, err
    checksum_job.check(out, [0, 1], 2)


def test_brief_link_outage_loses_no_rank(cut_off):
    flap = "sh -c 'ip link set eth0 down; sleep 0.3; ip link set eth0 up'"
    code, out, err = cut_off("h1:2,h2:2", flap, 4, heartbeat="3")
    assert code == 0, err
    checksum_job.check(out, [0, 1, 2, 3], 4)


def test_one_of_two_mutually_unreachable_hosts_continues(cut_off):
    code, out, err = cut_off("h2:2,h3:2", DROP_PACKETS_TO.format(2), 2)
    assert code == 0, err
    checksum_job.check(out, [0, 1], 2)
    assert "h3 is lost with ranks 2, 3: h3 cannot exchange data with h2" in err


def test_job_continues_if_the_first_connection_between_two_hosts_fails(three, cut_off):
    """Both hosts reach h1, their only neighbor in the control tree, so the job starts."""
    assert three.run("h3", DROP_PACKETS_TO.format(2).split())[0] == 0
    code, out, err = cut_off("h1:1,h2:1,h3:1", "", 2)
    assert code == 0, err
    checksum_job.check(out, [0, 1], 2)
    assert "h3 is lost with ranks 2: h3 cannot exchange data with h2" in err


@pytest.fixture
def with_management_network(tmp_path: Path) -> Iterator[Callable[..., tuple[str, str]]]:
    """Returns a function that runs a job whose data uses eth1, while ssh uses eth0."""
    (tmp_path / "job").mkdir()
    with Hosts(3, tmp_path, interfaces=2) as hosts:

        def run(slot: int, command: str) -> tuple[str, str]:
            options = ("--min-np", "2", "--heartbeat", "1.5", "--start-timeout", "3")
            options += ("--no-prefix", "--network-interfaces", "eth1", "-H", "h1:1,h2:1,h3:1")
            argv = checksum_job.program(tmp_path / "job", 2, {f"{slot} 5": f"run {command}"})
            code, out, err = hosts.run("h1", hosts.horarun(*options, *argv), DEADLINE_S)
            assert code == 0, err
            return out, err

        yield run


@pytest.mark.allow_stderr("no network interface matches 'eth1'")
def test_job_and_its_store_leave_the_launchers_host_if_it_loses_the_data_network(
    with_management_network,
):
    out, err = with_management_network(0, "ip link set eth1 down")
    checksum_job.check(out, [1, 2], 2)
    assert "h1 is lost with ranks 0: h1 cannot exchange data with h2, h3" in err
    assert "cannot be reached; moving it to h2" in err


def test_job_continues_after_a_one_way_loss_between_hosts_without_heartbeats(
    with_management_network,
):
    """h2 and h3 are not neighbors in the control tree."""
    drop_packets_to_h3 = "ip neigh replace 10.77.1.3 lladdr 02:00:00:00:00:01 dev eth1"
    out, err = with_management_network(1, drop_packets_to_h3)
    assert "evicted" not in err  # the rank on h2 must not wait for h3 while it leaves the group
    checksum_job.check(out, [0, 1], 2)
    assert "h3 is lost with ranks 2: h3 cannot exchange data with h2" in err
