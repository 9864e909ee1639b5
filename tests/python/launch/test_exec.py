"""``hora exec`` in tasks that have srun's variables. test_launchers.py uses the real launchers."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys

import pytest
from support.jobs.launched import HORARUN
from support.launchers.launcher_variables import check_variables

EXEC = (sys.executable, "-m", "hora.cli", "exec")
REPORT = (sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))")


@pytest.fixture
def tasks(tmp_path):
    """Returns a function that runs a command as two tasks, and returns the finished processes."""

    def tasks(*argv: str, **variables: str) -> list[subprocess.CompletedProcess[str]]:
        values = {"JOB_ID": os.getpid(), "STEP_ID": 0, "NODEID": 0, "NTASKS": 2}
        env = {f"SLURM_{name}": str(value) for name, value in values.items()}
        env |= {"SLURM_STEP_TASKS_PER_NODE": "2", "HORA_RENDEZVOUS_DIR": str(tmp_path / "jobs")}
        processes = [
            subprocess.Popen(
                argv,
                env=os.environ | env | variables | {"SLURM_PROCID": n, "SLURM_LOCALID": n},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            for n in "01"
        ]
        try:
            outputs = [process.communicate(timeout=60) for process in processes]
        finally:
            for process in processes:
                process.kill()
        return [
            subprocess.CompletedProcess(argv, process.returncode, *output)
            for process, output in zip(processes, outputs, strict=True)
        ]

    return tasks


def run(*argv: str, **variables: str) -> subprocess.CompletedProcess[str]:
    env = os.environ | variables
    return subprocess.run(argv, env=env, capture_output=True, text=True, timeout=60, check=False)


def test_only_the_command_gets_the_settings_that_write_files(tasks, tmp_path):
    timeline = str(tmp_path / "timeline.json")
    flags = ("--horovod", "--replace-gloo")
    done = tasks(*EXEC, *flags, *REPORT, HOROVOD_TIMELINE=timeline, MASTER_ADDR="stale")
    environments = [json.loads(task.stdout or pytest.fail(task.stderr)) for task in done]
    check_variables(environments, ["here"] * 2, horovod=True)
    for env in environments:
        assert (env["HORA_TIMELINE"], env["HORA_REPLACE_GLOO"]) == (timeline, "1")
        assert env["MASTER_ADDR"] == "127.0.0.1"
        assert env.get("HORA_SUMMARY") == os.environ.get("HORA_SUMMARY")
    assert not list(tmp_path.glob("timeline*"))


def test_tasks_share_a_private_key_that_is_new_in_each_job(tasks):
    script = 'stat -L -c %a "$HORA_SECRET_FILE"; cat "$HORA_SECRET_FILE"'
    first, second = ({task.stdout for task in tasks(*EXEC, "sh", "-c", script)} for _ in range(2))
    assert [(text[:4], len(text[4:])) for text in (*first, *second)] == [("600\n", 64)] * 2
    assert first != second


def test_tasks_have_the_hash_seed_0_unless_the_user_has_set_one(tasks):
    def seeds(seed_of_task: str) -> list[str]:
        wrapper = ("sh", "-c", f'PYTHONHASHSEED={seed_of_task} exec "$@"', "sh")
        return [task.stdout for task in tasks(*wrapper, *EXEC, "printenv", "PYTHONHASHSEED")]

    assert seeds("") == ["0\n"] * 2
    assert seeds("$(test $SLURM_PROCID = 0 && echo 7)") == ["7\n"] * 2
    assert seeds("$SLURM_PROCID") == ["0\n", "1\n"]


def test_only_the_stdout_of_the_chosen_tasks_is_kept(tasks):
    done = tasks(*EXEC, "--stdout-ranks=1", "sh", "-c", "echo out; echo err >&2")
    assert [(task.stdout, task.stderr) for task in done] == [("", "err\n"), ("out\n", "err\n")]


def test_master_port_stays_reserved_in_the_port_range(tasks):
    code = """import os
from hora._internal.ports import reserve_port
if os.environ["RANK"] == "0":
    os.environ["HORA_PORT_RANGE"] = "{0}-{0}".format(os.environ["MASTER_PORT"])
    reserve_port()
"""
    done = tasks(*EXEC, sys.executable, "-c", code, HORA_PORT_RANGE="24100-24199")
    assert "no port of HORA_PORT_RANGE=241" in done[0].stderr


def test_command_replaces_the_task_and_has_default_signal_handlers():
    assert run(*EXEC, "sh", "-c", "kill -PIPE $$").returncode == -signal.SIGPIPE


def test_rank_that_has_its_own_host_does_not_wait_for_its_peers():
    """A restarted pod must reach ``hvd.init()``, where its peers wait for it."""
    sizes = {"WORLD_SIZE": "3", "GROUP_WORLD_SIZE": "3"}
    master = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}
    done = [run(*EXEC, "--horovod", *REPORT, RANK=rank, **sizes, **master) for rank in "012"]
    environments = [json.loads(task.stdout) for task in done]
    check_variables(environments, ["a", "b", "c"], horovod=True)
    assert master.items() <= environments[0].items()
    assert {env["PYTHONHASHSEED"] for env in environments} == {os.getenv("PYTHONHASHSEED") or "0"}


def test_rank_of_horarun_keeps_its_variables():
    horarun = (*HORARUN, "-np", "1", "--no-prefix")
    assert "HORA_BOOTSTRAP_FD" in json.loads(run(*horarun, *EXEC, *REPORT).stdout)
    assert "give --horovod to horarun" in run(*horarun, *EXEC, "--horovod", "true").stderr


@pytest.mark.parametrize(
    ("argv", "variables", "status", "message"),
    [
        ([], {}, 2, "no command given"),
        (["no-such-program"], {}, 2, f"on {os.uname().nodename}: command 'no-such-program' not"),
        (["true"], {"RANK": "0"}, 1, "WORLD_SIZE"),
    ],
)
def test_bad_input_is_explained(argv, variables, status, message):
    done = run(*EXEC, *argv, **variables)
    assert (done.returncode, message in done.stderr) == (status, True), done.stderr
