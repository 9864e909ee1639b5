"""``horarun --max-restarts``, on one host and on hosts behind a fake ssh."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest
from hora.errors import UsageError
from hora.launch.cli import parse
from support.jobs.bare import BARE
from support.jobs.launched import PACKAGE_ROOT, wait_until_gone
from support.jobs.waiting import wait_until
from support.network.hosts import Hosts

ONE_HOST = ("-np", "2")
TWO_HOSTS = ("-H", "h1:1,h2:1")
PLACES = pytest.mark.parametrize("place", [ONE_HOST, TWO_HOSTS], ids=["one host", "two hosts"])
# Prints the pid of the rank and of its agent. Waits to be killed in the first attempt.
WAIT_ONCE = """echo "attempt $TORCHELASTIC_RESTART_COUNT $RANK $$ $PPID $MASTER_PORT"
[ $TORCHELASTIC_RESTART_COUNT != 0 ] || exec sleep 1000"""


def ranks_of(job, attempt: int, size: int = 2) -> list[list[int]]:
    """Returns the numbers that each rank has printed after its rank, in rank order."""
    rows = sorted(
        list(map(int, text.split())) for text in job.wait_for(size, f"attempt {attempt} ")
    )
    assert [row[0] for row in rows] == list(range(size))
    return [row[1:] for row in rows]


@PLACES
def test_a_killed_rank_restarts_all_ranks_with_torchruns_variables(ssh, start, place):
    show = 'echo "job $TORCHELASTIC_MAX_RESTARTS $WORLD_SIZE $TORCHELASTIC_RUN_ID"\n'
    job = start(*place, "--max-restarts", "3", "sh", "-c", show + WAIT_ONCE)
    first = ranks_of(job, 0)
    os.kill(first[1][0], signal.SIGKILL)
    ranks_of(job, 1)
    wait_until_gone([first[0][0]])
    code, err = job.end()
    assert code == 0, err
    assert "was killed by SIGKILL" in err
    assert "restarting all ranks (1 of 3)" in err
    (shown,) = set(job.wait_for(4, "job "))
    assert shown.startswith("3 2 ")


@PLACES
def test_the_last_failure_gives_the_exit_status(ssh, launch, place):
    code, lines, err = launch(
        *place,
        "--max-restarts",
        "2",
        "sh",
        "-c",
        "[ $RANK = 1 ] || exit 0; echo $TORCHELASTIC_RESTART_COUNT; exit 7",
    )
    assert (code, lines) == (7, ["[1] 0", "[1] 1", "[1] 2"]), err
    assert "no restart is left (--max-restarts 2)" in err


@PLACES
def test_a_failure_restarts_the_job_although_the_last_rank_succeeds(ssh, launch, place, tmp_path):
    program = """[ $TORCHELASTIC_RESTART_COUNT = 0 ] || exec echo restarted
    if [ $RANK = 1 ]; then echo $$ >$0; exit 7; fi
    until [ -s $0 ] && ! kill -0 $(cat $0) 2>/dev/null; do sleep 0.01; done"""
    code, lines, err = launch(
        *place, "--max-restarts", "1", "sh", "-c", program, str(tmp_path / "pid")
    )
    assert (code, sorted(lines)) == (0, ["[0] restarted", "[1] restarted"]), err


def test_a_host_whose_ranks_have_finished_takes_part_in_the_restart(ssh, start):
    program = WAIT_ONCE.replace("|| exec", "|| [ $RANK = 0 ] || exec")
    job = start(*TWO_HOSTS, "--max-restarts", "1", "sh", "-c", program)
    first = ranks_of(job, 0)
    wait_until_gone([first[0][0]])
    os.kill(first[1][0], signal.SIGKILL)
    assert ranks_of(job, 1)[0][1] == first[0][1]  # the same agent
    assert job.end()[0] == 0


def test_no_process_or_scratch_directory_outlives_its_attempt(launch, tmp_path):
    program = """cd $TMPDIR
    if [ $TORCHELASTIC_RESTART_COUNT = 1 ]; then ! kill -0 $(cat pid) && ls; exit; fi
    mkdir hora-$TORCHELASTIC_RUN_ID-commit
    trap '' TERM
    setsid sleep 1000 & echo $! >pid
    exit 1"""
    code, lines, err = launch(
        "-np", "1", "--max-restarts", "1", "sh", "-c", program, env={"TMPDIR": str(tmp_path)}
    )
    assert (code, lines) == (0, ["[0] pid"]), err


# PyTorch's torch_shm_manager and Python's resource tracker delete the files of a dead process.
SHARED_MEMORY = {
    "torch": "import torch; torch.multiprocessing.set_sharing_strategy('file_system');"
    "data = torch.ones(1).share_memory_(); name = data.untyped_storage()._share_filename_cpu_()[1]"
    ".decode()",
    "multiprocessing": "from multiprocessing.shared_memory import SharedMemory;"
    "data = SharedMemory(create=True, size=1); name = '/' + data.name",
}


@pytest.mark.parametrize(
    "library", [pytest.param("torch", marks=pytest.mark.extended), "multiprocessing"]
)
def test_failed_attempts_leave_no_files_in_shared_memory(launch, library):
    pytest.importorskip(library)
    # The child stands for a loader's worker, which keeps the memory in use until it is killed.
    program = f"""import os, signal; {SHARED_MEMORY[library]}
print(name, flush=True)
os.kill(os.getpid(), signal.SIGKILL) if os.fork() else signal.pause()"""
    _, lines, err = launch("-np", "1", "--max-restarts", "1", sys.executable, "-c", program)
    paths = [Path(f"/dev/shm{line.removeprefix('[0] ')}") for line in lines]
    assert len(paths) == 2, err
    left = [path for path in paths if path.exists()]
    for path in left:
        path.unlink()
    assert not left, err


def test_a_rank_that_ignores_sigterm_is_killed_after_the_grace_period(start):
    options = "--max-restarts", "1", "--grace-period", "0.1"
    job = start(*ONE_HOST, *options, "sh", "-c", f"trap '' TERM\n{WAIT_ONCE}")
    os.kill(ranks_of(job, 0)[0][0], signal.SIGKILL)
    ranks_of(job, 1)
    assert job.end()[0] == 0


@PLACES
def test_an_interrupt_causes_no_restart(ssh, start, place):
    job = start(*place, "--max-restarts", "3", "sh", "-c", WAIT_ONCE)
    ranks_of(job, 0)
    job.process.terminate()
    code, err = job.end()
    assert code == 128 + signal.SIGTERM
    assert "restarting" not in err


@pytest.mark.parametrize(
    ("hosts", "lost", "signum", "replacement"),
    [
        ("h1:1,h2:1", 1, signal.SIGKILL, "h2"),
        ("h1:1,h2:1,refused:1,h3:1", 0, signal.SIGTERM, "h3"),
    ],
    ids=["it returns", "a standby"],
)
def test_a_lost_host_is_replaced(ssh, start, hosts, lost, signum, replacement):
    job = start("-np", "2", "-H", hosts, "--max-restarts", "1", "sh", "-c", WAIT_ONCE)
    os.kill(ranks_of(job, 0)[lost][1], signum)
    second = ranks_of(job, 1)
    code, err = job.end()
    assert code == 0, err
    assert f"trying {replacement} for rank {lost}" in err
    assert second[0][2] == second[1][2]  # MASTER_PORT


@pytest.mark.slow
def test_a_silent_host_is_replaced(tmp_path):
    with Hosts(3, tmp_path) as hosts:
        options = "-np", "2", "-H", "h1:1,h2:1,h3:1", "--max-restarts", "1", "--heartbeat", "1"
        job = hosts.start("h1", hosts.horarun(*options, "sh", "-c", WAIT_ONCE))
        assert all("attempt 0" in job.stdout.readline() for _ in range(2))
        hosts.set_link("h2", "down")
        out, err = job.communicate(timeout=60)
        hosts.stop_sshd("h2")  # its session would otherwise wait for the network
    assert (job.returncode, out.count("attempt 1")) == (0, 2), err
    assert "h2 is lost with ranks 1: no heartbeat" in err
    assert "trying h3 for rank 1" in err


@pytest.mark.parametrize("is_interrupted", [False, True], ids=["timeout", "interrupt"])
def test_the_wait_for_a_lost_host_ends(ssh, start, is_interrupted):
    timeout = "600" if is_interrupted else "0.2"
    options = "--max-restarts", "1", "--elastic-timeout", timeout, "--grace-period", "0.2"
    job = start(*TWO_HOSTS, *options, "sh", "-c", WAIT_ONCE)
    first = ranks_of(job, 0)
    (ssh.folder / "ssh").unlink()
    (ssh.folder / "ssh").symlink_to("/bin/false")
    os.kill(first[1][1], signal.SIGKILL)
    if is_interrupted:
        wait_until_gone([first[0][0]])
        job.process.terminate()
    code, err = job.end()
    assert code == (128 + signal.SIGTERM if is_interrupted else 69), err
    assert is_interrupted or "timed out after 0.2 s waiting for a host for rank" in err
    wait_until_gone([first[0][1]])


@PLACES
def test_each_rank_restarts_from_its_own_spare(ssh, start, place, tmp_path):
    (tmp_path / "marker.py").write_text(
        "import os, pathlib\n"
        "name = 'spare.{TORCHELASTIC_RESTART_COUNT}.{RANK}.{}'.format(os.getpid(), **os.environ)\n"
        f"pathlib.Path({str(tmp_path)!r}, name).touch()\n"
    )
    (tmp_path / "train.py").write_text(f"""{BARE}
import os, signal
hvd.init()
assert hvd.allreduce_(hvd.ones(1), "x").tolist() == [2]
attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
print("attempt", attempt, hvd.rank(), os.getpid())
if attempt != "2":
    signal.pause()
""")
    path = os.pathsep.join(map(str, [PACKAGE_ROOT, tmp_path]))
    options = "--max-restarts", "2", "--preload", "marker"
    job = start(
        *place, *options, sys.executable, str(tmp_path / "train.py"), env={"PYTHONPATH": path}
    )

    def spares(attempt: int) -> list[list[int]]:
        found = sorted(tmp_path.glob(f"spare.{attempt}.*"))
        return [[int(file.suffix[1:])] for file in found] if len(found) == 2 else []

    ranks = ranks_of(job, 0)
    for attempt in (1, 2):
        expected = wait_until(lambda attempt=attempt: spares(attempt), "the spares")
        os.kill(ranks[attempt % 2][0], signal.SIGKILL)
        ranks = ranks_of(job, attempt)
        assert ranks == expected
    code, err = job.end()
    assert code == 0, err
    assert not list(tmp_path.glob("spare.3.*"))


@pytest.mark.parametrize(
    "options",
    ["--min-np 1", "--host-discovery-script hosts.sh", "--nnodes 2", "--mpi", "--servers 1"],
)
def test_conflicting_options_are_rejected(options):
    flag = options.split()[0]
    with pytest.raises(UsageError, match=f"--max-restarts cannot be combined with {flag}: "):
        parse(["-np", "2", "--max-restarts", "1", *options.split(), "true"])


def test_the_limit_comes_from_the_config_file_and_may_be_zero(tmp_path: Path):
    (tmp_path / "job.yaml").write_text("max_restarts: 4\n")
    options = ["-np", "2", "--config-file", str(tmp_path / "job.yaml")]
    assert parse([*options, "true"]).restarts.limit == 4
    spec = parse([*options, "--max_restarts=0", "true"])
    assert spec.restarts is None
    assert spec.settings["TORCHELASTIC_RESTART_COUNT"] == "0"
