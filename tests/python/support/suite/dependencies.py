"""Fails a test that is skipped for lack of a dependency that its stage of CI has installed.

The variable TEST_INSTALLED lists the installed groups of dependencies, separated by spaces. Other
reasons for a skip, such as missing hardware or another release of PyTorch, are always allowed.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator
from typing import TypeVar

import pytest

Report = TypeVar("Report", pytest.CollectReport, pytest.TestReport)

# For each group: the command that installs it, and the reasons for a skip that report its absence.
GROUPS = {
    "setup": (
        "HORA_SETUP_ALL=1 make -B setup install",
        r"missing \((apt-get install|tools/setup_system\.sh)|mpirun\S* is missing|PyPI's \w+ is not"
        r"|hora_\S+ is not built|built without Gloo|Java is not installed|scikit-learn"
        r"|needs (clang|matplotlib|nftables|strace)"
        r"|No module named '(PIL|joblib|prometheus_client|safetensors|sklearn|torch|torchdata|uv)'",
    ),
    "frameworks": ("make test-ecosystem", r"(?<!Java) is not installed|No module named"),
    "simulator": ("make test-cuda", r"finds no GPU|without the CUDA plugin|needs simulated GPUs"),
}


def fail_if_dependency_is_missing(report: Report) -> Report:
    """Turns the report of a skip into a failure if its reason names an installed dependency."""
    if report.skipped and isinstance(report.longrepr, tuple):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        for group in os.environ.get("TEST_INSTALLED", "").split():
            command, pattern = GROUPS[group]
            if re.search(pattern, reason):
                report.outcome = "failed"
                report.longrepr = f"must not be skipped: {reason}. `{command}` must install that"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return fail_if_dependency_is_missing((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return fail_if_dependency_is_missing((yield))
