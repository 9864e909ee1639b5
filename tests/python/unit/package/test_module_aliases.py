"""Modules that have moved can still be imported under their old paths."""

import importlib
import pickle
import subprocess
import sys

import pytest
from hora.compat.module_aliases import MOVED

TORCH_FREE = sorted(old for old in MOVED if not MOVED[old].startswith("hora.torch"))


@pytest.mark.parametrize("old", TORCH_FREE)
def test_old_name_imports_the_current_module(old):
    if old.startswith("hora.tensorflow"):
        pytest.importorskip("tensorflow")
    current = importlib.import_module(MOVED[old])
    assert importlib.import_module(old) is current
    assert current.__name__ == current.__spec__.name == MOVED[old]


def test_class_that_was_pickled_under_its_old_name_loads():
    from hora.core.ops import ReduceOp

    data = pickle.dumps(ReduceOp.SUM, protocol=0)
    old = data.replace(b"hora.core.ops", b"hora.ops")
    assert old != data
    assert pickle.loads(old) is ReduceOp.SUM


def test_torch_aliases_import_in_a_fresh_process():
    old = [name for name in MOVED if name not in TORCH_FREE]
    code = f"import importlib\nfor name in {old}: importlib.import_module(name)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_unknown_module_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"hora\.never"):
        importlib.import_module("hora.never")
