"""Short runs of ``hora bench`` and benchmarks/peers/run.py on real ranks."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import manual
import psutil
import pytest

pytest.importorskip("torch")

TIMEOUT_S = 300
pytestmark = pytest.mark.unhurried
RUN = Path(__file__).resolve().parents[3] / "benchmarks" / "peers" / "run.py"
ENVIRONMENT = os.environ | {"OMP_NUM_THREADS": "1"}
# The commands from the documentation. The tests append arguments that shorten the runs.
COMMANDS = [shlex.split(line) for lines in manual.commands("benchmark").values() for line in lines]
HORA_ARGS = [args[2:] for args in COMMANDS if args[0] == "hora"]


@pytest.mark.parametrize("args", HORA_ARGS, ids=" ".join)
def test_bench_reports_times_and_correct_results(tmp_path, args):
    target = tmp_path / "figures.jsonl"
    short_run = ["-np", "2", "-b", "8", "-e", "8K", "-f", "1024", "-n", "2"]
    result = subprocess.run(
        [sys.executable, "-m", "hora.cli", "bench", *args, *short_run, "--json", str(target)],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    records = [json.loads(line) for line in target.read_text().splitlines()]
    libraries = {"hora", "gloo"} if "gloo" in args else {"hora"}
    assert len(records) == (5 if "all" in args else 1) * 2 * len(libraries)  # two sizes
    assert {record["library"] for record in records} == libraries
    timings = [r[form] for r in records for form in ("in_place", "out_of_place") if form in r]
    assert all(f["wrong"] == 0 and f["time_us"] > 0 for f in timings)
    assert "# Out of bounds values : 0 OK" in result.stdout


def test_peers_run_measures_only_the_selected_peer(tmp_path):
    target = tmp_path / "run.jsonl"
    args = ["--section", "sizes", "--ranks", "2", "--sizes", "4,64K", "--rounds", "1"]
    result = subprocess.run(
        [sys.executable, str(RUN), *args, "--peers", "hora", "--output", str(target)],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    records = [json.loads(line) for line in target.read_text().splitlines()]
    measured = [(r["bytes"], r["mode"]) for r in records if r.get("peer") == "hora"]
    assert measured == [(4, "default"), (4, "zero"), (65536, "default"), (65536, "zero")]
    assert all(r["wrong"] == 0 for r in records if r.get("peer") == "hora")
    assert "| P2 | 4 B, Python, named tensor |" in (tmp_path / "goals.md").read_text()


def test_sigint_stops_all_peer_processes():
    args = ["--section", "sizes", "--ranks", "2", "--rounds", "1000", "--peers", "hora"]
    run = subprocess.Popen(
        [sys.executable, str(RUN), *args], env=ENVIRONMENT, stderr=subprocess.DEVNULL
    )
    children: list[psutil.Process] = []
    try:
        parent = psutil.Process(run.pid)
        while len(children) < 3:  # launcher and two ranks; bounded by the test timeout
            children = parent.children(recursive=True)
            assert run.poll() is None
        run.send_signal(signal.SIGINT)
        assert run.wait(timeout=30) == 130
        _, alive = psutil.wait_procs(children, timeout=5)
        assert not alive
    finally:
        run.kill()
        run.wait()
