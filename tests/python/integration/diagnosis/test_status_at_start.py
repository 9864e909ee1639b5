"""``hora status`` and the warning for jobs that wait for a rank, and the selection of a job."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

import psutil
import pytest
from support.jobs.fork_server import forked_python
from support.jobs.waiting import wait_until
from support.launchers.mpiruns import AS_ROOT, network_options
from support.network.hosts import Hosts

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.timeout(600)]

DEADLINE_S = 200
STATUS = [sys.executable, "-m", "hora.cli", "status", "--timeout", str(DEADLINE_S)]

# Its arguments are a folder, the late rank, and "init" or a backend.
_PROGRAM = """
import os, pathlib, sys, time
folder, late, api = pathlib.Path(sys.argv[1]), sys.argv[2], sys.argv[3]
rank = os.environ.get("RANK") or os.environ["OMPI_COMM_WORLD_RANK"]
(folder / f"{rank}.pid").write_text(str(os.getpid()))
while rank == late and not (folder / "go").exists():
    time.sleep(0.05)
if api == "init":
    import hora
    hora.init()
    hora.shutdown()
else:
    import torch.distributed as dist
    dist.init_process_group(api)
    dist.barrier()
    dist.destroy_process_group()
"""


class Start(NamedTuple):
    """A job with one late rank. ``hosts`` has the host of each rank."""

    launcher: str
    api: str
    hosts: str
    late: int
    text: str  # a pattern for the warning and for the status on each host


_SOCKET = r"which must reach the Unix socket @\S+\. "
_H1 = r"which must reach h1:296\d\d\. "
_NO_RANK_0 = r"ranks 1-2 on h2 cannot reach rank 0 or its launcher at h1:296\d\d \(.*refused"
_BARRIER = r"at the launcher's barrier\. Arrived: rank \d on (h2|h1; missing there: rank 1)\. "
STARTS = [
    Start("horarun", "init", "111", 1, f"for rank 1, {_SOCKET}"),
    Start("horarun", "init", "111", 0, f"for rank 0, {_SOCKET}"),
    Start("horarun", "init", "112", 1, r"for rank 1, which must reach 10\.77\.0\.1:\d+\. "),
    Start("variables", "init", "122", 2, f"for rank 2, {_H1}"),
    Start("variables", "init", "122", 0, _NO_RANK_0),
    Start("mpirun", "init", "111", 1, r"for rank 1, which must reach the directory \S+/jobs\. "),
    Start("mpirun", "init", "112", 1, _BARRIER),
    Start("variables", "hora", "122", 2, f"for rank 2, {_H1}"),
    Start("variables", "hora", "122", 0, _NO_RANK_0),
    Start("horarun", "gloo", "11", 1, r"for rank 1, which must reach \S+:\d+\. "),
    Start("torchrun", "hora", "11", 1, r"for rank 1, which must reach \S+:296\d\d\. "),
]


def commands_of(start, hosts, folder, port):
    """Yields the host, the command and the variables of each process that starts the job."""
    size = len(start.hosts)
    arguments = [str(folder / "program.py"), str(folder), str(start.late), start.api]
    spread = ["-H", "h1:2,h2:1"] if "2" in start.hosts else []
    if start.launcher == "variables":
        python = sys.executable if start.api == "init" else forked_python()
        job = {"WORLD_SIZE": str(size), "MASTER_ADDR": "h1", "MASTER_PORT": str(port)}
        for rank, host in enumerate(start.hosts):
            yield f"h{host}", [python, *arguments], {**job, "RANK": str(rank)}
    elif start.launcher == "horarun":
        options = ["-np", str(size), "--start-timeout", str(DEADLINE_S), *spread]
        if start.api == "gloo":
            options.append("--replace-gloo")
        yield "h1", hosts.horarun(*options, sys.executable, *arguments), {}
    elif start.launcher == "torchrun":
        options = [f"--nproc-per-node={size}", f"--master-port={port}"]
        yield "h1", [sys.executable, "-m", "torch.distributed.run", *options, *arguments], {}
    else:
        options = ["--oversubscribe", "--bind-to", "none", *network_options("openmpi", hosts)]
        options += ["-x", "HORA_START_TIMEOUT_SECONDS", "-np", str(size), *spread]
        variables = {} if spread else {"HORA_RENDEZVOUS_DIR": str(folder / "jobs")}
        yield "h1", ["mpirun.openmpi", *options, sys.executable, *arguments], AS_ROOT | variables


@contextmanager
def running(argv, **options):
    with subprocess.Popen(argv, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with Hosts(2, tmp_path_factory.mktemp("hosts")) as network:
        yield network


@pytest.fixture(scope="module")
def jobs(hosts, tmp_path_factory, request):
    """Starts all selected jobs at once, so that their warnings take 10 s together."""
    calls = [getattr(item, "callspec", None) for item in request.session.items]
    selected = [call.params.get("start") for call in calls if call]
    environ = {name: value for name, value in os.environ.items() if name != "HORA_RENDEZVOUS_DIR"}
    environ |= {"HORA_START_TIMEOUT_SECONDS": str(DEADLINE_S), "OMP_NUM_THREADS": "1"}
    started = {}
    with ExitStack() as stack:
        for index, start in enumerate(STARTS):
            lacks_mpirun = start.launcher == "mpirun" and not shutil.which("mpirun.openmpi")
            if lacks_mpirun or not any(start is each for each in selected):
                continue
            folder = tmp_path_factory.mktemp("job")
            (folder / "program.py").write_text(_PROGRAM)
            log = stack.enter_context((folder / "log").open("a"))
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            started[index] = folder, []
            for host, argv, own in commands_of(start, hosts, folder, 29600 + index):
                process = running(hosts.command(host, *argv), env=environ | own, **options)
                started[index][1].append(stack.enter_context(process))
        yield started


def status_json(prefix, *options):
    argv = [*prefix, *STATUS, "--json", *map(str, options)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    return json.loads(done.stdout) if done.returncode == 0 else None


@pytest.mark.parametrize("start", STARTS, ids=lambda each: "-".join(map(str, each[:4])))
def test_warning_and_status_name_the_late_rank_and_the_address(start, hosts, jobs):
    if STARTS.index(start) not in jobs:
        pytest.skip("mpirun.openmpi is missing")
    folder, processes = jobs[STARTS.index(start)]
    log = folder / "log"
    size = len(start.hosts)
    opening = rf"[Tt]he rendezvous of {size} ranks has waited \d+ s:? "
    wait_until(lambda: re.search(f"warning: {opening}", log.read_text()), str(log), DEADLINE_S)
    for host, rank in {host: n for n, host in enumerate(start.hosts) if n != start.late}.items():
        pid = int((folder / f"{rank}.pid").read_text())

        def explains(host=host, pid=pid):  # The punctual ranks may still import PyTorch.
            found = status_json(hosts.command(f"h{host}"), "--pid", pid)
            return found and re.match(opening + start.text, found["conclusion"][0]) and found

        found = wait_until(explains, f"the status on h{host}; see {log}")
        is_named = start.text != _NO_RANK_0 and (start.text, host) != (_BARRIER, "2")
        missing = [start.late] if is_named else []
        assert found["rendezvous"]["missing"] == found["blocking_ranks"] == missing
        assert [each["rank"] for each in found["ranks"] if each["state"] == "missing"] == missing
        assert (found["ranks"][rank]["pid"], found["ranks"][rank]["state"]) == (pid, "starting")
    (folder / "go").touch()
    assert [each.wait(DEADLINE_S) for each in processes] == [0] * len(processes), log.read_text()
    warnings = re.findall(f"warning: {opening}(.*)", log.read_text())
    assert 1 <= len(warnings) <= len(set(start.hosts))
    # Under load, a punctual rank may have been late too.
    address = start.text.partition("which must")[2] or start.text.partition("cannot")[2]
    assert re.search(address or "at the launcher's barrier", warnings[0])


def test_stopped_rank_in_a_rendezvous_is_named(hosts):
    job = {"WORLD_SIZE": "2", "RANK": "0", "MASTER_ADDR": "h1", "MASTER_PORT": "29700"}
    environ = os.environ | job | {"HORA_START_TIMEOUT_SECONDS": str(DEADLINE_S)}
    argv = hosts.command("h1", sys.executable, "-c", "import hora; hora.init()")
    with running(argv, env=environ) as rank:
        wait_until(lambda: status_json(hosts.command("h1"), "--pid", rank.pid), "the rendezvous")
        rank.send_signal(signal.SIGSTOP)
        os.waitpid(rank.pid, os.WUNTRACED)
        found = status_json(hosts.command("h1"), "--pid", rank.pid)
        rank.kill()
    assert re.fullmatch(r"Rank 0 on h1 is stopped .* in the rendezvous\.", *found["conclusion"])


def test_job_on_gloo_gets_advice(hosts):
    program = """
import os, sys, torch.distributed as dist
print(os.getpid(), flush=True)
sys.stdin.readline()
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
print(flush=True)
sys.stdin.readline()
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    argv = hosts.command("h1", forked_python(), "-c", program)
    with running(argv, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"}, **pipes) as job:
        pid = job.stdout.readline().strip()
        assert "Gloo" not in hosts.run("h1", [*STATUS, "--pid", pid])[2]
        job.stdin.write("\n")
        job.stdout.readline()
        code, _, error = hosts.run("h1", [*STATUS, "--pid", pid])
    assert code == 1
    assert re.search(rf"Process {pid} .* runs on Gloo\. .*--replace-gloo", error)


_NAMED = """
import hora, sys
hora.init()
print(flush=True)
sys.stdin.read()
"""


def test_containers_with_equal_pids_and_one_network_show_their_own_jobs(hosts):
    """Each job has one rank, which is process 1 of its container."""
    container = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ExitStack() as stack:
        pids = {}
        for name in "first", "second":
            argv = hosts.command("h2", *container, sys.executable, "-c", _NAMED, name)
            parent = stack.enter_context(subprocess.Popen(argv, **pipes))
            assert parent.stdout.readline()
            pids[name] = psutil.Process(parent.pid).children()[0].pid
        ids = set()
        for name, pid in pids.items():
            inside = ["nsenter", "-t", str(pid), "--pid", "--mount", "--net"]
            found = status_json(inside)
            assert found["command"].endswith(name)
            assert status_json(inside, "--pid", 1)["job"] == found["job"]
            (outside,) = status_json(hosts.command("h2"), "--list", "--pid", pid)["jobs"]
            assert (outside["job"], outside["pids"]) == (found["job"], [pid])
            ids.add(found["job"])
        assert len(ids) == 2
