"""Ranks of srun and mpirun: validation of their variables, and rendezvous through files."""

from __future__ import annotations

import functools
import os
import select
import signal
import socket
import threading
import time

import pytest
from hora import _core, runtime
from hora.errors import UsageError
from hora.membership import detect as detection
from hora.membership.detect import Session, detect
from hora.membership.launchers import torchrun
from hora.membership.launchers.torchrun import TorchrunLauncher
from hora.membership.processes import Ancestor

OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_RANK": "0",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "4",
}  # fmt: skip
MPICH = {"PMI_RANK": "0", "PMI_SIZE": "4", "MPI_LOCALRANKID": "0", "MPI_LOCALNRANKS": "4"}
SLURM = {
    "SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_PROCID": "0", "SLURM_NTASKS": "4",
    "SLURM_LOCALID": "0", "SLURM_NODEID": "0", "SLURM_STEP_TASKS_PER_NODE": "2(x2)",
}  # fmt: skip
# A second, valid rank: under mpirun, and under srun.
OTHER = [
    {"OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_LOCAL_RANK": "1"},
    {"SLURM_PROCID": "1", "SLURM_LOCALID": "1"},
]
INVALID = ["", "abc", "-1", "99999999999", "1.5", "٣"]


@pytest.fixture(autouse=True)
def new_session(monkeypatch, tmp_path):
    """Gives each test a new session and its own directories."""
    monkeypatch.setattr(detection, "session", session := Session())
    monkeypatch.setattr(runtime, "session", session)
    monkeypatch.setenv("HOME", str(tmp_path))
    local_errors = functools.partial(_core.LocalErrorStore, root=str(tmp_path))
    monkeypatch.setattr(_core, "LocalErrorStore", local_errors)
    yield
    session.on_rendezvous_complete()


@pytest.mark.parametrize("value", INVALID)
@pytest.mark.parametrize(
    ("family", "name"),
    [(family, name) for family in (OPEN_MPI, MPICH, SLURM) for name in family],
)
def test_invalid_variable_is_named(family, name, value):
    with pytest.raises(UsageError, match=rf"{name}={value!r} is not a (whole number from|list)"):
        detect({**family, name: value}, timeout=0)


@pytest.mark.parametrize(
    ("family", "name"),
    [(family, name) for family in (OPEN_MPI, MPICH, SLURM) for name in family],
)
def test_missing_variable_is_named(family, name):
    environ = {key: value for key, value in family.items() if key != name}
    if name in ("SLURM_STEP_ID", "SLURM_PROCID"):  # the script of sbatch, the shell of salloc
        assert detect(environ, timeout=0).launcher == "none"
        return
    with pytest.raises(UsageError, match=f"{name} not set although"):
        detect(environ, timeout=0)


@pytest.mark.parametrize("step", ["4294967291", "-5", "-6", "batch", "interactive"])
def test_reserved_step_gives_a_single_rank(step):
    assert detect({**SLURM, "SLURM_STEP_ID": step}, timeout=0).launcher == "none"


def test_cyclic_distribution_is_rejected(tmp_path):
    environ = {**SLURM, "SLURM_PROCID": "1", "SLURM_NODEID": "1"}
    environ["HORA_RENDEZVOUS_DIR"] = str(tmp_path)
    with pytest.raises(
        UsageError, match=r"SLURM_PROCID=1 .* would be rank 2: .*distribution=block"
    ):
        detect(environ, timeout=0)


@pytest.mark.parametrize("job", ["", "../x", "a b", "a" * 65, "ä"])
def test_invalid_job_id_is_rejected(job):
    with pytest.raises(UsageError, match="HORA_JOB_ID="):
        detect({**OPEN_MPI, "HORA_JOB_ID": job}, timeout=0)


def test_unidentifiable_job_asks_for_hora_job_id():
    for family in (OPEN_MPI, MPICH):
        with pytest.raises(UsageError, match="Set HORA_JOB_ID"):
            detect(family, timeout=0)


@pytest.mark.parametrize("family", [OPEN_MPI, MPICH, SLURM])
def test_one_rank_needs_no_file(tmp_path, family):
    one = {**family, "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    for name, value in family.items():
        one[name] = {"4": "1", "2(x2)": "1"}.get(value, value)
    assert detect(one, timeout=0).size == 1
    assert not (tmp_path / "jobs").exists()


def test_ranks_of_one_host_agree(tmp_path):
    common = {**OPEN_MPI, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    ranks = [
        {**common, "OMPI_COMM_WORLD_RANK": str(rank), "OMPI_COMM_WORLD_LOCAL_RANK": str(rank)}
        for rank in range(2)
    ]
    first = detect(ranks[0], timeout=5)
    second = detect(ranks[1], timeout=5)
    assert first.key == second.key
    assert (first.rendezvous, first.job_id) == (second.rendezvous, second.job_id)
    assert (second.rank, second.size, second.launcher) == (1, 4, "openmpi")
    assert second.listen_fd is None
    (file,) = (tmp_path / "jobs").iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    detection.session.on_rendezvous_complete()
    assert not file.exists()


def test_ctrl_c_ends_the_wait_for_rank_0(tmp_path):
    """The second host's first rank writes its record before it waits."""
    folder = tmp_path / "jobs"
    environ = {**SLURM, "SLURM_PROCID": "2", "SLURM_NODEID": "1"}

    def interrupt():
        while not list(folder.glob("*.rank-2")):
            time.sleep(0.01)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    began = time.monotonic()
    try:
        threading.Thread(target=interrupt, daemon=True).start()
        with pytest.raises(KeyboardInterrupt):
            detect({**environ, "HORA_RENDEZVOUS_DIR": str(folder)}, timeout=60)
    finally:
        signal.signal(signal.SIGINT, handler)
    assert time.monotonic() - began < 60
    assert not list(folder.iterdir())


@pytest.mark.parametrize(
    ("family", "garbage"),
    [(OPEN_MPI, {"OMPI_COMM_WORLD_RANK": "x"}), (SLURM, {"SLURM_PROCID": "x"})],
    ids=["mpirun", "srun"],
)
def test_invalid_rank_variable_is_reported_to_peers(tmp_path, family, garbage):
    common = {**family, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    name, value = next(iter(garbage.items()))
    with pytest.raises(UsageError, match=f"^{name}={value!r}"):
        detect({**common, **garbage}, timeout=0)
    with pytest.raises(UsageError, match=f"a process on .* cannot join: {name}={value!r}"):
        detect({**common, **OTHER[family is SLURM]}, timeout=20)


@pytest.mark.parametrize(
    "name", ["SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT", "HORA_JOB_ID"]
)
def test_invalid_job_variable_is_reported_to_peers(tmp_path, name):
    again = {"SLURM_JOBID": "7", "SLURM_STEPID": "0"}
    common = {**SLURM, **again, "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    with pytest.raises(UsageError, match=f"^{name}='x/'"):
        detect({**common, name: "x/"}, timeout=0)
    with pytest.raises(UsageError, match=f"a process on .* cannot join: {name}='x/'"):
        detect({**common, **OTHER[True]}, timeout=20)


def test_duplicate_job_variables_must_agree():
    for name, again in (("SLURM_JOB_ID", "SLURM_JOBID"), ("SLURM_STEP_ID", "SLURM_STEPID")):
        with pytest.raises(UsageError, match=f"{name}='[70]', but {again}='8': srun sets both"):
            detect({**SLURM, again: "8"}, timeout=0)
    environ = {**OPEN_MPI, "PMIX_NAMESPACE": "prterun-h-1@1"}
    with pytest.raises(
        UsageError, match="does not belong to the mpirun whose daemon is 'prterun-h-2@0'"
    ):
        detect({**environ, "PMIX_SERVER_URI2": "prterun-h-2@0.0;tcp4://127.0.0.1:1"}, timeout=0)


@pytest.mark.parametrize("again", ["OMPI_MCA_orte_ess_num_procs", "OMPI_WORLD_SIZE"])
def test_size_1_that_contradicts_its_duplicate_is_rejected(again):
    one = {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_LOCAL_SIZE": "1", again: "4"}
    with pytest.raises(UsageError, match=f"OMPI_COMM_WORLD_SIZE='1', but {again}='4'"):
        detect({**OPEN_MPI, **one}, timeout=0)


def test_step_with_a_missing_id_is_rejected():
    """Only srun sets the step's node list, so this is neither a batch script nor a shell."""
    step = {**SLURM, "SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_NODELIST": "n[1-2]"}
    for name in ("SLURM_PROCID", "SLURM_STEP_ID"):
        rest = {key: value for key, value in step.items() if key != name}
        with pytest.raises(UsageError, match=f"{name} not set although") as caught:
            detect(rest, timeout=0)
        # Unsetting the variables that the error names must give a single process.
        for key in str(caught.value).split(" not set although ")[1].split(" set: ")[0].split(", "):
            del rest[key]
        assert detect(rest, timeout=0).launcher == "none"


def set_ancestors(monkeypatch, *processes):
    """Replaces the ancestors with processes given by name or by command line."""
    found = [
        Ancestor(os.getppid(), line.split("/")[-1][:15], (*line.split(), "")) for line in processes
    ]
    monkeypatch.setattr(torchrun, "ancestors", lambda: iter(found))


@pytest.mark.parametrize(
    ("line", "is_torchrun"),
    [
        ("/bin/python3 /venv/bin/torchrun --nproc-per-node 4 train.py", True),
        ("torchrun train.py", True),
        ("python -u -m torch.distributed.run train.py", True),
        ("python -m torch.distributed.launch train.py", True),
        ("python -m pytest tests/torchrun", False),
        ("python -m ipykernel_launcher -f torchrun", False),
        ("python tune.py torchrun", False),
        ("python -m", False),
        ("bash torch.distributed.run", False),
    ],
)
def test_local_store_needs_torchrun_as_the_parent(monkeypatch, line, is_torchrun):
    """Other programs may call ``elastic_launch`` twice in a row, or twice at once."""
    set_ancestors(monkeypatch, line)
    job = {"TORCHELASTIC_RUN_ID": "a", "TORCHELASTIC_USE_AGENT_STORE": "True"}
    TorchrunLauncher(job).local_error_store().publish_error("no disk")
    assert TorchrunLauncher(job).local_error_store().error() == "no disk" * is_torchrun
    assert TorchrunLauncher({**job, "WORLD_SIZE": "1"}).local_error_store().error() == ""


def test_siblings_may_use_different_ports_only_without_the_agent_store(monkeypatch):
    set_ancestors(monkeypatch, "torchrun train.py")

    def join(port, store, run="a"):
        environ = {"MASTER_ADDR": "h", "MASTER_PORT": port, "TORCHELASTIC_RUN_ID": run}
        environ["TORCHELASTIC_USE_AGENT_STORE"] = store
        joined.append(TorchrunLauncher(environ).local_error_store())
        joined[-1].check_same_job(TorchrunLauncher(environ).describe_job())
        return joined[-1]

    joined = []
    join("1", "False").publish_error("no disk")
    assert join("2", "False").error() == ""
    with pytest.raises(UsageError, match=r"TORCHELASTIC_RUN_ID=b, but .*TORCHELASTIC_RUN_ID=a"):
        join("2", "False", "b")
    join("3", "True")
    with pytest.raises(UsageError, match=r"MASTER_PORT=4, .*MASTER_PORT=3"):
        join("4", "True")
    for store in joined:
        store.clear()


def test_key_mismatch_is_reported_to_peers(tmp_path, monkeypatch):
    keys = []
    for number in range(2):
        keys.append(tmp_path / f"key{number}")
        keys[-1].touch(0o600)
        keys[-1].write_text(f"{number}" * 64)
    common = {**OPEN_MPI, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    for name, value in {**common, "HORA_SECRET_FILE": str(keys[0])}.items():
        monkeypatch.setenv(name, value)
    detect(timeout=5)
    other = {**common, **OTHER[False], "HORA_SECRET_FILE": str(keys[1])}
    with pytest.raises(UsageError, match=r"the key from HORA_SECRET_FILE=.* differs from rank 0's"):
        detect(other, timeout=5)
    # Rank 0 has returned from detect, but its watcher sees the error.
    with pytest.raises(UsageError, match=r"rank 1 on .*HORA_SECRET_FILE"):
        runtime.init()


def test_world_size_mismatch_is_named(tmp_path):
    common = {**OPEN_MPI, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    detect(common, timeout=5)
    late = {"OMPI_COMM_WORLD_RANK": "6", "OMPI_COMM_WORLD_LOCAL_RANK": "2"}
    with pytest.raises(UsageError, match=r"rank 6 .* one of 7 ranks, rank 0 as one of 4"):
        detect({**common, **late, "OMPI_COMM_WORLD_SIZE": "7"}, timeout=5)


def test_error_is_read_from_the_store_if_rank_0_exits_first(tmp_path, monkeypatch):
    common = {**OPEN_MPI, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    rank_0 = Session()
    with socket.socket(fileno=os.dup(rank_0.bootstrap(common, 5).listen_fd)) as listener:

        def end() -> None:
            select.select([listener], [], [], 30)
            connection, _ = listener.accept()
            rank_0.on_rendezvous_complete()  # Stops the watcher, which would forward the error.
            _core.Launcher.create(common).report_init_failure("no disk")
            connection.close()

        thread = threading.Thread(target=end)
        thread.start()
        for name, value in {**common, **OTHER[False]}.items():
            monkeypatch.setenv(name, value)
        with pytest.raises(UsageError, match="no disk"):
            runtime.init()
        thread.join()
