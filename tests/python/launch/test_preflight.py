"""The checks before a multi-host job: all errors are reported together, and no rank starts."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from pathlib import Path

import psutil
import pytest
from hora.launch.options.hosts import is_this_host, read_hosts
from hora.launch.options.job_spec import SshOptions
from support.jobs.launched import launcher_processes, wait_until_gone
from support.jobs.waiting import wait_until

FAILURES = {
    "refused": "refused: ssh exit 255: ssh: connect to host refused port 22: Connection refused",
    "denied": "denied: ssh exit 255: me@denied: Permission denied (publickey).",
    "keyless": "keyless: ssh exit 255: me@keyless: Permission denied (publickey). "
    "(Warning: Identity file k not accessible: ",
    "unknown": "unknown: ssh exit 255: ssh: Could not resolve hostname unknown",
    "changed": "changed: ssh exit 255: Host key verification failed. (log in once manually, add "
    "its key to known_hosts, or accept the keys of unknown hosts with --ssh-option "
    "StrictHostKeyChecking=accept-new)",
    "old": "old: hora 0.0.1 is installed there, but ",
    "garbles": "garbles: the agent's output is garbled: '{\"kind\": Killed' instead of a message",
    "nonsense": "nonsense: the agent's output is garbled: an invalid message",
    "halfway": "halfway: ssh exit 255: Connection to halfway closed by remote host.",
}


@pytest.mark.parametrize("host", FAILURES)
def test_unusable_host_is_reported(ssh, launch, host, tmp_path):
    argv = ("-H", f"one:1,{host}:1", "sh", "-c", f"touch {tmp_path}/started")
    code, out, err = launch(*argv)
    assert (code, out) == (126, [])
    assert f"hora: {FAILURES[host]}" in err
    assert "Traceback" not in err
    assert not (tmp_path / "started").exists()


def test_wait_for_hosts_tolerates_late_dns_and_sshd(ssh, launch):
    code, out, err = launch("-H", "one:1,late:1", "--wait-for-hosts", "60", "echo", "started")
    assert (code, len(out)) == (0, 2), err
    assert err.count("hora: waiting for late: ssh: Could not resolve hostname") == 1


def test_host_that_fails_after_the_wait_is_reported(ssh, launch):
    code, _, err = launch("-H", "one:1,refused:1", "--wait-for-hosts", "0.2", "true")
    assert code == 126
    assert f"hora: {FAILURES['refused']}" in err


def test_errors_of_all_hosts_are_reported_together(ssh, launch):
    code, _, err = launch("-H", ",".join(["one", *FAILURES]), "true")
    assert code == 126
    for failure in FAILURES.values():
        assert failure in err


def test_unresponsive_hosts_time_out(ssh, launch):
    """ssh times out on a hung sshd. horarun times out, later, on a hung login."""
    begin = time.monotonic()
    argv = ("-H", "one,hangs,dozes,refused", "--connect-timeout", "0.1", "true")
    code, _, err = launch(*argv)
    assert 6 < time.monotonic() - begin < 30
    assert code == 126
    assert "hangs: ssh exit 255: Connection timed out during banner exchange" in err
    assert "dozes: no answer from hora there within 6.1 s (--connect-timeout 0.1, and 6 for" in err
    assert FAILURES["refused"] in err


def test_default_connect_and_login_timeouts(ssh, launch):
    assert launch("-H", "one", "true")[0] == 0
    assert "ConnectTimeout=30" in ssh.calls()[0]
    assert SshOptions().hello_timeout_s == 36
    assert launch("-H", "one", "--start-timeout", "90", "true")[0] == 0
    assert "ConnectTimeout=90" in ssh.calls()[1]


def test_two_names_of_one_host_are_rejected(ssh, launch, tmp_path):
    """The name "again" is an ssh alias of this machine."""
    argv = ("-H", "localhost:1,again:2,two:1", "sh", "-c", f"touch {tmp_path}/started")
    code, _, err = launch(*argv)
    assert code == 126
    assert "hora: again: this is the same host as localhost: name it once" in err
    assert "with all its slots (localhost:3)" in err
    assert not (tmp_path / "started").exists()


def test_missing_remote_interpreter_is_reported(ssh, launch):
    code, _, err = launch("-H", "one", "--remote-python", "/no/python", "true")
    assert code == 126
    assert "one: ssh exit 127: " in err and "/no/python" in err
    code, _, err = launch("-H", "one", "--remote-python", "/usr/bin/true", "true")
    assert "one: ssh exit 0" in err


def test_missing_remote_hora_is_reported(ssh, launch, tmp_path):
    bare_python = tmp_path / "python"
    bare_python.write_text(
        f"#!/bin/sh\nexec {sys.executable} -S -c 'import hora.launch.remote.agent'\n"
    )
    bare_python.chmod(0o755)
    _, _, err = launch("-H", "one", "--remote-python", str(bare_python), "true")
    assert "one: ssh exit 1: ModuleNotFoundError: No module named 'hora'" in err
    assert "--remote-python" in err


def test_unknown_interface_is_reported(ssh, launch):
    argv = ("-H", "one,two", "--network-interfaces", "nope0", "true")
    code, _, err = launch(*argv)
    assert code == 126
    assert "nope0" in err and "lo" in err


def test_missing_ssh_is_reported(launch, monkeypatch, tmp_path):
    (tmp_path / "true").symlink_to("/bin/true")
    monkeypatch.setenv("PATH", str(tmp_path))
    code, _, err = launch("-H", "one:1,two:1", "true")
    assert code == 126
    assert "one: ssh cannot be started: No such file or directory" in err


def test_script_missing_on_the_remote_host_is_reported(ssh, start, tmp_path):
    """The script is deleted while ssh connects, so only the agent's check can notice it."""
    folder = tmp_path / "work"
    folder.mkdir()
    (folder / "train.py").write_text("")
    go = tmp_path / "go"
    os.mkfifo(go)
    slow = ssh.folder / "ssh"
    slow.rename(ssh.folder / "real")
    slow.write_text(f'#!/bin/sh\nread line < {go}\nexec {ssh.folder}/real "$@"\n')
    slow.chmod(0o755)
    job = start("-H", "one:1", "train.py", cwd=folder)
    with go.open("w") as gate:
        (folder / "train.py").unlink()
        gate.write("\n")
    code, err = job.end()
    assert code == 126
    assert f"one: there is no file 'train.py' (looked in {folder})" in err


def test_interrupt_while_connecting_leaves_no_process(ssh, start):
    job = start("-H", "hangs,one", "--connect-timeout", "900", "true")
    wait_until(lambda: len(ssh.calls()) >= 2, "two calls of ssh")
    launcher = launcher_processes(job.process.pid)
    children = Path(f"/proc/{launcher[1]}/task/{launcher[1]}/children").read_text().split()
    job.process.send_signal(signal.SIGINT)
    assert job.end()[0] == 128 + signal.SIGINT
    wait_until_gone([*launcher, *map(int, children)])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a:2,b:3", [("a", 2), ("b", 3)]),
        ("a,b", [("a", 1), ("b", 1)]),
        ("a:1, b:2, a:3", [("a", 4), ("b", 2)]),
        ("me@a.example:2", [("me@a.example", 2)]),
        ("[fe80::1]:2,[fe80::1%eth0]", [("[fe80::1]", 2), ("[fe80::1%eth0]", 1)]),
    ],
)
def test_host_list_is_parsed(text, expected):
    assert [(host.name, host.slots) for host in read_hosts(text, None)] == expected


def test_local_names_and_addresses_are_recognized():
    own = [info.address for infos in psutil.net_if_addrs().values() for info in infos]
    numbers = [address for address in own if "." in address]
    for name in ("localhost", "127.0.0.1", "127.3.2.1", "[::1]", socket.gethostname(), *numbers):
        assert is_this_host(name), name
    for name in ("192.0.2.99", "me@localhost", "no-such-host.invalid", "[fe80::99%lo]"):
        assert not is_this_host(name), name
