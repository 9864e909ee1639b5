"""Fixtures for the tests of ``hora.torch``. parallel/conftest.py overrides ``hvd``."""

from __future__ import annotations

import gc
import multiprocessing
import random
import sys
import zlib

import pytest


def pytest_configure():
    # From Python 3.14, each DataLoader worker would otherwise import PyTorch again.
    multiprocessing.set_forkserver_preload(["pytest", "hora.torch", "torch._dynamo"])


def pytest_collection_finish():
    gc.freeze()  # later collections can skip the imported modules


@pytest.fixture
def global_seed(request):
    return zlib.crc32(request.node.name.encode())


@pytest.fixture(autouse=True)
def seed_global_generators(global_seed):
    """Gives a test the same random numbers in every run and in any order of the tests."""
    random.seed(global_seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(global_seed)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(global_seed)


@pytest.fixture
def hvd():
    """``hora.torch``, initialized as a group of one rank."""
    import hora.torch as hvd

    hvd.init()
    yield hvd
    hvd.shutdown()


@pytest.fixture
def engine(hvd):
    """An ``EngineSpy`` on a restarted group, which has no process sets and numbers names from 0."""
    from hora.core.ops import SequenceCounter
    from support.operations.engine_spy import spy_on_engine

    def restart():
        hvd.barrier()
        hvd.shutdown()
        hvd.init()

    for counter in SequenceCounter._all:
        counter._saved.clear()  # an earlier elastic run has saved its values
    restart()
    with spy_on_engine() as spy:
        yield spy
    restart()


@pytest.fixture
def set_topology(hvd, monkeypatch):
    """Returns a function that makes ``rank()`` and ``size()`` return the given values."""
    from hora import _core

    def set_topology(rank, size):
        topology = _core.Topology(rank, size, rank, size, 0, 1)
        monkeypatch.setattr(_core, "topology", lambda: topology)
        monkeypatch.setattr("hora.runtime.current_topology", lambda: topology)

    return set_topology
