"""Elastic jobs over hosts that do not reach each other any more."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hosts import LOSE_WAY, Hosts, why_impossible

pytest.importorskip("hora._core")

import ledger

DEADLINE_S = 60
Run = Callable[..., tuple[int, str, str]]


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    if why_impossible():
        pytest.skip(why_impossible())
    with Hosts(3, tmp_path_factory.mktemp("three")) as hosts:
        yield hosts


@pytest.fixture
def cut_off(three: Hosts, tmp_path: Path) -> Iterator[Run]:
    """Runs a job in which a program of rank 2 cuts off its host."""

    def run(where: str, program: str, ranks: int, heartbeat: str = "0.5") -> tuple[int, str, str]:
        limits = ("--min-np", "2", "--heartbeat", heartbeat, "--start-timeout", "3")
        words = ledger.program(tmp_path, ranks, {"2 5": f"run {program}"})
        line = three.horarun("--no-prefix", "-H", where, *limits, *words)
        return three.run("h1", line, DEADLINE_S, {"OMP_NUM_THREADS": "1"})

    yield run
    for state in ("down", "up"):
        three.set_link("h2", state)
        three.set_link("h3", state)


def test_the_others_go_on_without_a_host_that_they_do_not_hear(cut_off):
    code, out, err = cut_off("h1:2,h2:2", LOSE_WAY.format(1), 2)
    assert code == 0, err
    ledger.check(out, [0, 1], 2)


def test_nobody_is_lost_where_a_line_is_cut_for_a_moment(cut_off):
    flap = "sh -c 'ip link set eth0 down; sleep 0.3; ip link set eth0 up'"
    code, out, err = cut_off("h1:2,h2:2", flap, 4, heartbeat="3")
    assert code == 0, err
    ledger.check(out, [0, 1, 2, 3], 4)


def test_of_two_hosts_that_do_not_reach_each_other_one_goes_on(cut_off):
    code, out, err = cut_off("h2:2,h3:2", LOSE_WAY.format(2), 2)
    assert code == 0, err
    ledger.check(out, [0, 1], 2)
    assert "h3 is lost with ranks 2, 3: it and h2 cannot reach each other" in err
