"""The assignment and the variables that each rank receives, and the secrecy of the job key."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path

from hora.launch.options.cpu_binding import default_threads
from support.jobs.launched import launcher_processes

REPORT = """
import json, os, socket
channel = socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"]))
packet, descriptors, _, _ = socket.recv_fds(channel, 65536, 4)
report = json.loads(packet)
listeners = [socket.socket(fileno=fd) for fd in descriptors]
report["listeners"] = [listener.getsockname().decode() for listener in listeners]
report["env"] = {k: os.environ.get(k) for k in (
    "RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR",
    "MASTER_PORT", "OMP_NUM_THREADS", "TORCHELASTIC_USE_AGENT_STORE")}
print("report", json.dumps(report))
"""


def collect_reports(launch, size: int, **options) -> list[dict]:
    code, out, err = launch("-np", str(size), sys.executable, "-c", REPORT, **options)
    assert code == 0, err
    reports = [json.loads(line.split("report ", 1)[1]) for line in out]
    return sorted(reports, key=lambda fields: fields["rank"])


def test_assignments_of_three_ranks(launch):
    reports = collect_reports(launch, 3)
    first = reports[0]
    for rank, fields in enumerate(reports):
        assert (fields["version"], fields["generation"]) == (4, 1)
        assert (fields["rank"], fields["size"]) == (rank, 3)
        assert (fields["local_rank"], fields["local_size"]) == (rank, 3)
        assert (fields["cross_rank"], fields["cross_size"]) == (0, 1)
        assert (fields["store"], fields["interfaces"]) == ("", [])
        assert all(fields[name] == first[name] for name in ("job_id", "key", "rendezvous"))
        assert fields["listeners"] == ([f"\0{first['rendezvous']}"] if rank == 0 else [])
    assert re.fullmatch(r"[0-9a-f]{16}", first["job_id"])
    assert re.fullmatch(r"[0-9a-f]{64}", first["key"])
    assert re.fullmatch(r"hora-[0-9a-f]{32}", first["rendezvous"])


def test_ranks_get_torchrun_variables(launch):
    # The variables of an enclosing launcher must not reach the ranks.
    reports = collect_reports(launch, 2, env={"TORCHELASTIC_USE_AGENT_STORE": "True", "RANK": "9"})
    for rank, fields in enumerate(reports):
        env = fields["env"]
        assert (env["RANK"], env["LOCAL_RANK"]) == (str(rank), str(rank))
        assert (env["WORLD_SIZE"], env["LOCAL_WORLD_SIZE"], env["GROUP_RANK"]) == ("2", "2", "0")
        assert env["MASTER_ADDR"] == "127.0.0.1"
        assert 1024 <= int(env["MASTER_PORT"]) <= 65535
        assert env["TORCHELASTIC_USE_AGENT_STORE"] is None
        assert env["OMP_NUM_THREADS"] == str(default_threads({}, 2))


def test_omp_num_threads_of_the_user_wins(launch):
    (reports,) = collect_reports(launch, 1, env={"OMP_NUM_THREADS": "7"})
    assert reports["env"]["OMP_NUM_THREADS"] == "7"


def test_rank_0_can_listen_on_the_reserved_port(launch):
    code = """
import os, socket
if os.environ["RANK"] == "0":
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", int(os.environ["MASTER_PORT"])))
        server.listen()
"""
    assert launch("-np", "2", sys.executable, "-c", code) == (0, [], "")


def test_the_key_is_in_no_command_line_environment_or_output(start):
    code = f"{REPORT}\nimport signal; signal.pause()"
    job = start("-np", "2", "--verbose", sys.executable, "-c", code)
    reports = [json.loads(text) for text in job.wait_for(2, "report ")]
    key = reports[0]["key"]
    encodings = (key.encode(), bytes.fromhex(key))
    scanned = 0
    for process in Path("/proc").glob("[0-9]*"):
        for name in ("cmdline", "environ"):
            try:
                content = (process / name).read_bytes()
            except OSError:
                continue
            scanned += 1
            assert not any(encoding in content for encoding in encodings), process
    assert scanned > 4
    assert len(launcher_processes(job.process.pid)) == 2
    job.process.terminate()
    assert key not in job.end()[1]


def test_launcher_closes_its_copy_of_the_listening_socket(start):
    code = f"{REPORT}\nimport signal; print('pid', os.getpid()); signal.pause()"
    job = start("-np", "2", sys.executable, "-c", code)
    pids = job.rank_pids(2)
    assert [len(sockets(pid)) for pid in pids] == [2, 1]  # rank 0 has the listener, too
    assert not sockets(pids[0]) & sockets(launcher_processes(job.process.pid)[1])
    job.process.terminate()
    job.end()


def sockets(pid: int) -> set[str]:
    """Returns the sockets of a process, as /proc names them."""
    links = (os.readlink(f"/proc/{pid}/fd/{fd}") for fd in os.listdir(f"/proc/{pid}/fd"))
    return {link for link in links if link.startswith("socket:")}
