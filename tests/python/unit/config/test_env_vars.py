"""The table of HORA_* variables: completeness, generated files and parsing."""

import os
import re
from pathlib import Path

import pytest
from hora import _core
from hora.cli.check.env_vars import setting_findings
from hora.cli.main import main
from hora.config.env_vars import (
    VARIABLES,
    first_invalid_variable,
    normalize_env,
    unknown_variable_warnings,
)
from hora.config.parsers import marks_cycles
from hora.errors import UsageError
from hora.launch.cli import parse
from hora.launch.options.parser import build_parser, split_command

pytestmark = pytest.mark.torch_independent

ROOT = Path(__file__).resolve().parents[4]
TABLE = ROOT / "python/hora/config/env_vars.py"
ENGINE_VARIABLES = {name for name, variable in VARIABLES.items() if variable.in_engine}


def test_table_lists_exactly_the_variables_that_are_read():
    read = set(ENGINE_VARIABLES)  # config_test.cc checks that the engine reads these
    for folder, pattern in (("csrc/hora", "*.cc"), ("csrc/hora", "*.h"), ("python/hora", "*.py")):
        for path in (ROOT / folder).rglob(pattern):
            if path != TABLE:
                read |= set(re.findall(r'"(HORA_[A-Z_]+)"', path.read_text()))
    assert read == set(VARIABLES)


def test_hora_env_lists_every_variable(capsys):
    assert main(["env", "--variables"]) == 0
    out = capsys.readouterr().out
    assert all(out.count(f"  {name}=") == 1 for name in VARIABLES)
    assert out.startswith("Common variables:\n  HORA_REPLACE_GLOO=")


VALUES = (
    "", " ", "0", "1", " 5 ", "+5", "-0", "-5", "5_0", "\uff15", "0x5", "05", "5.0", "1e1", ".5",
    "nan", "inf", "fatal", "yes", "No",
    "off", "INFO", "01", "Mpi", "TLS", "Staged", "8192", "4 KiB",
)  # fmt: skip
PATH_VARIABLES = {name for name, variable in VARIABLES.items() if "file" in variable.values}


@pytest.mark.parametrize("value", VALUES)
def test_engine_and_hora_check_accept_the_same_values(monkeypatch, value):
    for name in sorted(ENGINE_VARIABLES - PATH_VARIABLES - {"HORA_PLUGIN_DIRECTORY"}):
        monkeypatch.setenv(name, value)
        findings = setting_findings({name: value, "HORA_PLUGIN_DIRECTORY": ""})
        normalize_env(os.environ)
        error = _core.config_error()
        wrong = [
            finding.detail
            for finding in findings
            if finding.state == "failed" and "plugin" not in finding.detail
        ]
        assert bool(wrong) == bool(error), (name, value, wrong, error)
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize("value", VALUES)
def test_mark_cycles_parses_like_other_switches(value):
    environ = {"HORA_TIMELINE_MARK_CYCLES": value}
    failed = [finding for finding in setting_findings(environ) if finding.state == "failed"]
    normalize_env(environ)
    try:
        marks_cycles(environ)
    except UsageError:
        assert failed
    else:
        assert not failed


# Flags that use Horovod's units, or check that a folder exists.
FLAGS_WITH_OWN_PARSER = {
    "--fusion-threshold-mb", "--stall-check-warning-time-seconds", "--timeline-filename",
    "--stall-check-shutdown-time-seconds", "--autotune-log-file",
}  # fmt: skip


@pytest.mark.parametrize("value", VALUES)
def test_flag_accepts_the_same_values_as_its_variable(value):
    parser = build_parser("horarun")
    flags = {flag: name for flag, name in parser.destinations().items() if name in VARIABLES}
    assert len(flags) > 20
    for flag in sorted(flags.keys() - FLAGS_WITH_OWN_PARSER):
        name = flags[flag]
        environ = {name: value}
        normalize_env(environ)
        try:
            argv, _ = split_command([flag, value], parser.options())
            assert split_command([f"{flag}={value}"], parser.options()) == (argv, [])
            given = getattr(parser.parse_args(argv), name)
        except UsageError:
            assert first_invalid_variable(environ), (flag, value)
        else:
            assert not first_invalid_variable(environ), (flag, value)
            assert given == environ.get(name), (flag, value)


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--quiet=true"], ["--quiet"]), (["--quiet=no"], []), (["--quiet="], []),
        (["--autotune=0"], ["--no-autotune"]), (["--no-stall-check=Yes"], ["--no-stall-check"]),
        (["--stall_check=false"], ["--no-stall-check"]), (["--hostfile", ""], []),
        (["--log-with-timestamp=off"], ["--log-without-timestamp"]),
    ],
)  # fmt: skip
def test_switch_flag_accepts_a_value(argv, expected):
    assert split_command([*argv, "train"], build_parser("horarun").options()) == (
        expected,
        ["train"],
    )


def test_values_are_normalized():
    environ = {
        "HORA_AUTOTUNE": "yes", "HORA_LOG_LEVEL": "INFO", "HORA_TREE_FAN_OUT": " 5 ",
        "HORA_BACKEND": "", "HORA_CACHE_CAPACITY": "many", "OTHER": " yes ",
        "HORA_NCCL_SINGLE_RANK": "0", "HORA_TIMELINE": "~/trace.json",
    }  # fmt: skip
    normalize_env(environ)
    assert environ == {
        "HORA_AUTOTUNE": "1",
        "HORA_LOG_LEVEL": "info",
        "HORA_TREE_FAN_OUT": "5",
        "HORA_CACHE_CAPACITY": "many",
        "OTHER": " yes ",
        "HORA_NCCL_SINGLE_RANK": "0",
        "HORA_TIMELINE": str(Path.home() / "trace.json"),
    }


def test_launcher_warns_about_a_misspelled_variable(monkeypatch):
    monkeypatch.setenv("HORA_FUSION_TRESHOLD_BYTES", "0")
    spec = parse(["-np", "2", "-x", "HORA_LOG_LEVL=info", "true"])
    assert (
        "HORA_FUSION_TRESHOLD_BYTES: hora has no such variable: did you mean HORA_FUS"
        in spec.warnings[0]
    )
    assert "did you mean HORA_LOG_LEVEL?" in spec.warnings[1]
    assert not unknown_variable_warnings(
        {"HORA_CUDA": "1", "HORA_SETUP_ALL": "1", "HORA_TREE_FAN_OUT": "5"}
    )


@pytest.mark.parametrize(
    ("name", "hint"),
    [
        ("HORA_STALL_SHUTDOWN_TIME_SECONDS", "did you mean HORA_STALL_ABORT_SECONDS?"),
        ("HORA_START_TIMEOUT", "did you mean HORA_START_TIMEOUT_SECONDS?"),
        ("HORA_STALL_CHECK_DISABLE", "did you mean HORA_STALL_WARNING_SECONDS=0 and HORA_"),
        ("HORA_CYCLE_TIME", "nor anything like HOROVOD_CYCLE_TIME"),
    ],
)
def test_horovod_name_with_hora_prefix_gets_a_suggestion(name, hint):
    assert hint in unknown_variable_warnings({name: "1"})[0]
    assert hint in setting_findings({name: "1"})[0].detail


def test_unwritable_timeline_is_an_error(monkeypatch, tmp_path):
    """Both ``hora check`` and ``init`` report the error, the latter before rendezvous."""
    for path in (tmp_path, tmp_path / "none" / "t.json"):
        environ = {"HORA_TIMELINE": str(path)}
        assert setting_findings(environ)[0].state == "failed"
        assert "folder" in first_invalid_variable(environ)
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    assert "may not be written" in first_invalid_variable(
        {"HORA_TIMELINE": str(tmp_path / "t.json")}
    )


def test_unwritable_autotune_log_is_only_a_warning():
    (found,) = setting_findings({"HORA_AUTOTUNE_LOG": "/nowhere/log.csv"})
    assert (found.state, "no folder" in found.detail) == ("warning", True)
