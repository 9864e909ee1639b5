"""Whether another process may wait for the place of this one."""

from __future__ import annotations

import subprocess
import sys

import pytest

SHOW = "from hora.membership.spare_preload import preloadable_modules; print(preloadable_modules())"


@pytest.mark.parametrize(
    ("before", "said"),
    [
        ("", ""),
        ("import os; os.environ['OTHER'] = '1'; ", ""),
        ("import os; os.environ['OMP_NUM_THREADS'] = '77'; ", "None"),
        ("import sys; sys.modules['torch'] = sys; ", "torch"),
    ],
)
def test_what_it_may_import(before, said):
    words = [sys.executable, "-c", before + SHOW]
    assert subprocess.run(words, capture_output=True, text=True, check=True).stdout == f"{said}\n"
