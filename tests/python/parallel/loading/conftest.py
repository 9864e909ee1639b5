"""Fixtures of the tests of ``parallel_loader``."""

from __future__ import annotations

import pytest


@pytest.fixture
def global_seed():
    """Is equal on all ranks, which run the same script on the same batches."""
    return 0
