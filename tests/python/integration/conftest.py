"""Fixtures for tests that run whole jobs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from hosts import Hosts, unavailable_reason


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Two simulated hosts. Skips the test if this machine cannot create them."""
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Hosts(2, tmp_path_factory.mktemp("two")) as hosts:
        yield hosts
