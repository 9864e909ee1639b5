"""The table of HORA_* variables: all that are read, and their defaults."""

import os
import re
import sys
from pathlib import Path

import pytest
from hora import _core
from hora.cli.check.env_vars import setting_findings
from hora.cli.main import main
from hora.config.env_vars import VARIABLES, misspelt, senseless, settle, size
from hora.config.parsers import marks_cycles
from hora.errors import UsageError
from hora.launch.cli import parse
from hora.launch.options.parser import build_parser, split_command

ROOT = Path(__file__).resolve().parents[3]
TABLE = ROOT / "python/hora/config/env_vars.py"


@pytest.fixture
def write_variables(monkeypatch):
    monkeypatch.syspath_prepend(str(ROOT / "tools"))
    import write_variables

    yield write_variables
    del sys.modules["write_variables"]


def test_the_table_has_what_is_read_and_nothing_else():
    read = set()
    for folder, pattern in (("csrc/hora", "*.cc"), ("python/hora", "*.py")):
        for path in (ROOT / folder).rglob(pattern):
            if path != TABLE:
                read |= set(re.findall(r'"(HORA_[A-Z_]+)"', path.read_text()))
    assert read == set(VARIABLES)


def config_defaults():
    """{variable: default} of csrc/hora/base/config.h, where each member's comment names it."""
    text = (ROOT / "csrc/hora/base/config.h").read_text()
    text = re.sub(r"\n +// (?!HORA_)", " ", text)  # a comment's further lines
    above = re.findall(r"// (HORA_\w+)[^\n]*\n +[\w:]+ \w+(?: = ([^;]+))?;", text)
    beside = re.findall(r"^ +[\w:]+ \w+(?: = ([^;\n]+))?; +// (HORA_\w+)", text, re.MULTILINE)
    return dict(above) | {name: default for default, name in beside}


def shown(name, default):
    """A default of C++ as the table has it."""
    default = re.sub(r"std::chrono::seconds\((\d+)\)|LogLevel::k(\w+)", r"\1\2", default).lower()
    default = {"false": "0", '""': "", "": ""}.get(default, default.strip('"'))
    if name.endswith("_BYTES"):
        number, _, power = default.replace("u", "").partition(" << ")
        return size(int(number) << int(power or 0))
    return default


def test_defaults_are_those_of_the_engine():
    defaults = {name: shown(name, value) for name, value in config_defaults().items()}
    read = (ROOT / "csrc/hora/base/config.cc").read_text()
    assert set(defaults) == set(re.findall(r'"(HORA_[A-Z_]+)"', read))
    told = {name: VARIABLES[name].default for name, value in defaults.items() if value}
    assert told == {name: value for name, value in defaults.items() if value}


def test_the_page_is_that_of_the_table(write_variables):
    assert write_variables.main(["--check"]) == 0, "run: python tools/write_variables.py"


def test_hora_env_explains_them(capsys):
    assert main(["env", "--variables"]) == 0
    out = capsys.readouterr().out
    assert all(f"  {name}=" in out for name in VARIABLES)


WORDS = (
    "", " ", "0", "1", " 5 ", "+5", "-0", "-5", "5_0", "\uff15", "0x5", "05", "5.0", "1e1", ".5",
    "nan", "inf", "fatal", "yes", "No",
    "off", "INFO", "01", "Mpi", "TLS", "Staged", "8192", "4 KiB",
)  # fmt: skip
FACTS = {name for name, variable in VARIABLES.items() if "file" in variable.values}


@pytest.mark.parametrize("word", WORDS)
def test_the_engine_and_the_check_agree_on_every_word(monkeypatch, word):
    read = set(re.findall(r'"(HORA_[A-Z_]+)"', (ROOT / "csrc/hora/base/config.cc").read_text()))
    for name in sorted(read - FACTS - {"HORA_PLUGIN_DIRECTORY"}):
        monkeypatch.setenv(name, word)
        findings = setting_findings({name: word, "HORA_PLUGIN_DIRECTORY": ""})
        settle(os.environ)
        problem = _core.settings_problem()
        wrong = [
            one.detail for one in findings if one.state == "failed" and "plugin" not in one.detail
        ]
        assert bool(wrong) == bool(problem), (name, word, wrong, problem)
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize("word", WORDS)
def test_marks_of_cycles_are_a_switch_like_others(word):
    environ = {"HORA_TIMELINE_MARK_CYCLES": word}
    failed = [one for one in setting_findings(environ) if one.state == "failed"]
    settle(environ)
    try:
        marks_cycles(environ)
    except UsageError:
        assert failed
    else:
        assert not failed


# Flags in units of Horovod's, and those that look whether a folder is there.
OTHERWISE = {
    "--fusion-threshold-mb", "--stall-check-warning-time-seconds", "--timeline-filename",
    "--stall-check-shutdown-time-seconds", "--autotune-log-file",
}  # fmt: skip


@pytest.mark.parametrize("word", WORDS)
def test_a_flag_takes_what_its_variable_takes(word):
    parser = build_parser("horarun")
    flags = {flag: name for flag, name in parser.destinations().items() if name in VARIABLES}
    assert len(flags) > 20
    for flag in sorted(flags.keys() - OTHERWISE):
        name = flags[flag]
        environ = {name: word}
        settle(environ)
        try:
            words, _ = split_command([flag, word], parser.options())
            assert split_command([f"{flag}={word}"], parser.options()) == (words, [])
            given = getattr(parser.parse_args(words), name)
        except UsageError:
            assert senseless(environ), (flag, word)
        else:
            assert not senseless(environ), (flag, word)
            assert given == environ.get(name), (flag, word)


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (["--quiet=true"], ["--quiet"]), (["--quiet=no"], []), (["--quiet="], []),
        (["--autotune=0"], ["--no-autotune"]), (["--no-stall-check=Yes"], ["--no-stall-check"]),
        (["--stall_check=false"], ["--no-stall-check"]), (["--hostfile", ""], []),
        (["--log-with-timestamp=off"], ["--log-without-timestamp"]),
    ],
)  # fmt: skip
def test_a_switch_takes_a_value_as_in_a_file(words, meant):
    assert split_command([*words, "train"], build_parser("horarun").options()) == (meant, ["train"])


def test_what_people_write_becomes_what_the_engine_reads():
    environ = {
        "HORA_AUTOTUNE": "yes", "HORA_LOG_LEVEL": "INFO", "HORA_TREE_FAN_OUT": " 5 ",
        "HORA_BACKEND": "", "HORA_CACHE_CAPACITY": "many", "OTHER": " yes ", "HORA_NCCL_ALONE": "0",
        "HORA_TIMELINE": "~/trace.json",
    }  # fmt: skip
    settle(environ)
    assert environ == {
        "HORA_AUTOTUNE": "1", "HORA_LOG_LEVEL": "info", "HORA_TREE_FAN_OUT": "5",
        "HORA_CACHE_CAPACITY": "many", "OTHER": " yes ", "HORA_NCCL_ALONE": "0",
        "HORA_TIMELINE": str(Path.home() / "trace.json"),
    }  # fmt: skip


def test_a_misspelt_variable_is_told_when_a_job_starts(monkeypatch):
    monkeypatch.setenv("HORA_FUSION_TRESHOLD_BYTES", "0")
    spec = parse(["-np", "2", "-x", "HORA_LOG_LEVL=info", "true"])
    assert (
        "HORA_FUSION_TRESHOLD_BYTES: hora has no such variable: did you mean HORA_FUS"
        in spec.notes[0]
    )
    assert "did you mean HORA_LOG_LEVEL?" in spec.notes[1]
    assert not misspelt({"HORA_CUDA": "1", "HORA_SETUP_ALL": "1", "HORA_TREE_FAN_OUT": "5"})


@pytest.mark.parametrize(
    ("name", "told"),
    [
        ("HORA_STALL_SHUTDOWN_TIME_SECONDS", "did you mean HORA_STALL_ABORT_SECONDS?"),
        ("HORA_START_TIMEOUT", "did you mean HORA_START_TIMEOUT_SECONDS?"),
        ("HORA_STALL_CHECK_DISABLE", "did you mean HORA_STALL_WARNING_SECONDS=0 and HORA_"),
        ("HORA_CYCLE_TIME", "nor anything like HOROVOD_CYCLE_TIME"),
    ],
)
def test_horovods_names_with_another_beginning(name, told):
    assert told in misspelt({name: "1"})[0]
    assert told in setting_findings({name: "1"})[0].detail


def test_a_timeline_needs_a_file_that_can_be_written(monkeypatch, tmp_path):
    """``hora check`` says so, and ``init``, before the ranks have met."""
    for path in (tmp_path, tmp_path / "none" / "t.json"):
        environ = {"HORA_TIMELINE": str(path)}
        assert setting_findings(environ)[0].state == "failed"
        assert "folder" in senseless(environ)
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    assert "may not be written" in senseless({"HORA_TIMELINE": str(tmp_path / "t.json")})


def test_a_log_that_cannot_be_written_is_no_reason_to_stop():
    (found,) = setting_findings({"HORA_AUTOTUNE_LOG": "/nowhere/log.csv"})
    assert (found.state, "no folder" in found.detail) == ("warning", True)
