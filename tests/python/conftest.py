"""Fixtures for the tests of ``hora.torch`` in one process."""

from __future__ import annotations

import gc
from importlib import import_module

import pytest


def pytest_collection_finish():
    gc.freeze()  # what was imported stays: no collection needs to look at it again


@pytest.fixture
def core():
    """A fake engine in place of ``hora._core``; every other rank submits what this one does."""
    from fake_core import FakeCore

    return FakeCore()


@pytest.fixture
def hvd(core):
    """``hora.torch``, freshly imported over the fake engine and initialised."""
    from fake_core import hora_over

    with hora_over(core) as module:
        module.init()
        # It would be a call of its own; tests on several ranks look at what it does.
        optimizers = import_module("hora.torch.optimizer.distributed_optimizer")
        optimizers.verify_same_parameters = lambda *_: None
        yield module
        core.release()
        module.shutdown()
