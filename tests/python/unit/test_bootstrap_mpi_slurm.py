"""Ranks of srun and mpirun: validation of their variables, and rendezvous through files."""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from hora import runtime
from hora.errors import HoraError, UsageError
from hora.membership import detect as detection
from hora.membership.detect import Session, detect
from hora.membership.launchers import slurm
from hora.membership.launchers.mpi import MpichLauncher
from hora.membership.launchers.slurm import SlurmLauncher, tasks_per_node
from hora.membership.launchers.torchrun import TorchrunLauncher
from hora.membership.processes import Ancestor
from hora.membership.rendezvous import file_store, local_error_store
from hora.membership.rendezvous.bootstrap_store import PeerReportedError, RankRecord
from hora.membership.rendezvous.file_store import FileStore
from hora.membership.rendezvous.local_error_store import LocalErrorStore
from hora.membership.topology import Bootstrap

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
    monkeypatch.setattr(local_error_store, "_ROOT", str(tmp_path))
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


def test_step_size_overrides_allocation_size():
    """srun -E: SLURM_NTASKS is that of the allocation."""
    environ = {**SLURM, "SLURM_NTASKS": "64", "SLURM_STEP_NUM_TASKS": "4"}
    assert SlurmLauncher(environ).topology().size == 4


@pytest.mark.parametrize("name", ["I_MPI_HYDRA_UUID", "FLUX_JOB_ID"])
def test_job_id_variable_distinguishes_jobs(name):
    jobs = {MpichLauncher.job_name({name: value}) for value in ("1", "2", "2")}
    assert len(jobs) == 2


def test_a_shell_in_a_step_is_a_single_process(monkeypatch, capsys):
    def is_shell(*argv):
        found = [Ancestor(9, "python", ("python", "driver.py")), Ancestor(8, argv[0], argv)]
        monkeypatch.setattr(slurm, "ancestors", lambda: iter(found))
        return SlurmLauncher({"SLURM_PTY_PORT": "4"}).is_interactive_shell()

    assert is_shell("bash", "")
    assert "srun --pty" in capsys.readouterr().err
    assert not is_shell("bash", "train.sh")
    assert not is_shell("slurmstepd", "")


def test_tasks_per_node():
    assert tasks_per_node("2(x3),1", 7) == [2, 2, 2, 1]
    assert tasks_per_node("4", 4) == [4]
    for text in ("2(x3", "0", "2,,2", "2(x0),4", "1(x9999999)", "5", "3", "4,"):
        with pytest.raises(UsageError, match="SLURM_STEP_TASKS_PER_NODE="):
            tasks_per_node(text, 4)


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
    os.close(first.listen_fd or 0)


FIRST, SECOND = RankRecord(0, 0, 2, host_name="h1"), RankRecord(1, 1, 2)


def open_store(folder, timeout=5.0):
    return FileStore("job", {"HORA_RENDEZVOUS_DIR": str(folder)}, timeout)


def test_wait_for_rank_0_times_out(tmp_path):
    with pytest.raises(HoraError, match=r"rank 0 has not published .*must share the directory"):
        open_store(tmp_path / "jobs", 0.05).request(SECOND, 4)


def test_long_wait_prints_one_warning(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(file_store, "_WARN_AFTER_S", 0.0)
    with pytest.raises(HoraError):
        open_store(tmp_path / "jobs", 0.1).request(SECOND, 4)
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith("hora: still waiting: rank 0 has not published ")


def test_timeout_lists_the_hosts_that_arrived(tmp_path):
    store = open_store(tmp_path / "jobs", 0.05)
    with pytest.raises(HoraError, match=r"only 2 of 4 ranks have arrived \(2 on h1\)"):
        store.gather(FIRST, 4)
    store.clear()


def test_wait_returns_a_value_that_is_set_later(tmp_path):
    reader, writer = open_store(tmp_path / "jobs"), open_store(tmp_path / "jobs")
    timer = threading.Timer(0.1, writer.reply, ["hello"])
    timer.start()
    assert reader.request(SECOND, 4) == "hello"
    timer.join()
    writer.clear()
    assert list((tmp_path / "jobs").iterdir()) == []


def test_value_of_a_dead_process_is_replaced(tmp_path, monkeypatch):
    dead = open_store(tmp_path / "jobs")
    here = file_store._process_identity()
    monkeypatch.setattr(file_store, "_process_identity", lambda: [here[0], here[1], here[2] - 1])
    dead.reply("old")
    monkeypatch.undo()
    with pytest.raises(HoraError, match="rank 0 has not published"):
        open_store(tmp_path / "jobs", 0.01).request(SECOND, 4)
    new = open_store(tmp_path / "jobs")
    new.reply("new")
    assert open_store(tmp_path / "jobs").request(SECOND, 4) == "new"
    new.clear()


def test_published_error_ends_every_wait(tmp_path):
    waiting = [open_store(tmp_path / "jobs", 20) for _ in range(2)]
    writer = open_store(tmp_path / "jobs")
    timer = threading.Timer(0.1, writer.publish_error, ["no disk"])
    timer.start()
    with pytest.raises(PeerReportedError, match="no disk"):
        waiting[0].request(SECOND, 4)
    with pytest.raises(PeerReportedError, match="no disk"):
        waiting[1].gather(FIRST, 4)
    timer.join()
    writer.clear()
    assert open_store(tmp_path / "jobs").error() == "no disk", "late ranks must see the error"


def test_expired_error_is_removed(tmp_path):
    open_store(tmp_path / "jobs").publish_error("no disk")
    (error_file,) = (tmp_path / "jobs").iterdir()
    os.utime(error_file, (0, 0))
    assert open_store(tmp_path / "jobs").error() == ""
    assert not error_file.exists()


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


def test_siblings_share_errors_across_job_names(tmp_path):
    siblings = [LocalErrorStore(os.getppid()) for _ in range(2)]
    siblings[0].check_same_job("job 1")
    siblings[1].check_same_job("job 1")
    with pytest.raises(UsageError, match=r"this rank uses job 2, .* uses job 1"):
        siblings[1].check_same_job("job 2")
    siblings[1].publish_error("no disk")
    common = {"HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    with pytest.raises(PeerReportedError, match="no disk"):
        FileStore("job", common, 20, siblings[0].error).request(SECOND, 4)
    assert open_store(tmp_path / "jobs").error() == "no disk", "the error must reach other hosts"
    assert LocalErrorStore(os.getppid(), "again").error() == ""
    siblings[0].clear()


@pytest.mark.parametrize("error", ["no disk", ""], ids=["published", "cancelled"])
def test_waiting_siblings_wake_without_polling(tmp_path, monkeypatch, error):
    siblings = [LocalErrorStore(os.getppid()) for _ in range(3)]
    read, reads = LocalErrorStore.error, threading.Semaphore(0)

    def counted_read(store):
        message = read(store)
        reads.release()
        return message

    monkeypatch.setattr(LocalErrorStore, "error", counted_read)
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(sibling.wait_for_error) for sibling in siblings]
        try:
            assert all(reads.acquire(timeout=30) for _ in siblings)
            if error:
                LocalErrorStore(os.getppid()).publish_error(error)
                assert [wait.result(30) for wait in waits] == [error] * 3
                assert LocalErrorStore(os.getppid()).wait_for_error() == error
        finally:
            for sibling in siblings:
                sibling.cancel_wait()
        assert [wait.result() for wait in waits] == [error] * 3
    assert not list(tmp_path.glob("hora-*/*.fifo"))


def test_only_fifos_without_a_reader_are_removed(tmp_path):
    folder = tmp_path / f"hora-{os.geteuid()}"
    folder.mkdir(0o700)
    for name in ("killed", "waiting"):
        os.mkfifo(folder / f"local-{name}.fifo", 0o600)
    with open(folder / "local-waiting.fifo", "r+b", buffering=0):
        LocalErrorStore(os.getppid())
    assert {path.name for path in folder.iterdir()} == {"local-waiting.fifo"}


def assert_disabled(store):
    store.check_same_job("job 1")
    store.check_same_job("job 2")
    store.publish_error("no disk")
    assert store.error() == ""
    store.clear()


def no_machine():
    raise FileNotFoundError("boot_id")


def test_local_store_is_disabled_without_a_parent_or_directory(tmp_path, monkeypatch):
    assert_disabled(LocalErrorStore(0))
    (tmp_path / "file").touch()
    monkeypatch.setattr(local_error_store, "_ROOT", str(tmp_path / "file"))
    assert_disabled(LocalErrorStore(os.getppid()))
    monkeypatch.setattr(local_error_store, "_ROOT", str(tmp_path))
    monkeypatch.setattr(local_error_store, "machine_id", no_machine)
    assert_disabled(LocalErrorStore(os.getppid()))


def set_ancestors(monkeypatch, *processes):
    """Replaces the ancestors with processes given by name or by command line."""
    found = [
        Ancestor(os.getppid(), line.split("/")[-1][:15], (*line.split(), "")) for line in processes
    ]
    monkeypatch.setattr(local_error_store, "ancestors", lambda: iter(found))


@pytest.mark.parametrize(
    ("processes", "is_one_job"),
    [
        (["slurmstepd"], True),
        (["bash", "mpirun", "slurmstepd"], True),
        (["hydra_pmi_proxy"], True),
        (["mpiexec.openmpi"], True),
        (["mpirun_sweep.sh", "bash"], False),
        (["prted"], False),
        (["prte", "slurmstepd"], False),
        ([], False),
    ],
)
def test_local_store_needs_a_single_job_daemon(monkeypatch, processes, is_one_job):
    set_ancestors(monkeypatch, *processes)
    LocalErrorStore.for_daemon().publish_error("no disk")
    assert LocalErrorStore.for_daemon().error() == "no disk" * is_one_job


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

    joined: list[LocalErrorStore] = []
    join("1", "False").publish_error("no disk")
    assert join("2", "False").error() == ""
    with pytest.raises(UsageError, match=r"TORCHELASTIC_RUN_ID=b, but .*TORCHELASTIC_RUN_ID=a"):
        join("2", "False", "b")
    join("3", "True")
    with pytest.raises(UsageError, match=r"MASTER_PORT=4, .*MASTER_PORT=3"):
        join("4", "True")
    for store in joined:
        store.clear()


def test_error_from_before_the_process_started_is_ignored(tmp_path, monkeypatch):
    open_store(tmp_path / "jobs").publish_error("no disk")
    started, ticks = file_store.start_ticks, os.sysconf("SC_CLK_TCK")
    now = int(time.clock_gettime(time.CLOCK_BOOTTIME) * ticks)
    for ago_s, expected in ((0, "no disk"), (-5, "")):  # Started now, and 5 s later.
        monkeypatch.setattr(file_store, "start_ticks", lambda _, at=now - ago_s * ticks: at)
        assert open_store(tmp_path / "jobs").error() == expected
    monkeypatch.setattr(file_store, "start_ticks", started)
    monkeypatch.setattr(file_store, "machine_id", lambda: "a host with another clock")
    assert open_store(tmp_path / "jobs").error() == "no disk"


def test_files_of_killed_ranks_are_removed(tmp_path, monkeypatch):
    killed = LocalErrorStore(os.getppid(), "killed")
    here = file_store._process_identity()
    monkeypatch.setattr(file_store, "_process_identity", lambda: [here[0], here[1], here[2] - 1])
    killed.check_same_job("job 1")
    monkeypatch.undo()
    folder = tmp_path / f"hora-{os.geteuid()}"
    assert len(list(folder.iterdir())) == 1
    living = FileStore("local-living", {"HORA_RENDEZVOUS_DIR": str(folder)}, 0)
    living.set_default("first", "job 2")
    open_store(folder)
    assert [path.name for path in folder.iterdir()] == ["local-living.first"]
    living.clear()


def test_key_mismatch_is_reported_to_peers(tmp_path):
    keys = []
    for number in range(2):
        keys.append(tmp_path / f"key{number}")
        keys[-1].touch(0o600)
        keys[-1].write_text(f"{number}" * 64)
    common = {**OPEN_MPI, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    calls = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Bootstrap, "broadcast_init_error", lambda *args: calls.append(args))
        first = detect({**common, "HORA_SECRET_FILE": str(keys[0])}, timeout=5)
        other = {**common, **OTHER[False], "HORA_SECRET_FILE": str(keys[1])}
        with pytest.raises(
            UsageError, match=r"the key from HORA_SECRET_FILE=.* differs from rank 0's"
        ):
            detect(other, timeout=5)
        deadline = time.monotonic() + 20
        while not calls:  # Rank 0 has returned from detect, but its watcher sees the error.
            assert time.monotonic() < deadline
            time.sleep(0.01)
    (bootstrap, rank, message) = calls[0]
    assert (bootstrap, rank) == (first, -1)
    assert "rank 1 on" in message and "HORA_SECRET_FILE" in message
    os.close(first.listen_fd or 0)


def test_world_size_mismatch_is_named(tmp_path, monkeypatch):
    common = {**OPEN_MPI, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    monkeypatch.setattr(Bootstrap, "broadcast_init_error", lambda *args: None)
    first = detect(common, timeout=5)
    late = {"OMPI_COMM_WORLD_RANK": "6", "OMPI_COMM_WORLD_LOCAL_RANK": "2"}
    with pytest.raises(UsageError, match=r"rank 6 .* one of 7 ranks, rank 0 as one of 4"):
        detect({**common, **late, "OMPI_COMM_WORLD_SIZE": "7"}, timeout=5)
    os.close(first.listen_fd or 0)


def test_error_is_read_from_the_store_if_rank_0_exits_first(tmp_path, monkeypatch):
    common = {**OPEN_MPI, "HORA_JOB_ID": "j", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
    monkeypatch.setattr(Bootstrap, "broadcast_init_error", lambda *args: None)
    with socket.socket(fileno=detect(common, timeout=5).listen_fd) as listener:

        def end() -> None:
            connection, _ = listener.accept()
            FileStore("openmpi-j", common, 0).publish_error("no disk")
            connection.close()

        thread = threading.Thread(target=end)
        thread.start()
        for name, value in {**common, **OTHER[False]}.items():
            monkeypatch.setenv(name, value)
        with pytest.raises(UsageError, match="no disk"):
            runtime.init()
        thread.join()


def test_duplicate_job_id_is_rejected(tmp_path):
    store = open_store(tmp_path / "jobs")
    store.reply("one")
    with pytest.raises(UsageError, match="set HORA_JOB_ID differently"):
        open_store(tmp_path / "jobs").reply("two")
    assert json.loads((tmp_path / "jobs" / "job.meet").read_text())["words"] == "one"
    store.clear()


def test_directory_or_file_open_to_other_users_is_rejected(tmp_path):
    folder = tmp_path / "jobs"
    folder.mkdir(mode=0o755)
    with pytest.raises(UsageError, match="has mode 0755: other users can access it"):
        open_store(folder)
    folder.chmod(0o700)
    (folder / "job.meet").write_text("{}")
    (folder / "job.meet").chmod(0o644)
    with pytest.raises(UsageError, match="has mode 0644"):
        open_store(folder).request(SECOND, 4)
    (folder / "job.meet").chmod(0o600)
    with pytest.raises(UsageError, match="was not written by this version"):
        open_store(folder).request(SECOND, 4)
    (folder / "job.meet").unlink()
    (folder / "job.meet").symlink_to("/etc/passwd")
    with pytest.raises(UsageError, match=r"job\.meet"):
        open_store(folder).request(SECOND, 4)
