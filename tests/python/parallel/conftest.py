"""Fixtures of the parallel tests. Every rank runs the same tests in the same order:

horarun -np 2 python -m pytest tests/python/parallel

Every test runs on two ranks over shared memory. ``make test-extended`` repeats only the tests that
are marked ``depends_on_size`` or ``depends_on_backend``.
"""

from __future__ import annotations

import os
import sys
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hora._internal import torch_releases
from hora.errors import HoraError

ONCE = (pytest.mark.once, pytest.mark.ranks(2), pytest.mark.cpu_only("tests the Python layer"))


def pytest_addoption(parser):
    choices = ("cpu", "cuda")
    parser.addoption("--device", default="cpu", choices=choices, help="device of the test tensors")


def device_of(config):
    return config.getoption("--device", "cpu")


@pytest.fixture(scope="session")
def group(pytestconfig):
    """``hora.torch``, initialized once for all tests."""
    # A test that fails on one rank leaves the others waiting. Shorten the default of 300 s.
    os.environ.setdefault("HORA_STALL_ABORT_SECONDS", "30")
    os.environ["HORA_SUMMARY"] = "0"  # its thread opens sockets while tests count descriptors
    torch.set_num_threads(1)
    import hora.torch as hvd

    hvd.init()
    if device_of(pytestconfig) == "cuda":
        hvd.set_device()
    yield hvd
    hvd.shutdown()


@pytest.fixture
def hvd(group):
    return group


@pytest.fixture
def global_seed(global_seed, group):
    """Differs between ranks, so that their models are equal only after a broadcast."""
    return global_seed ^ group.rank()


@pytest.fixture(scope="module")
def world(group, tmp_path_factory):
    """Initializes the default group of ``torch.distributed`` with the same ranks."""
    if torch_releases.release_of(torch.__version__) < torch_releases.OLDEST:
        pytest.skip("the torch.distributed backend needs a newer PyTorch")
    folder = group.broadcast_object(str(tmp_path_factory.mktemp("store")), 0)
    options = {"rank": group.rank(), "world_size": group.size(), "timeout": timedelta(seconds=60)}
    with pytest.MonkeyPatch.context() as patch:
        if torch.get_default_device().type == "cuda":
            # PyTorch's NCCL backend has other rules. tests/gpu covers the route to it.
            patch.setenv("HORA_GPU_BACKEND", "staged")
        dist.init_process_group("hora", init_method=f"file://{folder}/file", **options)
        yield
        dist.destroy_process_group()


@pytest.fixture(scope="module")
def gloo(world):
    """A group of all ranks on PyTorch's Gloo backend, as a reference."""
    from support.distributed.process_groups import new_gloo_group

    return new_gloo_group()


@pytest.fixture(scope="module")
def switched(world):
    """A group of all ranks that hora serves in place of Gloo."""
    from support.distributed.process_groups import new_switched_group

    return new_switched_group()


@pytest.fixture(scope="module")
def servers(group, tmp_path_factory):
    """Three parameter servers that run as threads of rank 0."""
    from hora import _core
    from hora.membership.secret_file import read_secret

    path = tmp_path_factory.mktemp("servers") / "secret"
    path.touch(mode=0o600)
    path.write_text("ab" * 32)
    secret = read_secret(path)
    key = bytes.fromhex(secret.key)
    addresses = []
    running = []
    if group.rank() == 0:
        running = [_core.ParameterServer("127.0.0.1:0", secret.job_id, key) for _ in range(3)]
        addresses = [server.address for server in running]
    os.environ["HORA_SERVERS"] = ",".join(group.broadcast_object(addresses, 0))
    os.environ["HORA_SECRET_FILE"] = str(path)
    yield
    group.barrier()
    for server in running:
        server.close()
    del os.environ["HORA_SERVERS"], os.environ["HORA_SECRET_FILE"]


@pytest.fixture(autouse=True)
def barrier_after_test(group):
    """Synchronizes the ranks after each test, so that it cannot disturb the next one.

    A test that fails on one rank ends in a stall, which fails the group. The next gets a new one.
    """
    yield
    try:
        group.barrier()
    except HoraError:
        group.shutdown()
        group.init()
        raise


@pytest.fixture
def racing_script():
    """For a test that uses a tensor during its operation. The CUDA simulator reports that race."""
    yield
    if simulator := sys.modules.get("cuda_simulator"):
        torch.cuda.synchronize()
        assert all(each.startswith("race:") for each in simulator.take_violations())


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(config, items):
    for item in items:
        if item.get_closest_marker("once") or "engine" in item.fixturenames:
            for mark in ONCE:
                item.add_marker(mark)
        only = item.get_closest_marker("cpu_only")
        if only and device_of(config) != "cpu":
            item.add_marker(pytest.mark.skip(reason=f"on the CPU only: {only.args[0]}"))
        if ranks := item.get_closest_marker("ranks"):
            item.fixturenames.insert(0, "enough_ranks")  # before fixtures that add process sets
            if ranks.args[0] > 2:
                item.add_marker(pytest.mark.depends_on_size)


def pytest_configure(config):
    if device_of(config) == "cuda":
        if not torch.cuda.is_available():
            raise pytest.UsageError("--device=cuda: PyTorch finds no GPU")
        # Modules create tensors during the collection, before the ranks connect.
        torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")) % torch.cuda.device_count())
        torch.set_default_device("cuda")  # nearly all test tensors use the default device
        os.environ["JAX_PLATFORMS"] = "cpu"  # JAX would take three quarters of the GPU's memory
    config.addinivalue_line("markers", "cpu_only(reason): not with --device=cuda")
    config.addinivalue_line("markers", "ranks(n): needs n ranks; n > 2 implies depends_on_size")
    config.addinivalue_line("markers", "depends_on_backend: also runs over the other backends")
    config.addinivalue_line("markers", "depends_on_size: also runs on 1 and on 4 ranks")
    config.addinivalue_line("markers", "once: runs on two CPU ranks only; implied by `engine`")


@pytest.fixture
def enough_ranks(group, request):
    needed = request.node.get_closest_marker("ranks").args[0]
    if group.size() < needed:
        pytest.skip(f"needs {needed} ranks")
