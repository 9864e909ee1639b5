"""Fixtures for the tests of ``hora.torch`` in one process."""

from __future__ import annotations

import gc
from importlib import import_module

import pytest


def pytest_collection_finish():
    gc.freeze()  # later collections can skip the imported modules


@pytest.fixture
def core():
    """A fake ``hora._core`` in which every other rank submits the same values as this one."""
    from fake_core import FakeCore

    return FakeCore()


@pytest.fixture
def hvd(core):
    """``hora.torch``, freshly imported on top of the fake engine and initialized."""
    from fake_core import hora_over

    with hora_over(core) as module:
        module.init()
        # Parameter verification would add an engine call. The parallel tests cover it.
        optimizers = import_module("hora.torch.optimizer.distributed_optimizer")
        optimizers.verify_same_parameters = lambda *_: None
        yield module
        core.release()
        module.shutdown()
