"""Fixtures for tests that run whole jobs."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from support.network.hosts import Hosts


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Two simulated hosts."""
    with Hosts(2, tmp_path_factory.mktemp("two")) as hosts:
        yield hosts
