"""The garbage collector's settings in the processes of the tests."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TOOLS = Path(__file__).resolve().parents[4] / "tools"

pytestmark = pytest.mark.torch_independent

PROGRAM = """
import gc, os, gc_tuning, torch

class Model:
    def __del__(self, write=os.write):
        write(1, b"finalized")

assert gc.isenabled()
model = Model()
model.cycle = model
"""


def test_collector_pauses_for_the_import_and_still_finalizes_the_variables(tmp_path):
    (tmp_path / "torch.py").write_text("import gc\nassert not gc.isenabled()")
    env = os.environ | {"PYTHONPATH": f"{tmp_path}:{TOOLS}"}
    assert subprocess.check_output([sys.executable, "-c", PROGRAM], env=env) == b"finalized"
