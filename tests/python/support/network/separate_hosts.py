"""Emulated hosts that share no directory, and a Slurm cluster on them.

with SeparateHosts(2, tmp_path) as hosts, SlurmOnHosts(hosts, tmp_path) as slurm:
    hosts.run("h1", ["srun", "-N", "2", "hostname"], env=slurm.environment)
"""

from __future__ import annotations

import os
import pwd
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from support.jobs.waiting import wait_until
from support.network.hosts import Hosts, find_tool
from support.package.manual import ROOT

HOME = Path(pwd.getpwuid(os.geteuid()).pw_dir)
PRIVATE_DIRECTORIES = (HOME, Path("/tmp"), Path("/var/tmp"), Path("/dev/shm"))
_STAGE = Path("/mnt")  # where a host assembles its private directories


class SeparateHosts(Hosts):
    """Hosts with private, empty ``PRIVATE_DIRECTORIES``. Commands start in the home directory.

    If the software or ``folder`` is in one of these directories, the hosts can only read it.
    """

    def command(self, name: str, *argv: str) -> list[str]:
        """Returns the command that runs ``argv`` on the host."""
        target = f"--target={self._first_process[name].pid}"
        environment = ["env", "-C", str(HOME), "-u", "TMPDIR", f"HOME={HOME}"]
        return [find_tool("nsenter"), target, "--mount", "--net", "--uts", *environment, *argv]

    def _set_up(self) -> None:
        self._first_process: dict[str, subprocess.Popen[bytes]] = {}
        super()._set_up()

    def start_sshd(self, name: str) -> None:
        """Starts the host's sshd. The first call also creates the host's mount namespace."""
        if name not in self._first_process:
            script = "\n".join([*self._mount_commands(), "echo ready", "read -r line"])
            argv = super().command(name, "sh", "-ec", script)
            process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self._first_process[name] = self._stack.enter_context(process)
            assert process.stdout and process.stdout.readline(), f"cannot set up {name}"
        super().start_sshd(name)

    def _mount_commands(self) -> list[str]:
        search_paths = [*sys.path, *os.environ["PATH"].split(os.pathsep)]
        needed = {ROOT, self._folder, *map(Path, [sys.prefix, sys.base_prefix, *search_paths])}
        needed = {path for path in needed - set(PRIVATE_DIRECTORIES) if path.is_dir()}
        outermost = [path for path in sorted(needed) if needed.isdisjoint(path.parents)]
        commands = [["mount", "-t", "tmpfs", "private", _STAGE]]
        for number, directory in enumerate(PRIVATE_DIRECTORIES):
            private = _STAGE / str(number)
            commands.append(["mkdir", "-m", f"{directory.stat().st_mode & 0o7777:o}", private])
            for path in filter(lambda path: directory in path.parents, outermost):
                target = private / path.relative_to(directory)
                commands += [["mkdir", "-p", target], ["mount", "--rbind", "-r", path, target]]
        for number, directory in enumerate(PRIVATE_DIRECTORIES):
            commands.append(["mount", "--rbind", _STAGE / str(number), directory])
        return [shlex.join(map(str, command)) for command in commands]


class SlurmOnHosts(ExitStack):
    """Owns a controller on the first host, and a slurmd and a munged on every host."""

    def __init__(self, hosts: SeparateHosts, folder: Path) -> None:
        """``folder`` is the folder of ``hosts``."""
        super().__init__()
        self._hosts = hosts
        self._folder = folder
        self.environment = {"SLURM_CONF": str(folder / "slurm.conf")}

    def __enter__(self) -> SlurmOnHosts:
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def _start(self) -> None:
        hosts = self._hosts
        key = self._folder / "munge.key"
        key.touch(0o600)
        key.write_bytes(os.urandom(1024))
        Path(self.environment["SLURM_CONF"]).write_text(
            f"ClusterName=hora\nSlurmctldHost={hosts.names[0]}\nSlurmUser=root\n"
            "AuthInfo=socket=/tmp/munge.socket\nStateSaveLocation=/tmp/state\n"
            "SlurmdSpoolDir=/var/tmp\nSlurmctldPidFile=/tmp/ctld.pid\nSlurmdPidFile=/tmp/d.pid\n"
            "ProctrackType=proctrack/pgid\nSelectType=select/cons_tres\n"
            "SelectTypeParameters=CR_Core\nSlurmdParameters=config_overrides\n"
            f"NodeName={','.join(hosts.names)} CPUs=2\n"
            "PartitionName=all Nodes=ALL Default=YES\n"
        )
        # The hosts have no cgroup file system, from which slurmd would detect the version.
        (self._folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        files = [f"--{name}-file=/tmp/munge.{name}" for name in ("pid", "log", "seed")]
        for name in hosts.names:
            options = "--foreground", "--force", f"--key-file={key}", "--socket=/tmp/munge.socket"
            self._start_daemon(name, "munged", *options, *files)
            self._wait_for(name, ["ls", "/tmp/munge.socket"], "/tmp/munge.socket")
        self._start_daemon(hosts.names[0], "slurmctld", "-D")
        for name in hosts.names:
            self._start_daemon(name, "slurmd", "-D")
        self._wait_for(hosts.names[0], ["sinfo", "-h", "-o", "%D %t"], f"{len(hosts.names)} idle")

    def _start_daemon(self, host: str, program: str, *options: str) -> None:
        with (self._folder / f"{program}.{host}.log").open("w") as log:
            process = subprocess.Popen(
                self._hosts.command(host, find_tool(program), *options),
                env=os.environ | self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.callback(process.wait)
        self.callback(process.kill)

    def _wait_for(self, host: str, argv: list[str], output: str) -> None:
        wait_until(
            lambda: self._hosts.run(host, argv, env=self.environment)[1].strip() == output,
            f"{output!r} on {host} (logs are in {self._folder})",
        )
