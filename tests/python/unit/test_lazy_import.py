import subprocess
import sys

import hora
import pytest

FRAMEWORKS = "torch", "numpy", "jax", "tensorflow", "keras"


def test_hora_imports_no_framework():
    script = (
        "import sys, hora; hora.init(); hora.barrier; hora.Sum; print(hora.size());"
        f"sys.exit(str([name for name in {FRAMEWORKS} if name in sys.modules] or ''))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], check=False, capture_output=True, text=True, timeout=60
    )
    assert (done.stdout, done.stderr.strip()) == ("1\n", "")


def test_every_name_is_there():
    for name in hora.__all__:
        assert getattr(hora, name) is not None
    with pytest.raises(AttributeError, match="no attribute 'allreduces'"):
        _ = hora.allreduces
