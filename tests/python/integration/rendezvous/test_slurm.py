"""Ranks that srun starts, on one and on two nodes of a real Slurm."""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from support.jobs.bare import BARE
from support.jobs.launched import HORARUN
from support.launchers.pmi_ranks import WITHOUT_HOME, steps
from support.launchers.ranks import check_ranks, rank_words
from support.launchers.slurm import Slurm, unavailable_reason
from support.launchers.slurm_allocations import each_allocation
from support.package import manual
from support.package.manual_commands import check, prepare, shell
from support.recovery import checksum_job

pytestmark = pytest.mark.full

pytest.importorskip("torch")
if reason := unavailable_reason():
    pytest.skip(reason, allow_module_level=True)


@pytest.fixture(scope="module")
def slurm(tmp_path_factory):
    with Slurm(tmp_path_factory.mktemp("cluster")) as running:
        yield running


@pytest.fixture
def rank_env(tmp_path):
    """The ranks' environment, with a private rendezvous directory."""
    return {"HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs"), "OMP_NUM_THREADS": "1"}


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        (("-N", "1", "-n", "2"), [2]),
        (("-N", "2", "-n", "3", "-m", "block"), [2, 1]),
    ],
    ids=["one node", "two nodes"],
)
@pytest.mark.basic
@pytest.mark.torch_independent
def test_srun_ranks_rendezvous(slurm, tmp_path, rank_env, options, sizes):
    argv = ("srun", "--overcommit", *options, *rank_words(tmp_path))
    code, out, err = slurm.run(*argv, env=rank_env)
    assert code == 0, out + err
    check_ranks(tmp_path, sizes, "slurm")
    assert list((tmp_path / "jobs").iterdir()) == []


@pytest.mark.parametrize("plugin", ["none", "pmi2"])
def test_srun_ranks_need_no_directory(slurm, tmp_path, plugin):
    options = ("--overcommit", "-N", "2", "-n", "3", "-m", "block", f"--mpi={plugin}")
    code, out, err = slurm.run("srun", *options, *WITHOUT_HOME, *rank_words(tmp_path))
    assert code == 0, out + err
    check_ranks(tmp_path, [2, 1], "slurm")


@pytest.mark.parametrize("rank", [0, 1])
def test_error_reaches_all_ranks_without_a_directory(slurm, rank):
    program = steps(f"{rank}=HORA_SECRET_FILE=/proc/no-key", "failing init")
    code, out, err = slurm.run("srun", "--overcommit", "-N", "2", "-n", "3", *program)
    assert (code, out.count("/proc/no-key")) == (0, 3), out + err


def test_missing_task_causes_a_timeout_without_a_directory(slurm):
    program = steps("all=HORA_START_TIMEOUT_SECONDS=1", "lose rank 1", "init")
    code, out, err = slurm.run("srun", "--overcommit", "-K", "-N", "2", "-n", "2", *program)
    assert code != 0
    assert "rank 0 has arrived at the launcher's barrier, but not all 2" in out, out + err


_WITH_INVALID_VARIABLE = f"""
import os, sys
{BARE}
if os.environ["SLURM_PROCID"] == "3":
    name, _, value = sys.argv[2].partition("=")
    del os.environ[name]
    if value:
        os.environ[name] = value
number = os.environ["SLURM_LOCALID"] + os.environ["SLURM_NODEID"]
try:
    hvd.init()
except hvd.HoraError as error:
    with open(f"{{sys.argv[1]}}/error.{{number}}", "w") as out:
        out.write(str(error))
"""


@pytest.mark.parametrize(
    "setting",
    ["SLURM_STEP_NUM_TASKS=many", "SLURM_PROCID=x", "SLURM_PROCID", "HORA_HEARTBEAT_SECONDS=soon",
     "another key"],
)  # fmt: skip
@pytest.mark.allow_stderr("rejected a connection")
def test_invalid_variable_is_reported_to_all_ranks(slurm, tmp_path, rank_env, setting):
    # The errors must not depend on these timeouts.
    rank_env |= {"HORA_HEARTBEAT_SECONDS": "600", "HORA_START_TIMEOUT_SECONDS": "600"}
    if setting == "another key":
        for name, digits in (("key", "7b"), ("other", "7c")):
            (tmp_path / name).touch(0o600)
            (tmp_path / name).write_text(digits * 32)
        rank_env |= {"HORA_SECRET_FILE": str(tmp_path / "key")}
        setting = f"HORA_SECRET_FILE={tmp_path / 'other'}"
    program = (sys.executable, "-c", _WITH_INVALID_VARIABLE, str(tmp_path), setting)
    options = ("--overcommit", "-N", "2", "-n", "4", "-m", "block")
    slurm.run("srun", *options, *program, env=rank_env)
    found = [path.read_text() for path in tmp_path.glob("error.*")]
    print(found)
    assert len(found) == 4
    name, _, value = setting.partition("=")
    expected = "the key of rank 3 on" if name == "HORA_SECRET_FILE" else value
    assert all(name in text and expected in text for text in found)


@pytest.mark.allow_stderr("runs on 1 of the 2 hosts")
def test_cyclic_distribution_works(slurm, tmp_path, rank_env):
    """The nodes of this cluster have one address, so hora finds that the ranks share a host."""
    options = ("--overcommit", "-N", "2", "-n", "4", "-m", "cyclic")
    code, out, err = slurm.run("srun", *options, *rank_words(tmp_path), env=rank_env)
    assert code == 0, out + err
    check_ranks(tmp_path, [4], "slurm")


@pytest.mark.cpu_bound
def test_the_batch_script_of_the_examples(slurm, tmp_path, rank_env):
    pytest.importorskip("sklearn")
    output = tmp_path / "output"
    root = Path(__file__).parents[4]
    rank_env |= {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    argv = ("sbatch", "--parsable", f"--chdir={root}", f"--output={output}")
    code, out, err = slurm.run(*argv, "examples/slurm.sbatch", "--epochs", "1", env=rank_env)
    assert code == 0, out + err
    state = slurm.wait_for_job(out.strip(), limit_s=300)
    printed = output.read_text()
    assert state == "COMPLETED", printed
    assert "0: 4 ranks against 1 process" in printed
    assert float(re.search(r"largest parameter difference (\S+),", printed)[1]) <= 1e-5


def test_horarun_returns_a_ranks_exit_code(slurm, rank_env):
    launcher = (*HORARUN, "--slurm", "-np", "1")
    code, _, err = slurm.run("salloc", "-n", "1", *launcher, "sh", "-c", "exit 7", env=rank_env)
    assert code == 7, err


@each_allocation
def test_both_ways_of_starting_have_the_same_ranks(slurm, tmp_path, allocation):
    report = "sh -c 'echo $SLURMD_NODENAME $LR $HORA_DATA_PLANE ${CUDA_VISIBLE_DEVICES:-none}'"
    options = f"--slurm --no-prefix -x LR=0.1 --data-plane=auth {allocation.horarun}"
    ways = {"tasks": "", "agents": "--max-restarts=1 --spares=0"}
    lines = [f"export HORA_RENDEZVOUS_DIR={tmp_path}/jobs", "env >env"]
    lines += [
        f"{shlex.join(HORARUN)} {options} {way} {report} >{name}" for name, way in ways.items()
    ]
    argv = (
        "sbatch",
        "--parsable",
        f"--chdir={tmp_path}",
        "--output=log",
        *allocation.sbatch.split(),
    )
    code, out, err = slurm.run(*argv, "--wrap", " && ".join(lines))
    assert code == 0, err
    assert slurm.wait_for_job(out.strip(), 120) == "COMPLETED", (tmp_path / "log").read_text()
    notes = re.findall("hora: .*", (tmp_path / "log").read_text())
    assert [note for note in notes if "the store listens on" not in note] == []
    actual = dict(line.partition("=")[::2] for line in (tmp_path / "env").read_text().splitlines())
    assert any(each.items() <= actual.items() for each in allocation.environments)
    for name in ways:
        ranks = [line.split() for line in (tmp_path / name).read_text().splitlines()]
        assert {tuple(rank[1:3]) for rank in ranks} == {("0.1", "auth")}, name
        nodes = [[rank[3] for rank in ranks if rank[0] == node] for node in ("n1", "n2")]
        assert tuple(map(len, nodes)) == allocation.ranks, name
        gpus = tuple(len(set(",".join(node).split(",")) - {"none"}) for node in nodes)
        assert allocation.gpus in (None, gpus), name


@pytest.mark.parametrize("way", ["", "--max-restarts=1 --spares=0"], ids=["tasks", "agents"])
def test_ranks_share_the_cpus_of_a_task(slurm, rank_env, way):
    report = ("sh", "-c", "echo $SLURM_CPUS_PER_TASK ${SLURM_TRES_PER_TASK:-cpu=4}")
    launcher = (*HORARUN, "--slurm", "--no-prefix", "-np", "4", *way.split())
    allocation = ("salloc", "-N2", "--ntasks-per-node=1", "-c8")
    code, out, err = slurm.run(*allocation, *launcher, *report, env=rank_env)
    assert (code, out) == (0, "4 cpu=4\n" * 4), err


@pytest.mark.parametrize("way", ["", "--max-restarts=1"], ids=["tasks", "agents"])
def test_error_of_srun_is_shown(slurm, rank_env, way):
    launcher = (*HORARUN, "--slurm", "--slurm-options=--gpus-per-node=3", *way.split())
    code, _, err = slurm.run("salloc", "-N2", "--gpus-per-node=1", *launcher, "true", env=rank_env)
    assert code != 0
    assert "srun: error: Unable to create step" in err
    assert "import" not in err


def test_agents_accept_counts_and_get_the_forwarded_variables_without_export(slurm, tmp_path):
    script = (
        f"NCCL_DEBUG=WARN {shlex.join(HORARUN)} --slurm --no-prefix --max-restarts=1 --spares=0 "
        f"-x HORA_RENDEZVOUS_DIR={tmp_path}/jobs "
        "--slurm-options='--export=NONE --nodes=2 --ntasks-per-node=2' "
        "/bin/sh -c 'echo $SLURMD_NODENAME $NCCL_DEBUG' >ranks"
    )
    options = ("--parsable", f"--chdir={tmp_path}", "--output=log", "-N2", "--ntasks-per-node=2")
    code, out, err = slurm.run("sbatch", *options, "--wrap", script)
    assert code == 0, err
    assert slurm.wait_for_job(out.strip(), 120) == "COMPLETED", (tmp_path / "log").read_text()
    ranks = sorted((tmp_path / "ranks").read_text().splitlines())
    assert ranks == ["n1 WARN"] * 2 + ["n2 WARN"] * 2


def test_commands_of_the_manual(slurm, tmp_path):
    for page, commands in manual.commands("slurm").items():
        env = prepare(tmp_path, page)
        for command in commands:
            # These commands are meant for a batch script, so they need an allocation.
            allocated = ("salloc", "-n", "8", "-c", "4") if command.startswith("horarun") else ()
            code, out, err = slurm.run(*allocated, *shell(command, tmp_path), env=env)
            assert code == 0, command + out + err
            check(command, out)


# scancel belongs to the step that it ends, and can then fail. The surviving slots show its effect.
_CANCEL = "run sh -c 'scancel --signal={} $SLURM_JOB_ID.$SLURM_STEP_ID || true'"


@pytest.mark.parametrize(
    ("fault", "slots"),
    [("kill", [0, 1, 2, 3]), (_CANCEL.format("TERM"), [2, 3]), (_CANCEL.format("KILL"), [2, 3])],
    ids=["a rank", "a node is taken back", "a node is lost"],
)
@pytest.mark.allow_stderr(*checksum_job.EXPECTED_STDERR)
def test_elastic_job_survives_failures(slurm, tmp_path, fault, slots):
    launcher = (*HORARUN, "--slurm", "--min-np", "2", "--no-prefix")
    argv = checksum_job.program(tmp_path, len(slots), {"0 5": fault})
    code, out, err = slurm.run("salloc", "-N2", "--ntasks-per-node=2", *launcher, *argv)
    assert code == 0, err
    assert checksum_job.check(out, slots, len(slots))[-1]["groups"][0] == 4


def test_nodes_of_a_cancelled_job_are_not_reported_as_lost(slurm):
    launcher = (*HORARUN, "--slurm", "--min-np", "2")
    script = "if [ $RANK = 0 ]; then sleep 1; scancel $SLURM_JOB_ID; fi; exec sleep 60"
    code, _, err = slurm.run("salloc", "-N2", "--ntasks-per-node=1", *launcher, "sh", "-c", script)
    assert code != 0
    assert "hora: ranks 0-1: cancelled" in err, err
    assert "lost" not in err


@pytest.mark.slow
def test_all_ranks_restart_after_the_loss_of_a_step(slurm):
    launcher = (*HORARUN, "--slurm", "--max-restarts", "1")
    script = """[ $TORCHELASTIC_RESTART_COUNT = 0 ] || exec echo $SLURM_PROCID
    [ $RANK = 0 ] || kill -9 $PPID; exec sleep 60"""
    code, out, err = slurm.run(
        "salloc", "-N2", "--ntasks-per-node=1", *launcher, "sh", "-c", script
    )
    assert (code, sorted(out.splitlines())) == (0, ["[0] 0", "[1] 1"]), err


ELASTIC = ("salloc", "--no-kill", "-N2", "--ntasks-per-node=2", "-c2")
_LAUNCHER = f"{shlex.join(HORARUN)} --slurm --min-np 2 --no-prefix"
_NUMBERS = "sh -c 'echo $SLURM_PROCID $SLURM_LOCALID $SLURM_NTASKS $SLURM_CPUS_PER_TASK'"


def test_elastic_ranks_get_slurm_task_variables(slurm):
    _, out, err = slurm.run(*ELASTIC, "sh", "-c", f"{_LAUNCHER} {_NUMBERS}")
    assert sorted(out.splitlines()) == [f"{rank} {rank % 2} 4 2" for rank in range(4)], err


def test_an_elastic_job_begins_without_a_node_that_has_failed(tmp_path):
    line = f"scontrol update nodename=n2 state=down reason=test; {_LAUNCHER} {_NUMBERS}"
    with Slurm(tmp_path) as own:
        _, out, err = own.run(*ELASTIC, "sh", "-c", line)
    assert sorted(out.splitlines()) == ["0 0 2 2", "1 1 2 2"], err


@pytest.mark.parametrize(
    ("option", "expected"),
    [("--slurm-options=--bogus", "'--bogus'"), ("--slurm-options=-l", "labels the output itself"),
     ("--host-discovery-script=/bin/true", "cannot be combined with --host-discovery-script")],
)  # fmt: skip
def test_unsupported_elastic_option_is_named(slurm, option, expected):
    code, _, err = slurm.run(*ELASTIC, "sh", "-c", f"{_LAUNCHER} {option} true")
    assert code != 0 and expected in err, err


def test_ranks_get_one_sigterm_when_the_launcher_and_its_agent_do(slurm, tmp_path):
    (tmp_path / "rank.py").write_text("""
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})
os.kill(int(sys.argv[1]), signal.SIGTERM)
print(signal.sigwait({signal.SIGTERM}).name)
for signum in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR1):  # Lets the agent's loop run once.
    os.kill(os.getppid(), signum)
    if signum == signal.SIGUSR1:
        signal.sigwait({signum})
print(len(signal.sigpending()), "more")
""")
    line = f"exec {_LAUNCHER} -np 1 --min-np 1 --grace-period 60 {tmp_path}/rank.py $$"
    _, out, err = slurm.run(*ELASTIC, "sh", "-c", line)
    assert out == "SIGTERM\n0 more\n", err
