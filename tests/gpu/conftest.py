"""Fixtures for the GPU tests. Every rank runs the same tests in the same order:

horarun -np 2 python -m pytest tests/gpu

The tests are skipped without a GPU. ``make test-gpu`` runs them on a real GPU, and
``make test-cuda`` on simulated ones. The latter runs every test on two ranks with NCCL, and repeats
only the tests that are marked ``depends_on_size`` or ``depends_on_backend``.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch
from hora.probes.gpus import has_cuda_plugin

HERE = Path(__file__).parent


def skip_reason() -> str:
    if not torch.cuda.is_available():
        return "PyTorch finds no GPU here"
    return "" if has_cuda_plugin() else "hora was built without the CUDA plugin"


@pytest.hookimpl(tryfirst=True)  # before -m selects by the markers
def pytest_collection_modifyitems(items):
    gpu_items = [item for item in items if HERE in item.path.parents]
    reason = skip_reason()
    for item in gpu_items:
        if reason:
            item.add_marker(pytest.mark.skip(reason=reason))
        elif ranks := item.get_closest_marker("ranks"):
            item.fixturenames.insert(0, "require_ranks")
            if ranks.args[0] != 2:
                item.add_marker(pytest.mark.depends_on_size)


def pytest_configure(config):
    config.addinivalue_line("markers", "ranks(min, max): required number of ranks; max is optional")
    config.addinivalue_line("markers", "depends_on_backend: also runs staged and between hosts")
    config.addinivalue_line("markers", "depends_on_size: also runs on 1 and on 4 ranks")


@pytest.fixture(scope="session")
def group():
    """``hora.torch``, initialized once for all tests, on this rank's GPU."""
    os.environ.setdefault("HORA_STALL_ABORT_SECONDS", "60")
    torch.set_num_threads(1)
    import hora.torch as hvd

    hvd.init()
    hvd.set_device()
    yield hvd
    torch.cuda.synchronize()
    hvd.shutdown()


@pytest.fixture
def hvd(group):
    return group


@pytest.fixture(scope="session")
def shares_gpu(group):
    """Whether NCCL considers any two ranks to share a GPU."""
    from hora.torch.distributed.nccl_groups import gpu_identity

    return len(set(group.allgather_object(gpu_identity(group.device())))) < group.size()


@pytest.fixture
def simulator():
    """The functions that control simulated GPUs. Skips the test on a real GPU."""
    return pytest.importorskip("cuda_simulator", reason="needs simulated GPUs")


@pytest.fixture
def restart(group):
    """Restarts ``hora.torch`` after a test that shuts it down or makes it fail."""
    yield
    group.shutdown()
    group.init()
    group.set_device()


@pytest.fixture(autouse=True)
def synchronize_after_test(group):
    """Synchronizes the device and the ranks after each test, so that no work carries over."""
    yield
    torch.cuda.synchronize()
    group.barrier()


@pytest.fixture
def require_ranks(group, request):
    min_ranks, *max_ranks = request.node.get_closest_marker("ranks").args
    if group.size() < min_ranks or (max_ranks and group.size() > max_ranks[0]):
        pytest.skip(
            f"needs {min_ranks} to {max_ranks[0]} ranks"
            if max_ranks
            else f"needs {min_ranks} ranks"
        )
