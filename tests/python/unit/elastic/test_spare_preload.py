"""The modules that a spare may import before it replaces a rank."""

from __future__ import annotations

import subprocess
import sys

import pytest

SHOW = "from hora.membership.detect import preloadable_modules; print(preloadable_modules())"


@pytest.mark.parametrize(
    ("before", "expected"),
    [
        ("", ""),
        ("import os; os.environ['OTHER'] = '1'; ", ""),
        ("import os; os.environ['OMP_NUM_THREADS'] = '77'; ", "None"),
        ("import sys; sys.modules['torch'] = sys; ", "torch"),
    ],
)
def test_preloadable_modules_depend_on_imports_and_variables(before, expected):
    argv = [sys.executable, "-c", before + SHOW]
    assert (
        subprocess.run(argv, capture_output=True, text=True, check=True).stdout == f"{expected}\n"
    )
