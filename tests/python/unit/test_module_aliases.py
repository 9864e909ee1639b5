"""Modules that have moved since 0.1 are found under their old names, too."""

import importlib
import pickle
import subprocess
import sys

import pytest
from hora.moved import MOVED

TORCH_FREE = sorted(old for old in MOVED if not old.startswith("hora.torch"))


@pytest.mark.parametrize("old", TORCH_FREE)
def test_old_name_is_the_module_of_today(old):
    today = importlib.import_module(MOVED[old])
    assert importlib.import_module(old) is today
    assert today.__name__ == today.__spec__.name == MOVED[old]


def test_class_that_was_pickled_under_its_old_name_loads():
    from hora.membership.place import Position

    position = Position(1, 2, 1, 2, "slurm", "--distribution")
    document = pickle.dumps(position, protocol=0)
    old = document.replace(b"hora.membership.place", b"hora.starters.place")
    assert old != document
    assert pickle.loads(old) == position


def test_old_modules_of_torch_import_first():
    old = [name for name in MOVED if name.startswith("hora.torch")]
    code = f"import importlib\nfor name in {old}: importlib.import_module(name)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_what_has_never_been_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"hora\.never"):
        importlib.import_module("hora.never")
