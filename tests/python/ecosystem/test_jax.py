"""Runs the array tests on two ranks and checks that their JAX cases are not skipped."""

from __future__ import annotations

from pathlib import Path

from regression import HORARUN, needs, run

pytestmark = needs("jax")
ARRAYS = Path(__file__).parents[1] / "parallel" / "test_parallel_arrays.py"


def test_operations(tmp_path):
    (tmp_path / "test.py").write_text(
        f"import pytest, sys\nsys.exit(pytest.main(['-p', 'no:cacheprovider', {str(ARRAYS)!r}]))"
    )
    printed = run(HORARUN, str(tmp_path / "test.py"), tmp_path)
    assert "skipped" not in printed
