"""Ranks that shut down and form a smaller generation in the same processes."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.bare import BARE
from support.jobs.fork_server import forked_python

pytestmark = pytest.mark.extended

DEADLINE_S = 300
# ``report`` prints the rank's topology and the result of an allreduce. ``slot`` is its first rank.
_PROLOGUE = f"""{BARE}
import json, os, time
slot = int(os.environ["RANK"])
def report(**more):
    total = hvd.allreduce_(hvd.full(3, 10.0 ** slot), name="total").tolist()
    topology = [hvd.rank(), hvd.size(), hvd.local_rank(), hvd.local_size()]
    topology += [hvd.cross_rank(), hvd.cross_size()]
    line = json.dumps({{"slot": slot, "topology": topology, "total": total[0], **more}})
    os.write(1, f"{{line}}\\n".encode())  # one write, so that lines do not interleave
hvd.init()
"""


def program(tmp_path: Path, text: str) -> list[str]:
    """Returns the argv of a script that runs ``text`` after joining the first generation."""
    script = tmp_path / "rank.py"
    script.write_text(_PROLOGUE + text)
    return [sys.executable, str(script)]


def run_job(*argv: str, python: str = sys.executable, **env: str) -> tuple[int, list[dict], str]:
    """Returns the exit code, the ranks' reports and stderr."""
    done = launched.run(
        "--no-prefix", *argv, python=python, env=env, timeout_s=DEADLINE_S, check=False
    )
    return done.exit_code, parse_reports(done.stdout), done.stderr


def parse_reports(out: str) -> list[dict]:
    """Returns the reports, ordered by generation and then by slot."""
    found = [json.loads(line) for line in out.splitlines()]
    return sorted(found, key=lambda entry: (entry.get("turn", 0), entry["slot"]))


_SHRINK = """
report(turn=1)
hvd.shutdown()
if slot == LEAVING:
    sys.exit(0)
for turn in (2, 3):
    hvd.init()
    report(turn=turn)
    hvd.shutdown()
"""


@pytest.mark.parametrize("leaving", [0, 1, 3])
@pytest.mark.parametrize("backend", ["tcp", "flat-tcp"])  # on one host, the latter needs a store
def test_three_of_four_ranks_continue(tmp_path, leaving, backend):
    argv = program(tmp_path, _SHRINK.replace("LEAVING", str(leaving)))
    code, out, err = run_job("-np", "4", "--backend", backend, *argv)
    assert code == 0, err
    assert [entry["topology"] for entry in out[:4]] == [
        [rank, 4, rank, 4, 0, 1] for rank in range(4)
    ]
    assert [entry["total"] for entry in out[:4]] == [1111.0] * 4
    remaining = [slot for slot in range(4) if slot != leaving]
    for group in (out[4:7], out[7:]):
        assert [entry["slot"] for entry in group] == remaining
        assert [entry["topology"] for entry in group] == [
            [rank, 3, rank, 3, 0, 1] for rank in range(3)
        ]
        assert [entry["total"] for entry in group] == [1111.0 - 10.0**leaving] * 3


def test_job_shrinks_to_one_rank(tmp_path):
    text = """
for last in (2, 1, 0):
    report(turn=2 - last)
    hvd.shutdown()
    if slot == last:
        break
    hvd.init()
"""
    code, out, err = run_job("-np", "3", *program(tmp_path, text))
    assert code == 0, err
    assert [entry["topology"][:2] for entry in out] == [
        [0, 3],
        [1, 3],
        [2, 3],
        [0, 2],
        [1, 2],
        [0, 1],
    ]


def test_generations_leak_no_resources(tmp_path):
    """Counts descriptors, shared mappings and threads in the ranks and in the launcher."""
    text = """
def held(pid):
    links = [os.readlink(f"/proc/{pid}/fd/{fd}") for fd in os.listdir(f"/proc/{pid}/fd")
             if os.path.lexists(f"/proc/{pid}/fd/{fd}")]
    shared = [line.split()[-1] for line in open(f"/proc/{pid}/maps") if "memfd" in line]
    return len(links), len(shared), len(os.listdir(f"/proc/{pid}/task"))
def all_held():
    hvd.allreduce_(hvd.ones(1), name="all are here")
    found = [held(os.getpid()), held(os.getppid())]
    hvd.allreduce_(hvd.ones(1), name="all have looked")
    return found
found = []
for turn in range(12):
    report(turn=turn)
    found.append(all_held())
    hvd.shutdown()
    hvd.init()
report(turn=12, found=found)
"""
    code, out, err = run_job("-np", "2", *program(tmp_path, text), HORA_SUMMARY="0")
    assert code == 0, err
    for entry in out[-2:]:
        assert entry["found"][1] == entry["found"][11], entry["found"]


def test_a_rank_that_does_not_come_back_is_named(tmp_path):
    text = """
hvd.shutdown()
path = sys.argv[1]
if slot == 1:
    while len(os.listdir(path)) < 2:
        time.sleep(0.01)
else:
    begun = time.monotonic()
    try:
        hvd.init()
    except hvd.HoraError as error:
        message = f"{type(error).__name__}: {error}"
    waited = time.monotonic() - begun
    open(f"{path}/{slot}", "w").close()
hvd.init()  # a timeout does not prevent a later attempt
report(message="" if slot == 1 else message, waited=0 if slot == 1 else waited)
"""
    (tmp_path / "late").mkdir()
    argv = [*program(tmp_path, text), str(tmp_path / "late")]
    code, out, err = run_job("-np", "3", "--start-timeout", "1.5", *argv)
    assert code == 0, err
    assert [entry["topology"][:2] for entry in out] == [[0, 3], [1, 3], [2, 3]]
    for entry in (out[0], out[2]):
        assert (
            "WaitTimeoutError: the ranks did not form a new group within 1.5 s" in entry["message"]
        )
        assert "rank 1 (pid " in entry["message"]
        assert 1.5 <= entry["waited"] < 10


def test_no_generation_starts_after_a_failure(tmp_path):
    text = """
hvd.shutdown()
if slot == 1:
    sys.exit(7)
try:
    hvd.init()
except hvd.PeerFailedError as error:
    os.write(1, (json.dumps({"slot": slot, "message": str(error)}) + "\\n").encode())
"""
    code, out, err = run_job("-np", "3", *program(tmp_path, text))
    assert code == 7, err
    assert [entry["slot"] for entry in out] == [0, 2]
    assert all("rank 1 (pid " in entry["message"] for entry in out)
    assert all("exited with code 7" in entry["message"] for entry in out)


_TRAINING = str(Path(__file__).with_name("next_generation_program.py"))


@pytest.mark.cpu_bound
def test_training_continues_in_the_next_generation():
    """The model and the optimizer survive. Process sets, graphs and ranks are the new group's."""
    pytest.importorskip("torch")
    assert run_job("-np", "3", sys.executable, _TRAINING, python=forked_python()) == (0, [], "")


@pytest.mark.parametrize(
    ("hosts", "leaving", "topologies"),
    [
        ("h1:2,h2:2", 1, [[0, 3, 0, 1, 0, 2], [1, 3, 0, 2, 1, 2], [2, 3, 1, 2, 0, 1]]),
        ("h1:2,h2:2", 3, [[0, 3, 0, 2, 0, 2], [1, 3, 1, 2, 0, 1], [2, 3, 0, 1, 1, 2]]),
        ("h1:2,h2:1", 2, [[0, 2, 0, 2, 0, 1], [1, 2, 1, 2, 0, 1]]),
        ("h1:1,h2:2", 0, [[0, 2, 0, 2, 0, 1], [1, 2, 1, 2, 0, 1]]),
    ],
)
def test_ranks_are_renumbered_across_two_hosts(two, tmp_path, hosts, leaving, topologies):
    argv = program(tmp_path, _SHRINK.replace("LEAVING", str(leaving)))
    line = two.horarun("--no-prefix", "-H", hosts, *argv)
    code, out, err = two.run("h1", line, DEADLINE_S, {"OMP_NUM_THREADS": "1"})
    assert code == 0, err
    found = parse_reports(out)[len(topologies) + 1 :]
    assert [entry["topology"] for entry in found] == topologies * 2
    remaining = [slot for slot in range(len(topologies) + 1) if slot != leaving]
    assert [entry["total"] for entry in found] == [
        float(sum(10**slot for slot in remaining))
    ] * 2 * len(topologies)
