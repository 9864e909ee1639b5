"""Blocking calls honor their timeout and run signal handlers while a peer is stopped."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest
from support.jobs import bare, launched
from support.jobs.bare import BARE, TORCH
from support.launchers import mpiruns

pytestmark = pytest.mark.extended

JOB = Path(__file__).with_name("stopped_peer_job.py")
SMALL = 4
LARGE = 1 << 20
OPERATORS = TORCH + "import torch, hora.torch.operations.custom_ops"


def run_job(case: str, elements: int, *options: str, **variables: str) -> None:
    path = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")])
    assert_finishes(*options, sys.executable, JOB, case, elements, PYTHONPATH=path, **variables)


def assert_finishes(*argv: object, **variables: str) -> None:
    output = launched.run("-np", 2, *argv, env=variables).output
    assert "rank 0 has finished" in output, output


@pytest.mark.parametrize(
    "case", ["timeout", "handler_calls_hora", "handler_raises", "handler_exits_in_shutdown"]
)
@pytest.mark.parametrize(
    ("backend", "elements"), [("tcp", SMALL), ("tcp", LARGE), ("flat-tcp", LARGE)]
)
def test_transfer_can_be_interrupted(case, backend, elements):
    """On one host, the backend "tcp" uses shared memory."""
    run_job(case, elements, "--backend", backend)


def test_transfer_through_gloo_can_be_interrupted():
    if not Path(bare._core.__file__).with_name("hora_gloo.so").exists():
        pytest.skip("hora_gloo.so is not built")
    run_job("timeout", LARGE, "--backend", "flat-gloo")


def test_transfer_through_mpi_can_be_interrupted(tmp_path):
    mpiruns.need_plugin("openmpi")
    path = mpiruns.path_to("openmpi", tmp_path)
    run_job("timeout", LARGE, "--mpi", "--backend", "flat-mpi", PATH=path, **mpiruns.AS_ROOT)


# Rank 1 does not make the call, and exits once rank 0 has been interrupted.
_LONE_CALL = """
import os, signal, sys, threading, time
from pathlib import Path
from hora import _core
hvd.init()
done = Path({folder!r}, "done")
if hvd.rank() == 0:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGTERM)).start()
    try:
        try:
            {call}
        except RuntimeError:  # LibTorch's form of any exception
            time.sleep(0)
    except SystemExit as exit:
        print("rank 0 has finished" if exit.code == 7 else exit)
    done.touch()
while not done.exists():
    time.sleep(0.01)
"""


@pytest.mark.parametrize(
    ("imports", "call"),
    [
        (BARE, "_core.symmetric_memory(0, 4096, 'a buffer')"),
        (OPERATORS, "torch.ops.hora.allreduce(ones(2), 'x', 1, 1.0, 1.0, 0)"),
    ],
    ids=["symmetric_memory", "operator"],
)
def test_handler_can_exit_from_a_call_that_a_peer_never_makes(tmp_path, imports, call):
    assert_finishes(
        sys.executable, "-c", imports + _LONE_CALL.format(folder=str(tmp_path), call=call)
    )


# Rank 1 never pushes, so the synchronous server does not answer rank 0.
_SERVER_CALL = """
import os, signal, sys, threading
from hora.errors import UsageError
if os.environ["RANK"] == "0":
    client = hvd.parameter_client()
    tensors = [("weight", ones(4), ones(4), (0, 1, 0, 0, 0, 0), [], 0)]
    signal.signal(signal.SIGTERM, lambda *_: client.read(tensors))
    threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGTERM)).start()
    try:
        client.exchange(0, 1, tensors)
    except UsageError as error:
        print("rank 0 has finished" if "already waiting" in str(error) else error)
"""


def test_handler_cannot_use_the_parameter_client_that_it_has_interrupted():
    assert_finishes("--servers", 1, sys.executable, "-c", BARE + _SERVER_CALL)
