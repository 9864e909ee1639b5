"""Ranks of srun and mpirun: validation of their variables, and rendezvous through files."""

from __future__ import annotations

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from hora import runtime
from hora.errors import HoraError, UsageError
from hora.membership import detect as detection
from hora.membership.detect import Session, detect

pytestmark = pytest.mark.torch_independent

OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "0",
    "OMPI_COMM_WORLD_SIZE": "4",
    "OMPI_COMM_WORLD_LOCAL_RANK": "0",
    "OMPI_COMM_WORLD_LOCAL_SIZE": "4",
}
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
    yield
    session.on_rendezvous_complete()


def run_ranks(tmp_path, environments):
    """Runs one rendezvous on threads, and returns each rank's session and bootstrap or error."""
    common = {"HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    sessions = [Session() for _ in environments]
    with ThreadPoolExecutor(len(sessions)) as pool:
        runs = [
            pool.submit(session.bootstrap, {**common, **environ}, 60)
            for session, environ in zip(sessions, environments, strict=True)
        ]
    return sessions, [run.exception() or run.result() for run in runs]


def open_mpi_rank(rank, size, **variables):
    return {"OMPI_COMM_WORLD_RANK": str(rank), "OMPI_COMM_WORLD_SIZE": str(size), **variables}


@pytest.mark.parametrize("value", INVALID)
@pytest.mark.parametrize(
    ("family", "name"),
    [(family, name) for family in (OPEN_MPI, MPICH) for name in family]
    + [(SLURM, name) for name in ("SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID")],
)
def test_invalid_variable_is_named(family, name, value):
    with pytest.raises(UsageError, match=rf"{name}={value!r} is not a whole number from"):
        detect({**family, name: value}, timeout=0)


@pytest.mark.parametrize(
    ("family", "name"),
    [(family, name) for family in (OPEN_MPI, MPICH) for name in list(family)[:2]]
    + [(SLURM, "SLURM_NTASKS")],
)
def test_missing_rank_or_size_is_named(family, name):
    environ = {key: value for key, value in family.items() if key != name}
    with pytest.raises(UsageError, match=f"{name} not set although"):
        detect(environ, timeout=0)


@pytest.mark.parametrize("name", ["SLURM_STEP_ID", "SLURM_PROCID"])
def test_batch_script_and_shell_of_salloc_are_single_processes(name):
    environ = {key: value for key, value in SLURM.items() if key != name}
    assert detect(environ, timeout=0).launcher == "none"


@pytest.mark.parametrize("step", ["4294967291", "-5", "-6", "batch", "interactive"])
def test_reserved_step_gives_a_single_rank(step):
    assert detect({**SLURM, "SLURM_STEP_ID": step}, timeout=0).launcher == "none"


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


def test_ranks_with_only_a_rank_and_a_size_agree(tmp_path):
    sessions, (first, second) = run_ranks(tmp_path, [open_mpi_rank(rank, 2) for rank in range(2)])
    assert first.key == second.key
    assert (first.rendezvous, first.job_id) == (second.rendezvous, second.job_id)
    assert (second.rank, second.size, second.launcher) == (1, 2, "openmpi")
    assert (second.local_rank, second.local_size, second.listen_fd) == (1, 2, None)
    assert {file.stat().st_mode & 0o777 for file in (tmp_path / "jobs").iterdir()} == {0o600}
    for session in sessions:
        session.on_rendezvous_complete()
    assert not list((tmp_path / "jobs").iterdir())


@pytest.mark.parametrize("rank", ["0", "1"])
@pytest.mark.parametrize(("tasks", "is_one_host"), [("4", True), ("2(x2)", False)])
def test_timeout_blames_the_directory_only_on_several_hosts(tmp_path, rank, tasks, is_one_host):
    environ = {**SLURM, "SLURM_PROCID": rank, "SLURM_STEP_TASKS_PER_NODE": tasks}
    with pytest.raises(HoraError, match="raise HORA_START_TIMEOUT_SECONDS") as caught:
        detect({**environ, "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}, timeout=0.01)
    assert ("must share the directory" in str(caught.value)) != is_one_host


def test_later_rank_of_an_unreachable_pmix_server_does_not_run_alone():
    with pytest.raises(UsageError, match="PMIx server does not give the job's size"):
        detect({"PMIX_RANK": "1", "PMIX_NAMESPACE": "gone"}, timeout=20)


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


def test_duplicate_job_variables_must_agree():
    for name, again in (("SLURM_JOB_ID", "SLURM_JOBID"), ("SLURM_STEP_ID", "SLURM_STEPID")):
        with pytest.raises(UsageError, match=f"{name}='[70]' contradicts {again}='8'"):
            detect({**SLURM, again: "8"}, timeout=0)


@pytest.mark.parametrize("again", ["OMPI_MCA_orte_ess_num_procs", "OMPI_WORLD_SIZE"])
def test_size_1_that_contradicts_its_duplicate_is_rejected(again):
    one = {"OMPI_COMM_WORLD_SIZE": "1", "OMPI_COMM_WORLD_LOCAL_SIZE": "1", again: "4"}
    with pytest.raises(UsageError, match=f"OMPI_COMM_WORLD_SIZE='1' contradicts {again}='4'"):
        detect({**OPEN_MPI, **one}, timeout=0)


def test_step_with_a_missing_rank_is_rejected():
    """Only srun sets the step's node list, so this is neither a batch script nor a shell."""
    step = {**SLURM, "SLURM_STEP_NUM_TASKS": "4", "SLURM_STEP_NODELIST": "n[1-2]"}
    del step["SLURM_PROCID"]
    with pytest.raises(UsageError, match="SLURM_PROCID not set although") as caught:
        detect(step, timeout=0)
    # Unsetting the variables that the error names must give a single process.
    for key in str(caught.value).split(" not set although ")[1].split(" set: ")[0].split(", "):
        del step[key]
    assert detect(step, timeout=0).launcher == "none"


def test_key_mismatch_is_reported_to_all_ranks(tmp_path):
    ranks = []
    for rank in range(2):
        key = tmp_path / f"key{rank}"
        key.touch(0o600)
        key.write_text(f"{rank}" * 64)
        ranks.append(open_mpi_rank(rank, 2, HORA_SECRET_FILE=str(key)))
    for error in run_ranks(tmp_path, ranks)[1]:
        assert isinstance(error, UsageError)
        assert error.args[0].startswith("job key mismatch: the key of rank 1 on ")


def test_world_size_mismatch_is_reported_to_all_ranks(tmp_path):
    for error in run_ranks(tmp_path, [open_mpi_rank(0, 4), open_mpi_rank(6, 7)])[1]:
        assert isinstance(error, UsageError)
        assert "was started as one of 7 ranks, rank 0 as one of 4" in str(error)
