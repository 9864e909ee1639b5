"""Records the outcome of each test in the folder $TEST_RECORDS, for tools/check_executed.py."""

from __future__ import annotations

import json
import os
import uuid
from pathlib import Path

import pytest


class Recorder:
    """Writes one file per process. It maps each test to "passed", or to why it did not pass."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._outcomes: dict[str, str] = {}

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        self._outcomes[item.nodeid] = "not selected"

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            self._record(report)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self._record(report)

    def pytest_sessionfinish(self) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        (self._folder / f"{uuid.uuid4()}.json").write_text(json.dumps(self._outcomes))

    def _record(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        has_reason = report.skipped and isinstance(report.longrepr, tuple)
        outcome = report.longrepr[2].removeprefix("Skipped: ") if has_reason else report.outcome
        self._outcomes[report.nodeid] = outcome


def pytest_configure(config: pytest.Config) -> None:
    if folder := os.environ.get("TEST_RECORDS"):
        config.pluginmanager.register(Recorder(Path(folder).absolute()))
