"""Collectives on JAX arrays and tracers, on two ranks."""

from __future__ import annotations

from pathlib import Path

import pytest
from regression import HORARUN, needs, run

pytestmark = [pytest.mark.full, needs("jax")]
ARRAYS = Path(__file__).parents[1] / "parallel/operations/test_arrays.py"


def test_operations(tmp_path):
    (tmp_path / "test.py").write_text(
        f"import pytest, sys\nsys.exit(pytest.main(['-p', 'no:cacheprovider', {str(ARRAYS)!r}]))"
    )
    printed = run(HORARUN, str(tmp_path / "test.py"), tmp_path)
    assert "skipped" not in printed


@pytest.mark.timeout(400)
@pytest.mark.allow_stderr("All ranks must pass the same shape")  # JAX logs the planned error
def test_collectives_under_jit_and_grad(tmp_path):
    run(HORARUN, str(Path(__file__).with_name("jax_program.py")), tmp_path)
