"""Hostfiles, discovery scripts and racks: what horarun checks and shows before a job starts."""

from __future__ import annotations

import os
import socket

import pytest
from hora.errors import UsageError
from hora.launch.cli import parse_command_line
from hora.launch.options.hosts import MAX_LIST_BYTES


@pytest.fixture
def dry_run(tmp_path, monkeypatch, capsys):
    """Returns a function that gives the lines about hosts and the notes of a dry run."""
    monkeypatch.setattr("hora.launch.options.hosts.is_this_host", lambda name: name == "localhost")
    monkeypatch.chdir(tmp_path)

    def dry_run(*options: str, hostfile: str = "") -> list[str]:
        if hostfile:
            (tmp_path / "hosts").write_text(hostfile)
            options = (*options, "--hostfile", "hosts")
        parse_command_line(["--dry-run", *options, "true"], "horarun")
        lines = capsys.readouterr().out.splitlines()
        return [line for line in lines if line.startswith(("rank", "no ranks", "note"))]

    return dry_run


@pytest.mark.parametrize(
    "text",
    [
        "n1 slots=2 rack=a:1 advertise=192.0.2.1\nn2:1 rack=7\n",
        "Host,Slots,Rack,Advertise\nn1,2,a:1,192.0.2.1\nn2,1,7,\n",
        "RACK;advertise;Rechner;Slots\na:1;192.0.2.1;n1;2\n7;;n2;1\n",
    ],
)
def test_racks_and_addresses_are_shown(dry_run, text):
    assert dry_run(hostfile=text) == [
        "ranks 0-1: n1, rack a:1, advertises 192.0.2.1",
        "rank 2: n2, rack 7",
    ]


def test_rack_of_a_table_reaches_its_host_as_text(ssh, launch, tmp_path):
    rack = "row #1 slots=9 $(echo x)"
    (tmp_path / "hosts").write_text(f'Host,Slots,Rack\none,1,"{rack}"\ntwo,1,b\n')
    code, out, err = launch("--hostfile", str(tmp_path / "hosts"), "printenv", "HORA_RACK")
    assert (code, sorted(out)) == (0, [f"[0] {rack}", "[1] b"]), err


@pytest.mark.parametrize(
    ("options", "text", "note"),
    [
        ([], "Host,Slots,GPUs,Empty\nn1,1,4,\nn2,1,8,\n", "without effect: the column 'GPUs'"),
        ([], "n1 max-slots=8\nn2 binding=core\n", "without effect: max_slots=, binding="),
        ([], "Host,Slots,Rack\nn1,1,Rack #3\nn2,1,b # new\n", ": the comment '#3' in hosts:2"),
        ([], "n1 rack=a #new\nn2 rack=row#b\n", ": the comment '#b' in hosts:2"),
        (["--racks=n1/n2"], "n1 rack=a\nn2\n", "no effect: --racks (HORA_RACKS) takes precedence"),
        ([], "localhost rack=a\n", "have no effect: all ranks are on one host"),
        ([], "localhost advertise=192.0.2.1\n", "has no effect: all ranks are on one host"),
        (["--mpi"], "n1 rack=a\nn2 rack=b\n", "Pass --racks, or set HORA_RACK on each host"),
        (["--mpi"], "n1 advertise=192.0.2.1\nn2\n", "Set HORA_ADVERTISE_ADDRESS on each host"),
        (["--slots-per-host=4"], "n1\nn2\n", "has no effect without --host-discovery-script"),
        (["--racks=n1/n3"], "n1\nn2\n", "that `hostname` prints there: n2"),
        (["--racks=n1,n2/n2"], "n1\nn2\n", "repeats the host n2. List it once"),
        (["--racks=n1, N2.example/n2"], "n1\nn2\n", "repeats the host n2. List it once"),
        (["--racks=n1,n2/n2"], "n1\nn2.example\n", "repeats the host n2.example. List it once"),
        (["--racks=n1,n20/n20"], "n1\nn2\n", "that `hostname` prints there: n2"),
        (["--racks=n1,*/*"], "n1\nn2\n", "that `hostname` prints there: n2"),
        (["--racks=measre"], "n1\nn2\n", "The value is 'measre': did you mean measure?"),
        (["--racks=measure"], "n1\nn2\n", "it needs 4 to 32 hosts, and this job has 2"),
    ],
)
def test_nothing_is_dropped_without_a_note(dry_run, tmp_path, monkeypatch, options, text, note):
    (tmp_path / "mpirun").write_text("#!/bin/sh\necho HYDRA\n")
    (tmp_path / "mpirun").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    (found,) = (line for line in dry_run(*options, hostfile=text) if line.startswith("note: "))
    assert found.endswith(note)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("n1 rack=a rack=b", "hosts:1: .* has two values for rack"),
        ("n1 slots=1 slots=2", "hosts:1: .* has two values for slots"),
        ("Host,Slots,Rack,rack\nn1,1,a,b", "hosts:1: two columns have the title 'rack'"),
        ('Host,Slots,Rack\nn1,1,"a\nb"', r"hosts:3: the rack 'a\\nb' is not a name"),
        (f"n1 rack={'a' * 129}", "hosts:1: the rack .* up to 128 bytes"),
        ("n1 advertise=192.0.2.1\nn1 advertise=192.0.2.2", "and with advertise=192.0.2.2"),
    ],
)
def test_contradictory_or_invalid_settings_are_rejected(dry_run, text, message):
    with pytest.raises(UsageError, match=message):
        dry_run(hostfile=text)


def test_dry_run_shows_the_racks_option_and_the_hosts_without_ranks(dry_run):
    racks = f"n1/{socket.gethostname()},n2"
    assert dry_run("-np", "2", "-H", "localhost,n1,n2", "--racks", racks) == [
        "rank 0: localhost, rack 002",
        "rank 1: n1, rack 001",
        "no ranks: n2, rack 002",
    ]
    with pytest.raises(UsageError, match=f"does not list the host {socket.gethostname()}"):
        dry_run("-H", "localhost,n1", "--racks", "n1/n2")


def test_host_outside_the_racks_fails_before_any_rank_starts(ssh, launch):
    code, out, err = launch("-H", "one,two", "--racks", "n1/n2", "echo", "started")
    assert (code, out) == (126, [])
    assert "hora: two: HORA_RACKS (--racks) does not list the host" in err
    own = socket.gethostname()  # the racks have the hosts' own names, not those for ssh
    assert launch("-H", "one,two", "--racks", own, "true")[0] == 0


@pytest.mark.parametrize(("hosts", "status"), [("localhost,one", 2), ("one,two", 126)])
def test_misspelled_measure_gets_a_suggestion(ssh, launch, hosts, status):
    code, _, err = launch("-H", hosts, "--racks", "measre", "true")
    assert code == status and "The value is 'measre': did you mean measure?" in err


def test_size_of_a_hostfile_is_limited(dry_run):
    assert dry_run(hostfile="n1 #".ljust(MAX_LIST_BYTES)) == ["rank 0: n1"]
    with pytest.raises(UsageError, match="--hostfile /dev/zero: larger than 1 MiB"):
        dry_run("--hostfile", "/dev/zero")


@pytest.mark.parametrize(
    ("name", "text", "command"),
    [
        ("hosts.sh", "#!/bin/sh\necho $2:2", "./hosts.sh --pool n1"),
        ("hosts.sh", "echo n1:2", "sh hosts.sh | sort"),
        ("hosts.sh", "echo n1:2", "./hosts.sh"),
        ("my $hosts; a.sh", "echo n1:2", "./my $hosts; a.sh"),
        ("hosts.sh", "echo n1:2; echo n1:2; echo n2:0", "./hosts.sh"),
        ("hosts.sh", r"printf '\357\273\277n1:2\r\n'", "./hosts.sh"),
        ("hosts.sh", "echo n1:2; (while echo; do sleep 0.1; done) 2>/dev/null &", "./hosts.sh"),
    ],
)
def test_discovery_script_runs_as_under_horovod(dry_run, tmp_path, name, text, command):
    (tmp_path / name).write_text(f"{text}\n")
    (tmp_path / name).chmod(0o755)
    assert dry_run("--max-np=8", "--host-discovery-script", command) == ["ranks 0-1: n1"]


def test_discovered_host_with_two_numbers_of_slots_causes_a_note(dry_run):
    ranks, note = dry_run("--max-np=8", "--host-discovery-script", "echo n1:3; echo n1:2")
    assert (ranks, note.rpartition(": ")[2]) == ("ranks 0-2: n1", "n1:2 beside n1:3")


def test_endless_output_of_a_discovery_script_is_rejected(dry_run):
    with pytest.raises(UsageError, match="script yes n1: its output: larger than 1 MiB"):
        dry_run("--max-np=8", "--host-discovery-script", "yes n1")


def test_running_job_keeps_its_hosts_after_endless_output(start, tmp_path):
    script = "if [ -e asked ]; then yes localhost; else touch asked; echo localhost; fi"
    rank = "until grep -q keeping log; do sleep 0.1; done"
    job = start("--min-np=1", "--host-discovery-script", script, "sh", "-c", rank, cwd=tmp_path)
    line = next(line for line in job.process.stderr if b"keeping" in line)
    assert b"its output: larger than 1 MiB, the limit for a list of hosts; keeping" in line
    (tmp_path / "log").write_bytes(line)
    assert job.end()[0] == 0


@pytest.mark.parametrize(
    "words", [["n1:1", "n2:1"], ["n1:1,", "n2:1"], ["n1", ",", "n2"], ["n1:1 n2:1"]], ids=str
)
def test_space_between_hosts_is_explained(dry_run, words):
    with pytest.raises(UsageError, match="commas"):
        dry_run("-H", *words)
