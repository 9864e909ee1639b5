"""``--config-file``: horovodrun's sections, flag names as keys, and errors with line numbers."""

from __future__ import annotations

import os
import unicodedata

import pytest
from hora.config.parsers import STALL_CHECKS_DISABLED
from hora.errors import UsageError
from hora.launch.cli import parse
from support.jobs import launched

HOROVOD_SETTINGS = """\
verbose: true
controller: gloo
params:
  fusion_threshold_mb: 32
  cycle_time_ms: 5
  cache_capacity: 2048
  hierarchical_allreduce: true
autotune:
  enabled: true
  log_file: horovod_autotune_log.txt
  warmup_samples: 5
  steps_per_sample: 20
  bayes_opt_max_samples: 50
  gaussian_process_noise: 0.9
timeline:
  filename: horovod_timeline.json
  mark_cycles: true
stall_check:
  enabled: no
  warning_time_seconds: 120
  shutdown_time_seconds: 240
library_options:
  mpi_threads_disable: true
  num_nccl_streams: 2
  thread_affinity: 1
  gloo_timeout_seconds: 60
logging:
  level: INFO
  with_timestamp: false
"""


@pytest.fixture
def job(tmp_path):
    """Parses a command line with this text as the configuration file."""

    def job(text: str, *argv: str):
        path = tmp_path / "config.yaml"
        path.write_text(text, encoding="utf-8")
        return parse(["--config-file", str(path), *argv, "true"])

    return job


def test_every_key_of_the_horovod_sections_is_accepted(job):
    spec = job(HOROVOD_SETTINGS, "-np", "2")
    assert spec.verbose
    assert spec.settings == STALL_CHECKS_DISABLED | {
        "HORA_FUSION_THRESHOLD_BYTES": str(32 << 20),
        "HORA_CACHE_CAPACITY": "2048",
        "HORA_AUTOTUNE": "1",
        "HORA_AUTOTUNE_LOG": "horovod_autotune_log.txt",
        "HORA_AUTOTUNE_WARMUP_SAMPLES": "5",
        "HORA_AUTOTUNE_STEPS_PER_SAMPLE": "20",
        "HORA_AUTOTUNE_MAX_SAMPLES": "50",
        "HORA_TIMELINE": "horovod_timeline.json",
        "HORA_TIMELINE_MARK_CYCLES": "1",
        "HORA_LOG_LEVEL": "info",
    }
    assert len(spec.warnings) == len(
        ["gloo", "cycle", "hierarchical", "noise", "MPI", "NCCL", "affinity", "gloo timeout"]
    )


def test_flag_names_are_accepted_as_keys(job, tmp_path):
    text = "num_proc: 3\nstart-timeout: 90\nx: [A=1, B=2]\nquiet: no\noutput_dir: "
    spec = job(f"{text}{tmp_path}/logs\n")
    assert (spec.size, spec.style.quiet) == (3, False)
    assert spec.settings == {"HORA_START_TIMEOUT_SECONDS": "90", "A": "1", "B": "2"}
    assert spec.style.directory == tmp_path / "logs"


def test_hosts_are_read_and_can_be_overridden(job, tmp_path, monkeypatch):
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: False)
    text = (
        "hosts: [h1:2, h2]\nssh-port: 2222\nssh_option: [A=b, C=d]\nconnect-timeout: 9\n"
        "network-interfaces: [eth0, 10.0.0.0/8]\nenv: [X=1]\n"
    )
    spec = job(text)
    assert [(host.name, host.slots) for host in spec.cluster.hosts] == [("h1", 2), ("h2", 1)]
    assert (spec.cluster.ssh.port, spec.cluster.ssh.options) == (2222, ("A=b", "C=d"))
    assert spec.cluster.ssh.connect_timeout_s == 9
    assert spec.settings == {"HORA_NETWORK_INTERFACES": "eth0,10.0.0.0/8", "X": "1"}
    assert job(text, "-H", "h3:4").layout.sizes == (4,)
    (tmp_path / "hostfile").write_text("h4 slots=5\n")
    assert job(text, "--hostfile", str(tmp_path / "hostfile")).size == 5


def test_flags_override_the_environment_which_overrides_the_file(job, monkeypatch):
    text = "np: 2\nparams: {cache_capacity: 1}\nlogging: {level: info}\n"
    assert job(text).settings == {"HORA_CACHE_CAPACITY": "1", "HORA_LOG_LEVEL": "info"}
    monkeypatch.setenv("HORA_CACHE_CAPACITY", "2")
    assert job(text).settings == {"HORA_LOG_LEVEL": "info"}
    spec = job(text, "-np", "4", "--cache-capacity", "3", "--log-level", "debug")
    assert spec.settings == {"HORA_CACHE_CAPACITY": "3", "HORA_LOG_LEVEL": "debug"}
    assert spec.size == 4
    monkeypatch.delenv("HORA_CACHE_CAPACITY")
    monkeypatch.setenv("HOROVOD_CACHE_CAPACITY", "5")
    assert job(text, "--horovod").settings["HORA_CACHE_CAPACITY"] == "5"


def test_false_switches_and_empty_sections(job):
    text = "np: 1\nautotune: {enabled: false}\nstall_check:\nlogging: {with_timestamp: yes}\n"
    spec = job(text)
    assert spec.settings == {"HORA_AUTOTUNE": "0"}
    assert "--log-with-timestamp has no effect" in spec.warnings[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("parames:\n", "config.yaml:1: unknown key parames: did you mean params?"),
        ("np: 2\nparams:\n  cash_capacity: 1\n", ":3: params has no key cash_capacity: did you"),
        ("params:\n\n  cache_capacity: many\n", ":3: argument --cache-capacity: 'many' is not"),
        ("params: {cache_capacity: -1}\n", "'-1' is not a whole number"),
        ("autotune:\n  enabled: 7\n", ":2: autotune: '7' is not true or false"),
        ("timeline: [a\n", "not YAML"),
        ("- np\n", ":1: expected lines of the form 'key: value'"),
        ("controller: smoke\n", ":1: controller: 'smoke' is not one of gloo, mpi, jsrun"),
        ("config_file: other.yaml\n", "a configuration file cannot name another one"),
        ("params: 3\n", ":1: params is a section with the keys fusion_threshold_mb, cycle"),
        ("np: {a: 1}\n", ":1: expected a single value"),
    ],
)
def test_errors_name_the_file_and_the_line(job, text, message):
    with pytest.raises(UsageError) as caught:
        job(text, "-np", "2")
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("np:_2\nquiet: true\n", 1),
        ("np:_2\n", 1),
        ("# a_title\nparams:\n__cache-capacity: 1\n", 3),
        ("np: 2\nenv: {SEED:_1}\n", 2),
    ],
)
@pytest.mark.parametrize("name", ["no-break space", "narrow no-break space"])
def test_error_names_an_invisible_character_and_its_line(job, text, line, name):
    with pytest.raises(UsageError, match=rf"line {line} has the character U\+\w+ \({name}\)"):
        job(text.replace("_", unicodedata.lookup(name)))


def test_env_accepts_a_mapping(job, monkeypatch):
    monkeypatch.setenv("KEPT", "current")
    text = "np: 1\nenv:\n  SEED: 01\n  lower_case: a=b\n  EMPTY: ''\n  FLAG: yes\n  KEPT:\n"
    expected = {"SEED": "01", "lower_case": "a=b", "EMPTY": "", "FLAG": "yes", "KEPT": "current"}
    assert job(text).settings == expected
    with pytest.raises(UsageError, match="invalid name 'SEED=1'; write NAME: VALUE"):
        job("np: 1\nenv: {SEED=1}\n")


def test_missing_file_is_reported():
    with pytest.raises(UsageError, match="--config-file /no/such: No such file"):
        parse(["--config-file", "/no/such", "-np", "2", "true"])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("np: 2\nverbose: true\nnp: 3\n", "config.yaml:3: duplicate key np"),
        (
            "params:\n  cache_capacity: 1\n  cache_capacity: 2\n",
            "config.yaml:3: duplicate key cache_capacity",
        ),
        ("num-proc: 2\nnum_proc: 3\n", "config.yaml:2: duplicate key num_proc"),
        ("num_proc: 2\nnp: 3\n", "config.yaml:2: np sets the same as num_proc"),
        (
            "log-level: info\nlogging:\n  level: off\n",
            "config.yaml:3: level sets the same as log-l",
        ),
        ("controller: [gloo]\n", "config.yaml:1: expected a single value"),
        ("? [np]\n: 2\n", "config.yaml:1: expected a single value"),
    ],
)
def test_duplicate_and_malformed_keys_are_rejected(job, text, message):
    with pytest.raises(UsageError, match=message):
        job(text, "-np", "2")


def test_switches_accept_all_boolean_spellings(job):
    for value in ("yes", "1", '"true"', "On"):
        assert job(f"np: 1\nautotune: {{enabled: {value}}}\n").settings == {"HORA_AUTOTUNE": "1"}


@pytest.mark.parametrize("text", ["[" * 5000 + "]" * 5000, "{a: " * 5000 + "}" * 5000])
def test_deep_nesting_is_reported_in_one_line(tmp_path, text):
    (path := tmp_path / "deep.yaml").write_text(f"env: {text}")
    with pytest.raises(UsageError, match=r"^--config-file \S+: the file is nested too deeply.*$"):
        parse(["-np", "2", "--config-file", str(path), "true"])


def test_accented_values_work_under_an_ascii_locale(tmp_path):
    (tmp_path / "job.yaml").write_bytes("env: NAME=café\noutput-dir: résultats\n".encode())
    ascii_locale = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    options = ["-np", "1", "--config-file", "job.yaml"]
    launched.run(*options, "printenv", "NAME", cwd=tmp_path, env=ascii_locale)
    output = os.path.join(os.fsencode(tmp_path), "résultats/rank.0/stdout".encode())
    with open(output, "rb") as file:
        assert file.read() == "café\n".encode()
