"""The NCCL library of PyTorch's wheels, without stand-ins, so that it finds no GPU."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys

import pytest

pytestmark = pytest.mark.allow_stderr("--network-interfaces has no effect")

# NCCL prefers ib0 by itself, and a prefix would also match eth00.
NETWORK = """
ip link set lo up
ip link add ib0 type veth peer name eth00 && ip link add eth0 type veth peer name spare
ip addr add 10.9.1.1/24 dev ib0 && ip addr add 10.9.2.1/24 dev eth00
ip addr add 10.9.0.1/24 dev eth0
for name in ib0 eth00 eth0 spare; do ip link set $name up; done
exec "$@"
"""

SCRIPT = """
import ctypes, os, socket, torch, hora.torch as hvd

hvd.init()
values = torch.ones(4, device=hvd.set_device())
try:
    hvd.allreduce(values)
except hvd.ResourceError as error:
    print("raised:", error)
nccl = ctypes.CDLL(os.environ["HORA_NCCL_LIBRARY"])
ids = [ctypes.create_string_buffer(128) for _ in range(2)]
assert [nccl.ncclGetUniqueId(each) for each in ids] == [0, 0] and ids[0].raw != ids[1].raw
print("ID has the address:", socket.inet_aton("10.9.0.1") in ids[0].raw)
"""


@pytest.fixture(scope="module")
def output(tmp_path_factory) -> str:
    """Runs two ranks in a network namespace of their own, because NCCL opens ports."""
    unshare = ("unshare", "--map-root-user", "--net")
    if not shutil.which("ip") or subprocess.call([*unshare, "true"]) != 0:
        pytest.skip("needs iproute2 and user namespaces")
    package = importlib.metadata.distribution("nvidia-nccl-cu13")
    logs = tmp_path_factory.mktemp("logs")
    variables = {
        "HORA_NCCL_LIBRARY": str(package.locate_file("nvidia/nccl/lib/libnccl.so.2")),
        "HORA_STALL_ABORT_SECONDS": "0",
        "NCCL_DEBUG": "INFO",
        # On stdout, the log of NCCL's bootstrap thread would split the lines of the script.
        "NCCL_DEBUG_FILE": str(logs / "nccl.%p"),
        # NCCL's search for a driver is no violation of the enclosing simulation.
        "CUDA_SIMULATOR_DIRECTORY": str(tmp_path_factory.mktemp("simulation")),
    }
    horarun = ("horarun", "-np", "2", "--network-interfaces", "10.9.0.0/24")
    result = subprocess.run(
        [*unshare, "sh", "-ec", NETWORK, "sh", *horarun, sys.executable, "-c", SCRIPT],
        env={k: v for k, v in os.environ.items() if k != "NCCL_SOCKET_IFNAME"} | variables,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "NCCL INFO" not in result.stdout
    return result.stdout + result.stderr + "".join(log.read_text() for log in logs.iterdir())


def test_library_has_the_required_symbols(output):
    """Without one of them, the ranks would stage their tensors instead of starting NCCL."""
    assert "staging" not in output and "cannot create a communicator" in output


def test_unique_id_has_the_address_of_the_selected_interface(output):
    assert "Bootstrap: Using eth0:10.9.0.1" in output
    assert output.count("ID has the address: True") == 2


def test_all_ranks_raise_the_error_of_the_failed_start(output):
    first, second = re.findall("raised: (.*)", output)
    assert first == second
    assert re.match(r"NCCL, rank [01] .*unhandled cuda error.*\(Cuda failure '.+'\)", first), first
