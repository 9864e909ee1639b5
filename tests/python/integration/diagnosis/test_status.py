"""``hora status`` on real jobs with injected faults. Each query selects the test's own job."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Listener

import psutil
import pytest
from support.diagnosis import status_ranks as on_rank
from support.diagnosis.situations import PROGRAMS, SITUATIONS, Situation, running
from support.jobs import launched
from support.jobs.bare import BARE
from support.jobs.fork_server import forked_python
from support.package import manual
from support.package.cpp_programs import compile_program

from benchmarks.cluster.network import Network, find_tool, ip, unavailable_reason
from benchmarks.cluster.ranks import Ranks, fork_ranks

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.timeout(600)]

APIS = ["horovod", "replace-gloo"]
DEADLINE_S = 120
HORA = [sys.executable, "-m", "hora.cli"]
HEALTHY = re.compile(
    r"The job advances at [\d.]+ calls/s(, as earlier)?\. No rank or link delays the job\."
)


class Status:
    """Runs ``hora status`` for the job of a process, optionally on an emulated host."""

    def __init__(self, pid, prefix=()):
        self.argv = [*prefix, *HORA, "status", "--pid", str(pid), "--timeout", str(DEADLINE_S)]

    def text(self, *options):
        done = subprocess.run(
            [*self.argv, *options], capture_output=True, text=True, timeout=DEADLINE_S, check=False
        )
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    def json(self, *options):
        return json.loads(self.text("--json", *options))

    def once(self, condition, *options, meanwhile=lambda: None):
        """Returns the first status that meets the condition. A fault needs time to show."""
        deadline = time.monotonic() + DEADLINE_S
        while True:
            meanwhile()
            if condition(status := self.json(*options)):
                return status
            assert time.monotonic() < deadline, status


def states(status):
    return [each["state"] for each in status["ranks"]]


@contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextmanager
def three_ranks(api, folder):
    """Yields the ranks of a job under horarun, its status, and a function that starts a call."""
    options = ["--replace-gloo"] if api == "replace-gloo" else []
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor())
        listeners = [stack.enter_context(Listener(str(folder / str(rank)))) for rank in range(3)]
        script = [sys.executable, on_rank.__file__, folder]
        stack.enter_context(
            launched.start("-np", 3, *options, *script, python=forked_python(), stderr=None)
        )
        ranks = Ranks(3 * DEADLINE_S)
        ranks.connections += [listener.accept() for listener in listeners]
        ranks.call(on_rank.initialize, api)
        launcher_pid = ranks.call(os.getppid)[0]
        yield ranks, Status(launcher_pid), lambda *call: pool.submit(ranks.call_on, *call)


def check_healthy_job(status, start, stop_file):
    call = start(range(3), on_rank.run_equal_steps, stop_file)
    found = status.once(lambda found: HEALTHY.fullmatch(" ".join(found["conclusion"])))
    stop_file.touch()
    call.result()
    assert found["progress"]["state"] == "advancing"
    assert (found["slowest_rank"], found["blocking_ranks"]) == (None, [])


def check_ranks_that_take_turns(ranks, status):
    """The ranks take turns in being late, so all of them wait, and none is at fault."""
    start = time.monotonic()
    times = ranks.call(on_rank.allreduce_with_delays, [0, 1, 2] * 10, 0.02)
    # If the load of this machine has delayed a rank, the job idles until that is insignificant.
    totals = [sum(each) for each in times]
    if (delay_s := max(totals) - min(totals) + max(map(max, times))) > 0.4:
        time.sleep(max(0, start + 11 * delay_s - time.monotonic()))
    found = status.json()
    assert (found["slowest_rank"], found["slow_hosts"], found["deadlock"]) == (None, [], [])
    assert [each["pid"] for each in found["ranks"]] == ranks.call(os.getpid)
    for each in found["ranks"]:
        assert each["computing"] + each["waiting"] + each["transferring"] == pytest.approx(1)
    assert sum(each["waiting"] for each in found["ranks"]) > 0


def check_slow_rank(ranks, status):
    found = status.once(
        lambda found: found["slowest_rank"] == 1,
        meanwhile=lambda: ranks.call(on_rank.allreduce_with_delays, [1] * 10, 0.1),
    )
    sentence = r"Rank 1 on \S+ arrived last in \d+ % of the calls and has cost [\d.]+ s \(\d+ % of"
    assert re.search(sentence, found["conclusion"][0])
    assert re.search(sentence, " ".join(status.text().split("\n\n")[0].split()))


def check_rank_that_holds_the_gil(status, start, fifo):
    os.mkfifo(fifo)
    call = start(range(3), on_rank.hold_gil_and_allreduce, 2, fifo)
    found = status.once(
        lambda found: found["blocking_ranks"] == [2] and found["ranks"][2]["holds_gil"], "--stacks"
    )
    assert "holds the GIL" in found["conclusion"][0]
    assert (states(found), found["deadlock"]) == (["ok"] * 3, [])
    assert found["ranks"][2]["operation"] is None
    assert found["ranks"][0]["operation"]["kind"] == "allreduce"
    if sys.version_info < (3, 13):
        assert found["ranks"][2]["stack"][-1].endswith(" in hold_gil_and_allreduce")
    fifo.write_bytes(b"")
    call.result()


def check_stopped_rank(ranks, status, start):
    with stopped(ranks.call(os.getpid)[0]):
        call = start(range(3), on_rank.allreduce)
        found = status.once(lambda found: found["blocking_ranks"] == [0])
    assert states(found) == ["stopped", "ok", "ok"]
    assert re.search(r"Rank 0 on \S+ is stopped", found["conclusion"][0])
    call.result()


def check_cycle_across_groups(status, start):
    start(range(3), on_rank.deadlock)
    found = status.once(lambda found: found["deadlock"])
    assert found["deadlock"] == [0, 1, 2]
    for name in on_rank.PAIRS:
        assert name in found["conclusion"][0]
    for output in status.text("--stacks"), status.text("--json"):
        assert "deadlock" in output
        assert output.replace("\n", "").isprintable()


@pytest.mark.parametrize("api", APIS)
def test_conclusion_names_each_cause_on_one_host(api, tmp_path_factory):
    folder = tmp_path_factory.mktemp("status")  # short enough for the path of a socket
    with three_ranks(api, folder) as (ranks, status, start):
        check_healthy_job(status, start, folder / "stop")
        check_ranks_that_take_turns(ranks, status)
        check_slow_rank(ranks, status)
        check_rank_that_holds_the_gil(status, start, folder / "fifo")
        check_stopped_rank(ranks, status, start)
        check_cycle_across_groups(status, start)


@pytest.mark.parametrize("api", APIS)
def test_conclusion_names_a_slow_a_stopped_and_an_unreachable_host_among_8(api):
    if reason := unavailable_reason():
        pytest.skip(reason)
    variables = {"HORA_REPLACE_GLOO": "1"} if api == "replace-gloo" else {}
    with Network(8) as network, fork_ranks(network, [1] * 7 + [2], variables) as ranks:
        pids = ranks.call(os.getpid)
        status = Status(pids[1], network.command("h2"))
        ranks.call(on_rank.initialize, api)
        limit = "qdisc add dev eth0 root tbf rate 8mbit burst 16kb latency 50ms"
        ip("netns", "exec", network.namespace("h3"), find_tool("tc"), *limit.split())
        found = status.once(
            lambda found: found["slow_hosts"] == ["h3"] and found["slowest_rank"] is None,
            meanwhile=lambda: ranks.call(on_rank.allreduce_repeatedly, 6, 40_000),
        )
        assert ". The link of h3 sends " in found["conclusion"][0]
        assert [each["host"] for each in found["ranks"]] == [*network.names, "h8"]

        with stopped(pids[7]):
            found = status.once(lambda found: states(found) != ["ok"] * 9)
            assert states(found) == ["ok"] * 7 + ["stopped", "ok"]
        ip("-n", network.namespace("h5"), "link", "set", "eth0", "down")
        expected = ["ok"] * 4 + ["unreachable"] + ["ok"] * 4
        found = status.once(lambda found: states(found) == expected, "--timeout", "2")
        assert "Rank 4 on h5 is unreachable" in found["conclusion"][0]
        ip("-n", network.namespace("h5"), "link", "set", "eth0", "up")
        ranks.call(on_rank.allreduce)  # the queries have not harmed the job


def check_situation(situation, *command, **options):
    with running(situation.ranks, *command, **options) as (pid, _):
        found = Status(pid).once(lambda found: situation.matches(found["conclusion"]))
    assert found["progress"]["state"] == situation.state
    assert found["slowest_rank"] == situation.slowest_rank
    return found


@pytest.mark.parametrize(
    "name", ["single_rank", "frozen", "frozen_with_heartbeats", "stopped_rank"]
)
def test_situation_of_a_real_job(name):
    check_situation(SITUATIONS[name], sys.executable, PROGRAMS, name)


@pytest.mark.parametrize("name", ["uneven_batches", "uneven_batches_with_horovod"])
def test_uneven_batches_of_a_real_job(name):
    command = sys.executable, PROGRAMS, name
    found = check_situation(SITUATIONS[name], *command, python=forked_python())
    assert found["blocking_ranks"] == [0]


def test_situation_of_a_cpp_program(tmp_path):
    situation = Situation(
        2,
        "stalled",
        "No call for <n> s; rank 1 is outside hora, and rank 0 is in allreduce 'loss'.",
        "Rank 0 waits for rank 1 in allreduce 'loss'. Rank 1 on <any> is not waiting for another "
        "rank.",
    )
    check_situation(situation, compile_program("frozen", tmp_path))


_IDLE = f"""{BARE}
hvd.init()
hvd.allreduce_(ones(1), "started")
if hvd.rank() == 0:
    print(flush=True)
    sys.stdin.read()
hvd.allreduce_(ones(1), "finished")
"""


@contextmanager
def idle_job(wrapper=()):
    """Yields the launcher of two ranks, which exit when its standard input closes."""
    argv = "-np", 2, "--no-prefix", sys.executable, "-c", _IDLE
    with launched.start(*argv, wrapper=wrapper, stdin=subprocess.PIPE, stderr=None) as job:
        assert job.process.stdout.readline()
        yield job.process


@pytest.mark.basic
@pytest.mark.torch_independent
def test_single_host_job_opens_no_tcp_port():
    with idle_job() as launcher:
        for each in Status(launcher.pid).json()["ranks"]:
            assert psutil.Process(each["pid"]).net_connections("inet") == []


def test_one_of_several_jobs_is_selected_by_its_id():
    # The jobs need a parent of their own. This process can be the parent of a fork server, and
    # thus an ancestor of the jobs of other tests.
    with idle_job(wrapper=["bash", "-c", '"$@" <&0 & "$@"; wait', "bash"]) as shell:
        assert shell.stdout.readline()  # the second job
        both = Status(shell.pid)
        first = psutil.Process(shell.pid).children()[0]
        done = subprocess.run(both.argv, capture_output=True, text=True, check=False)
        job = Status(first.pid).json()["job"]
        assert done.returncode == 2
        assert re.search(f"2 jobs are running.*\n{job} +2 ", done.stderr, re.DOTALL)
        assert len(both.json("--list")["jobs"]) == 2
        assert both.json(job)["job"] == job
        shell.stdin.close()
        shell.wait(DEADLINE_S)


def test_job_whose_ranks_are_all_stopped_is_shown():
    with idle_job() as launcher:
        status = Status(launcher.pid)
        first, second = (each["pid"] for each in status.json()["ranks"])
        with stopped(first), stopped(second):
            found = status.once(lambda found: states(found) == ["stopped"] * 2)
        assert re.fullmatch(r"Ranks 0-1 on \S+ are stopped .*", *found["conclusion"])


def test_watch_refreshes_until_the_job_ends():
    with idle_job() as launcher:
        argv = [*Status(launcher.pid).argv, "--watch", "--interval", "0.05", "--json"]
        with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watch:
            first, second = (json.loads(watch.stdout.readline()) for _ in range(2))
            assert first["elapsed_s"] < second["elapsed_s"]
            launcher.stdin.close()
            assert b"have exited" in watch.communicate(timeout=DEADLINE_S)[1]
        assert (watch.returncode, launcher.wait()) == (0, 0)


def test_commands_of_the_manual():
    commands = [each for page in manual.commands("running job").values() for each in page]
    assert commands
    with idle_job() as launcher:
        for command in commands:
            argv = [*Status(launcher.pid).argv, *command.split()[2:]]
            with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
                assert process.stdout.readline(), command
                process.terminate()
