"""The pytest plugins and hooks of all test folders."""

import pytest
from support.jobs.fork_server import share_servers

pytest_plugins = ["support.jobs.stderr_check", "support.suite.dependencies", "support.suite.tiers"]


def pytest_configure(config: pytest.Config) -> None:
    """Lets the workers of pytest-xdist share the fork servers."""
    if not hasattr(config, "workerinput"):  # only a worker has it
        share_servers()
