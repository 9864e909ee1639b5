"""A private Slurm cluster on this host, with one controller and the nodes n1 and n2.

    with Slurm(tmp_path) as slurm:
        code, out, err = slurm.run("srun", "-N", "2", "-n", "4", "hostname")

All files are in one directory, and the daemons are stopped by process id. They listen on all
interfaces, so the calling thread is in a network namespace of its own while the cluster runs.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType

from support.jobs.waiting import wait_until

_TOOLS = ("munged", "slurmctld", "slurmd", "srun", "scontrol", "ip")
_CLONE_NEWNET = 0x40000000
_READY_TIMEOUT_S = 30.0


def unavailable_reason() -> str:
    """Returns why Slurm cannot run on this host, or ""."""
    if os.geteuid() != 0:
        return "Slurm's daemons need root"
    missing = [tool for tool in _TOOLS if not _find(tool)]
    if missing:
        return f"{', '.join(missing)} missing (apt-get install slurmctld slurmd slurm-client munge)"
    if subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False).returncode:
        return "cannot create a network namespace"
    return ""


class Slurm:
    """A context manager that owns the daemons and their files."""

    def __init__(self, folder: Path, proctrack: str = "pgid", settings: str = "") -> None:
        """``proctrack`` selects how Slurm finds a job's processes. ``settings`` ends slurm.conf."""
        self._proctrack = proctrack
        self._settings = settings
        self._folder = folder / "slurm"
        self._stack = ExitStack()

    def __enter__(self) -> Slurm:
        try:
            self._start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stack.close()

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point Slurm's commands to this cluster."""
        return {"SLURM_CONF": str(self._folder / "slurm.conf")}

    def run(
        self, *argv: str, limit_s: float = 90, env: dict[str, str] | None = None
    ) -> tuple[int, str, str]:
        """Runs a command and returns its exit status, stdout and stderr."""
        done = subprocess.run(
            argv,
            env={**os.environ, **self.environment, **(env or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=limit_s,
            check=False,
        )
        return done.returncode, done.stdout, done.stderr

    def wait_for_job(self, job: str, limit_s: float) -> str:
        """Returns the final state of a job. ``sbatch --wait`` polls only after 2, 10 and 42 s."""
        query = "squeue", "--noheader", "--format=%T"
        self._wait_for(f"end of job {job}", lambda: not self.run(*query)[1], limit_s)
        return self.run(*query, "--states=all", f"--jobs={job}")[1].strip()

    def _start(self) -> None:
        self._stack.enter_context(_private_network())
        folder = self._folder
        folder.mkdir(mode=0o755)
        key = folder / "munge.key"
        key.write_bytes(os.urandom(1024))
        key.chmod(0o600)
        self._write_configuration()
        self._daemon(
            "munged",
            "--foreground",
            "--force",
            f"--key-file={key}",
            f"--socket={folder}/munge.sock",
            f"--pid-file={folder}/munged.pid",
            f"--log-file={folder}/munged.log",
            f"--seed-file={folder}/munge.seed",
        )
        self._wait_for("munge's socket", (folder / "munge.sock").exists)
        self._daemon("slurmctld", "-D")
        for node in ("n1", "n2"):
            self._daemon("slurmd", "-D", "-N", node)
        self._wait_for("two idle nodes", self._is_idle)

    def _write_configuration(self) -> None:
        folder = self._folder
        host = socket.gethostname().partition(".")[0]
        ports = range(6817, 6821)
        (folder / "slurm.conf").write_text(
            f"ClusterName=hora\nSlurmctldHost={host}(127.0.0.1)\n"
            f"AuthType=auth/munge\nAuthInfo=socket={folder}/munge.sock\n"
            f"SlurmUser=root\nSlurmdUser=root\nSlurmctldPort={ports[0]}\nSlurmdPort={ports[1]}\n"
            f"StateSaveLocation={folder}/state\nSlurmdSpoolDir={folder}/spool.%n\n"
            f"SlurmctldPidFile={folder}/ctld.pid\nSlurmdPidFile={folder}/d.%n.pid\n"
            f"SlurmctldLogFile={folder}/ctld.log\nSlurmdLogFile={folder}/d.%n.log\n"
            f"ProctrackType=proctrack/{self._proctrack}\n"
            "TaskPlugin=task/none\nSelectType=select/cons_tres\n"
            "SelectTypeParameters=CR_Core\nMpiDefault=none\nReturnToService=2\n"
            "SwitchType=switch/none\nGresTypes=gpu\n"
            "JobAcctGatherType=jobacct_gather/none\nAccountingStorageType=accounting_storage/none\n"
            "SlurmdParameters=config_overrides\n"
            # With config_overrides, Slurm does not check the real number of CPUs.
            + "".join(
                f"NodeName={node} NodeHostname={host} NodeAddr=127.0.0.1 Port={port} CPUs=16 "
                "RealMemory=1000 Gres=gpu:sim:4\n"
                for node, port in zip(("n1", "n2"), ports[2:], strict=True)
            )
            + "PartitionName=debug Nodes=n1,n2 Default=YES State=UP OverSubscribe=FORCE:8\n"
            + self._settings
        )
        # Slurm accepts any device file as a GPU.
        (folder / "gres.conf").write_text(
            "Name=gpu Type=sim File=/dev/null,/dev/zero,/dev/full,/dev/random\n"
        )
        (folder / "state").mkdir()

    def _daemon(self, name: str, *argv: str) -> None:
        with (self._folder / f"{name}.out").open("a") as output:
            process = subprocess.Popen(
                [_find(name), *argv],
                env={**os.environ, **self.environment},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self._stack.callback(_stop, process)

    def _is_idle(self) -> bool:
        _, out, _ = self.run("sinfo", "-h", "-o", "%D %t", limit_s=20)
        return out.split() == ["2", "idle"]

    def _wait_for(
        self, what: str, condition: Callable[[], bool], limit_s: float = _READY_TIMEOUT_S
    ) -> None:
        try:
            wait_until(condition, what, limit_s)
        except AssertionError as error:
            logs = [path.read_text()[-2000:] for path in self._folder.glob("*.out")]
            raise AssertionError(f"{error}: {logs}") from None


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGTERM)
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _find(tool: str) -> str:
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])
    return shutil.which(tool, path=path) or ""


@contextmanager
def _private_network() -> Iterator[None]:
    """Moves this thread, and so the processes that it starts, into a new network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        assert libc.unshare(_CLONE_NEWNET) == 0, os.strerror(ctypes.get_errno())
        try:
            # Slurm cannot resolve any name on a host that has only loopback (AI_ADDRCONFIG).
            commands = (
                "link set lo up",
                "link add eth0 up type veth peer name other",
                "link set other up",
                "address add 10.77.0.1/24 dev eth0",
            )
            subprocess.run(
                [_find("ip"), "-batch", "-"],
                input="\n".join(commands) + "\n",
                text=True,
                check=True,
            )
            yield
        finally:
            assert libc.setns(original.fileno(), _CLONE_NEWNET) == 0
