"""horarun's command line: accepted forms, error messages, and the command that it starts."""

from __future__ import annotations

import importlib
import subprocess
import sys

import hora
import pytest
from hora.errors import UsageError
from hora.launch.cli import parse
from hora.launch.options.command import HORA_COMMANDS
from support.jobs.launched import DEADLINE_S, environment


@pytest.mark.parametrize(
    "option", ["-np", "-n", "--num-proc", "--nproc-per-node", "--nproc_per_node"]
)
def test_every_spelling_of_the_rank_count(option):
    assert parse([option, "3", "true"]).size == 3


def test_equals_sign_and_dashes_in_values():
    spec = parse(["--num_proc=2", "-x", "A=-v --", "--", "sh", "-c", "--np"])
    assert (spec.size, spec.settings, list(spec.command)) == (
        2,
        {"A": "-v --"},
        ["sh", "-c", "--np"],
    )


def test_options_after_the_command_belong_to_the_command():
    assert list(parse(["-np", "1", "ls", "--version", "-np", "4"]).command)[1:] == [
        "--version",
        "-np",
        "4",
    ]


@pytest.mark.parametrize("option", ["--bogus", "--zzzzzz"])
def test_only_near_misses_are_suggested(option):
    with pytest.raises(UsageError) as caught:
        parse([option, "true"])
    assert str(caught.value) == f"unknown option {option}"


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--outptu-dir", "d", "true"], "unknown option --outptu-dir: did you mean --output-dir?"),
        (["--nproc", "2", "true"], "did you mean --"),
        (["--zzzzzz", "true"], "unknown option --zzzzzz"),
        (["true"], "the number of ranks is missing. Give -np N"),
        (["true", "-np", "2"], "the number of ranks is missing. Put -np before the command"),
        (["true", "--nproc_per_node=2"], "Put --nproc_per_node before the command"),
        (["status"], "did you mean `hora status`?"),
        (["-np", "2", "FOO=a b.py", "true"], "Give it to horarun as -x 'FOO=a b.py'"),
        (["--rdzv_backend=c10d", "true"], "--rdzv-backend is an option of torchrun, not of"),
        (["--log-dir", "d", "true"], "Use --output-dir"),
        (["-np"], "option -np needs a value"),
        (["-np", "0", "true"], "'0' is not a whole number of ranks from 1 to 1,048,576"),
        (["-np", "-1", "true"], "'-1' is not a whole number of ranks"),
        (["-np", "two", "true"], "'two' is not a whole number of ranks"),
        (["-np", "1e9", "true"], "'1e9' is not a whole number of ranks"),
        (["-np", "", "true"], "the number of ranks is missing. Give -np N"),
        (["-np", "2"], "no command given"),
        (["-np", "2", "no-such-command"], "command 'no-such-command' not found on PATH"),
        (["-np", "2", "./no-such-command"], "command './no-such-command' not found"),
        (["-np", "2", "no_such.py"], "there is no file 'no_such.py'"),
        (["-np", "2", "/"], "'/' is a folder"),
        (["-np", "2", "-x", "HORA_TEST_UNSET", "true"], "HORA_TEST_UNSET is not set here"),
        (["-np", "2", "-x", "=1", "true"], "no variable name"),
        (["-np", "2", "--stall-abort", "soon", "true"], "'soon' is not a number of seconds"),
        (["-np", "2", "--grace-period", "nan", "true"], "'nan' is not a number of seconds"),
        (["-np", "2", "--grace-period", "-1", "true"], "'-1' is not a number of seconds"),
        (["-np", "2", "--log-level", "loud", "true"], "trace"),
        (["-np", "2", "--backend", "flat-mpi", "true"], "start with mpirun or horarun --mpi"),
        (["-H", "h1:1,h2:1", "--backend", "mpi", "true"], "--backend mpi (HORA_BACKEND) needs"),
        (["-np", "2", "--output-dir", "/proc/none", "true"], "--output-dir /proc/none"),
    ],
)
def test_usage_errors_are_explained(argv, message):
    with pytest.raises(UsageError) as caught:
        parse(argv)
    assert message in str(caught.value)


def test_every_command_of_hora_gets_a_hint():
    assert set(HORA_COMMANDS) == set(importlib.import_module("hora.cli.main")._COMMANDS)


def test_one_host_needs_no_mpi_between_hosts(monkeypatch):
    assert parse(["-np", "2", "--backend", "mpi", "true"])
    monkeypatch.setenv("HORA_BACKEND", "flat-mpi")
    assert parse(["-np", "1", "true"])


def test_usage_error_exits_with_2_and_no_traceback(launch):
    code, out, err = launch("-np", "2", "no-such-command")
    assert (code, out) == (2, [])
    assert err == "horarun: command 'no-such-command' not found on PATH\nTry 'horarun --help'.\n"


def test_a_file_that_is_not_executable_is_explained(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.sh").write_text("#!/bin/sh\n")
    with pytest.raises(UsageError, match=r"not executable \(chmod \+x job.sh"):
        parse(["-np", "1", "job.sh"])
    (tmp_path / "job.sh").chmod(0o755)
    with pytest.raises(UsageError, match=r"write \./job\.sh"):
        parse(["-np", "1", "job.sh"])
    assert list(parse(["-np", "1", "./job.sh"]).command) == ["./job.sh"]


def test_scripts_and_modules_run_with_this_python(launch, tmp_path):
    (tmp_path / "train.py").write_text("import sys; print(sys.executable, *sys.argv[1:])\n")
    expected = f"[0] {sys.executable} --lr 1"
    assert launch("-np", "1", "train.py", "--lr", "1", cwd=tmp_path)[1] == [expected]
    argv = ("-np", "1", "-m", "train", "--lr", "1")
    assert launch(*argv, cwd=tmp_path)[1] == [expected]


def test_variables_reach_the_ranks(launch):
    options = (
        "-x",
        "GIVEN=a=b",
        "-x",
        "TAKEN",
        "--stall-warning",
        "3",
        "--stall-abort",
        "4.5",
        "--start-timeout",
        "60",
        "--log-level",
        "DEBUG",
    )
    script = (
        "echo $GIVEN $TAKEN $HORA_STALL_WARNING_SECONDS $HORA_STALL_ABORT_SECONDS "
        "$HORA_START_TIMEOUT_SECONDS $HORA_LOG_LEVEL"
    )
    out = launch("-np", "1", *options, "sh", "-c", script, env={"TAKEN": "t"})[1]
    assert out == ["[0] a=b t 3 4.5 60 debug"]


def test_version_and_help(launch):
    assert launch("--version")[1] == [f"hora {hora.__version__}"]
    code, out, _ = launch("--help-all")
    assert code == 0
    text = "\n".join(out)
    for option in ("-np", "--output-dir", "--grace-period", "examples:", "timeouts"):
        assert option in text


@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_short_help_is_the_beginning_of_the_full_help_and_fits_two_screens(launch, flag):
    code, out, _ = launch(flag, env={"COLUMNS": "80"})
    full = launch("--help-all", env={"COLUMNS": "80"})[1]
    assert code == 0
    assert out[:-1] == full[: full.index("advanced options:")]
    assert len(out) <= 60
    assert out[-3].split()[0] == "--help-all"


def test_help_lists_the_common_options_first(launch):
    common, advanced = "\n".join(launch("--help-all")[1]).split("advanced options:")
    for option in ("-np", "--hosts", "--replace-gloo", "--max-restarts"):
        assert f"\n  {option} " in common.replace(",", " ")
    assert "\n  --control-plane " in advanced
    assert "--control-plane" not in common


def test_help_fits_80_columns_and_shows_defaults(launch):
    code, out, _ = launch("--help-all", env={"COLUMNS": "80"})
    assert code == 0
    assert [line for line in out if len(line) > 80] == []
    assert "(default: 30) [HORA_START_TIMEOUT_SECONDS]" in " ".join(" ".join(out).split())


def test_verbose_names_command_and_pids(launch):
    err = launch("-np", "2", "--verbose", "echo", "a b")[2]
    assert "2 × echo 'a b'" in err
    assert "rank 1 is pid " in err


def run_hora(*argv: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "hora.cli", *argv],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


def test_hora_run_is_horarun():
    done = run_hora("run", "-np", "2", "sh", "-c", "exit 7")
    assert done.returncode == 7


def test_misspelled_subcommand_gets_a_suggestion():
    done = run_hora("rnu")
    assert done.returncode == 2
    assert "unknown command 'rnu': did you mean run?" in done.stderr


@pytest.mark.torch_version
def test_hora_env_and_check_report_in_both_forms():
    import json

    report = json.loads(run_hora("env", "--json").stdout)
    assert report["hora"] == hora.__version__
    assert sys.executable in report["Python"]
    assert "Copy and paste" in run_hora("env").stdout
    report = json.loads(run_hora("check", "--json").stdout)
    assert report["machine"]["memfd"]["state"] == "ok"
    done = run_hora("check")
    assert done.returncode == (not report["usable"])


def test_the_launcher_starts_without_torch():
    code = (
        "import sys, hora.cli.main, hora.cli.check, hora.cli.environment, hora.launch.cli; "
        "sys.exit('torch' in sys.modules or 'numpy' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], env=environment(), check=False)
    assert done.returncode == 0


@pytest.mark.parametrize("by_file", [False, True])
def test_tilde_expands_to_the_home_directory(tmp_path, monkeypatch, by_file):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hosts").write_text("localhost:2")
    (tmp_path / "config.yaml").write_text("output-dir: ~/logs\nhostfile: ~/hosts\n")
    argv = (
        ["--config-file=~/config.yaml"]
        if by_file
        else ["--output-dir=~/logs", "--hostfile=~/hosts"]
    )
    spec = parse([*argv, "true"])
    assert (spec.style.directory, spec.size) == (tmp_path / "logs", 2)
    assert not (tmp_path / "~").exists()


def test_a_dry_run_shows_the_job_and_starts_nothing(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: False)
    monkeypatch.setenv("HORA_CACHE_CAPACITY", "5")
    argv = [
        "-H",
        "h1:2,h2:1",
        "--output-dir",
        f"{tmp_path}/logs",
        "--log-level=INFO",
        "-x",
        "KEY=s",
    ]
    assert parse([*argv, "--dry-run", "sh", "-c", "exit 3"]) is None
    assert capsys.readouterr().out.splitlines() == [
        "command: sh -c 'exit 3'",
        "ranks 0-1: h1",
        "rank 2: h2",
        "variable: HORA_LOG_LEVEL=info",
        "variable: KEY",
        "variable: HORA_CACHE_CAPACITY=5 (inherited)",
        f"output: {tmp_path}/logs",
    ]
    assert not (tmp_path / "logs").exists()
