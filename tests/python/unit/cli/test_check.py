"""``hora check``: its report, its exit status, and its validation of variables."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import hora
import pytest
from hora.cli import check
from hora.cli.check import components, machine
from hora.cli.check.env_vars import setting_findings
from hora.cli.main import main
from hora.probes import plugins


def states(findings):
    return {finding.key: finding.state for finding in findings}


@pytest.fixture
def fake_probes(monkeypatch):
    """Replaces the version probes with a constant."""
    monkeypatch.setattr(plugins, "run_probe", lambda argv, environ=None: (0, "tool 1.2.3"))


def test_json_report_has_stable_keys(fake_probes, monkeypatch, capsys):
    monkeypatch.setenv("HORA_CACHE_CAPACITY", "10")
    code = main(["check", "--json"])
    document = json.loads(capsys.readouterr().out)
    assert document["format"] == 1
    assert code == (not document["usable"])
    sections = ["versions", "built", "found", "gpus", "machine", "network", "settings"]
    assert list(document) == ["format", "hora", "usable", *sections, "interfaces"]
    assert set(document["machine"]) == {
        "cores", "simd", "memory", "memfd", "overcommit", "dev_shm", "local_sockets", "nofile",
        "memlock", "network_threads",
    }  # fmt: skip
    assert set(document["built"]) == {
        "core",
        "torch_operators",
        "plugin_gloo",
        "plugin_mpi_ompi",
        "plugin_mpi_mpich",
        "plugin_cuda",
    }
    assert {"gpu_driver", "gpus", "torch_cuda", "nccl", "gpu_backend"} <= set(document["gpus"])
    assert set(document["settings"]["HORA_CACHE_CAPACITY"]) == {"part", "state", "detail", "advice"}
    for section in sections:
        for part in document[section].values():
            assert part["state"] in ("ok", "absent", "warning", "failed")


@pytest.mark.parametrize(
    ("version", "state", "detail"),
    [
        ("2.10.0", "warning", "need 2.11 or newer"),
        ("2.11.0", "ok", "2.11.0 (tested)"),
        ("2.16.1+cu132", "ok", "2.16.1+cu132 (tested)"),
        (
            "2.17.0.dev20270101",
            "warning",
            "is not tested; this version of hora is tested with 2.",
        ),
        ("3.0.0a0+git1234", "warning", "is not tested"),
    ],
)
def test_report_says_whether_the_release_of_pytorch_is_tested(monkeypatch, version, state, detail):
    monkeypatch.setattr(components, "package_version", lambda name: version)
    finding = components.check_torch()
    assert finding.state == state and detail in finding.detail


def test_report_shows_the_network_threads_regardless_of_omp_num_threads(monkeypatch):
    def detail():
        return {each.key: each.detail for each in machine.machine_findings()}["network_threads"]

    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.delenv("HORA_THREADS", raising=False)
    cores = max(1, int(min(len(os.sched_getaffinity(0)), machine.core_limit() or 16, 16)))
    assert detail().startswith(f"up to {cores} for one rank")
    monkeypatch.setenv("HORA_THREADS", "5")
    assert detail() == "up to 5 per rank (from HORA_THREADS)"


def test_output_is_plain_text_without_a_terminal(fake_probes, capsys):
    main(["check"])
    out = capsys.readouterr().out
    assert "This machine:" in out and "\x1b" not in out and "│" not in out


def test_missing_components_name_their_packages(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    findings = [*components.built_findings(), *components.found_findings()]
    missing = {finding.key: finding.advice for finding in findings if finding.state == "absent"}
    assert "libgloo-dev" in missing["plugin_gloo"]
    assert "libopenmpi-dev" in missing["plugin_mpi_ompi"]
    assert "libmpich-dev" in missing["plugin_mpi_mpich"]
    assert missing["mpirun_mpich"] == "apt-get install mpich"
    assert missing["ssh"] == "apt-get install openssh-client"
    assert missing["srun"] == "apt-get install slurm-client"


def test_plugin_without_its_library_reports_the_load_error(tmp_path, monkeypatch):
    (tmp_path / "hora_gloo.so").touch()
    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(plugins, "run_probe", lambda *_: (1, "libgloo.so.0: cannot open\n"))
    found = next(finding for finding in components.built_findings() if finding.key == "plugin_gloo")
    assert found.state == "absent" and found.advice == "apt-get install libgloo0"
    assert "libgloo.so.0: cannot open" in found.detail
    # The package of the library itself has another name in each release of Debian.
    (tmp_path / "hora_mpi_ompi.so").touch()
    assert components.check_plugin(plugins.PLUGINS[1]).advice == "apt-get install openmpi-bin"


def test_open_mpi_and_mpich_launchers_are_distinguished(tmp_path, monkeypatch):
    def program(name, output):
        path = tmp_path / name
        path.write_text(f"#!/bin/sh\necho '{output}'\n")
        path.chmod(0o755)

    program("mpirun", "mpirun (Open MPI) 5.0.8")
    program("mpirun.mpich", "HYDRA build details: Version: 4.0.2")
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    found = {finding.key: finding.detail for finding in components.found_findings()}
    assert found["mpirun_openmpi"] == f"5.0.8 ({tmp_path}/mpirun)"
    assert found["mpirun_mpich"] == f"4.0.2 ({tmp_path}/mpirun.mpich)"


def test_hanging_probe_times_out(monkeypatch):
    monkeypatch.setattr(plugins, "_PROBE_TIMEOUT_S", 0.05)
    assert plugins.run_probe(["sleep", "1000"])[0] == 124


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("HORA_WINDOW_BYTES", "4097"),
        ("HORA_BACKEND", "nccl"),
        ("HORA_DATA_PLANE", "plain"),
        ("HORA_GPU_BACKEND", "gloo"),
        ("HORA_GPUS_PER_RANK", "0"),
        ("HORA_PINNED_MEMORY_BYTES", "-1"),
        ("HORA_HEARTBEAT_SECONDS", "0.1"),
        ("HORA_NCCL_SINGLE_RANK", "maybe"),
        ("HORA_TREE_FAN_OUT", "8 9"),
        ("HORA_MPI", "lam"),
        ("HORA_PLUGIN_DIRECTORY", "/nowhere"),
        ("HORA_SECRET_FILE", "/nowhere"),
    ],
)
def test_invalid_value_fails(name, value):
    (found,) = setting_findings({name: value, "HOME": "/"})
    assert found.state == "failed" and name in found.advice


@pytest.mark.parametrize(
    ("backend", "state"), [("gloo", "warning"), ("flat-mpi", "failed"), ("flat-tcp", "ok")]
)
def test_backend_without_its_plugin_is_reported(tmp_path, monkeypatch, backend, state):
    monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
    (finding,) = setting_findings({"HORA_BACKEND": backend})
    assert (finding.state, backend in finding.detail) == (state, True)


def test_misspelled_variable_gets_a_suggestion():
    found = setting_findings(
        {"HORA_BACKND": "gloo", "HORA_STALL_ABORT_SECONDS": "0", "HORA_WINDOW_BYTES": "8192"}
    )
    assert [finding.state for finding in found] == ["warning", "ok", "ok"]
    assert "did you mean HORA_BACKEND?" in found[0].detail


def test_invalid_variable_gives_exit_status_1(fake_probes, monkeypatch, capsys):
    monkeypatch.setenv("HORA_CHUNK_BYTES", "many")
    assert main(["check"]) == 1
    assert "This host cannot run hora jobs until you fix: HORA_CHUNK_BYTES" in (
        capsys.readouterr().out
    )


def test_missing_core_fails_with_build_advice(fake_probes, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "hora._core", None)
    assert main(["check"]) == 1
    assert "pip install ." in capsys.readouterr().out


def test_network_finding_names_the_chosen_interface(monkeypatch):
    found, interfaces = machine.network_findings({"HORA_NETWORK_INTERFACES": "lo"})
    assert found.state == "ok" and found.detail.startswith("lo 127.0.0.1")
    assert [each["name"] for each in interfaces if each["is_chosen"]] == ["lo"]
    found, _ = machine.network_findings({"HORA_NETWORK_INTERFACES": "nothing7"})
    assert found.state == "failed" and "nothing7" in found.detail


def test_unknown_interface_fails(fake_probes, monkeypatch, capsys):
    monkeypatch.setenv("HORA_NETWORK_INTERFACES", "eth9")
    assert main(["check"]) == 1
    out = capsys.readouterr().out
    assert "until you fix: network, HORA_NETWORK_INTERFACES" in out
    assert "eth9" in out.partition("fix: correct it, or unset HORA_NETWORK_INTERFACES")[0]


def test_a_terminal_gets_a_table(monkeypatch, capsys):
    report = check.Report({"machine": [check.Finding("a", "A [b]", "absent", "not", "do")]}, [])
    check._print_table(report)
    out = capsys.readouterr().out
    assert "A [b]" in out and "→ do" in out


def test_check_does_not_import_torch():
    code = "import sys, hora.cli.check as c; c.run_checks(); sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(
    ("message", "advice"),
    [
        ("libcrypto.so.3: cannot open shared object file: No such file", "OpenSSL 3"),
        ("/lib/libssl.so.1: version `OPENSSL_3.0.0' not found", "OpenSSL 3"),
        ("No module named 'hora._core'", "pip install ."),
    ],
)
def test_core_import_error_gets_matching_advice(monkeypatch, message, advice):
    def fail(name):
        raise ImportError(message)

    monkeypatch.setattr("importlib.import_module", fail)
    assert advice in components.check_core().advice


def test_no_advice_installs_a_package_that_is_not_published():
    package = Path(hora.__file__).parent
    found = [
        path
        for path in package.rglob("*.py")
        if re.search(r"pip install [^\n]*\bhora\b", path.read_text())
    ]
    assert not found
