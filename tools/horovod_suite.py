"""Runs Horovod's tests against hora, through ``horarun --horovod``.

    git clone https://github.com/horovod/horovod
    pip install mock packaging parameterized
    python tools/horovod_suite.py ./horovod -np 2
    python tools/horovod_suite.py ./horovod -np 2 --framework tensorflow      (needs tf-keras)

The tests run from the checkout; this repository contains none of them. Prints the passed, failed
and skipped tests of every rank, with reasons. Exits with status 1 if a test failed on any rank.
"""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

# The tests try every optimizer on parameters of any shape, but Muon accepts only matrices.
_WITHOUT_MUON = """
import torch

def _subclasses():
    return [c for c in type.__subclasses__(torch.optim.Optimizer) if c.__name__ != "Muon"]

torch.optim.Optimizer.__subclasses__ = _subclasses
"""
# Horovod's GPU kernels round a scale factor to float16 for float16 tensors. hora scales in float32
# on every device, which the tests expect under HOROVOD_MIXED_INSTALL. Some tests select no GPU, so
# a rank would use GPU 0 in addition to its own.
_ON_GPUS = """
import contextlib, os, pytest

@pytest.fixture(autouse=torch.cuda.is_available())
def _on_gpus(request, monkeypatch):
    name = request.node.name
    if name.endswith("scale"):
        monkeypatch.setenv("HOROVOD_MIXED_INSTALL", "1")
    if name.endswith("product") and int(os.environ["WORLD_SIZE"]) > 3:
        pytest.skip("a partial product overflows in float16, and a later zero makes it NaN")
    selects = "_horovod_" not in name or "_gpu" in name
    with torch.cuda.device(int(os.environ["LOCAL_RANK"])) if selects else contextlib.nullcontext():
        yield
"""
# One test compares a float16 error with 1e-8, which NumPy 2 rounds to 0.
_COMPARE_IN_FLOAT64 = """
import tensorflow as tf

_assert_less = tf.test.TestCase.assertLess
tf.test.TestCase.assertLess = lambda self, a, *args: _assert_less(self, float(a), *args)
"""
# The TensorFlow tests run twice: in a TensorFlow 1 session, which is slow, and eagerly.
_WITHOUT_SESSIONS = """
from tensorflow.python.framework import test_util

test_util.run_all_in_graph_and_eager_modes = lambda cls: cls
"""
# The files of each framework, which run in one job. The first TensorFlow file expects that no
# process set exists yet.
_FILES = {
    "torch": ["test_torch.py"],
    "tensorflow": [
        "test_tensorflow_process_sets_dynamic.py",
        "test_tensorflow.py",
        "test_tensorflow_process_sets.py",
        "test_tensorflow2_keras.py",
        "test_tensorflow2_keras_process_sets.py",
    ],
}
# The tests that are not run, by prefix, with the reason. Tests that need a GPU skip themselves.
_EXCEPTIONS = {
    "torch": {},
    "tensorflow": {
        "test_tensorflow.py::TensorFlowTests::test_horovod_broadcast_graph_mode": (
            "calls broadcast_global_variables in a TensorFlow 1 session"
        ),
        "test_tensorflow.py::TensorFlowTests::test_local_gradient_aggregation": (
            "uses a TensorFlow 1 optimizer in a session, as does its variant with sparse gradients"
        ),
        "test_tensorflow_process_sets.py::TensorFlowProcessSetsTests::test_legacy_Distributed": (
            "uses a TensorFlow 1 optimizer in a session"
        ),
    },
}
_SUMMARY = re.compile(r"^(?:SUB)?(PASSED|FAILED|ERROR|SKIPPED)\s*(.*)$", re.MULTILINE)


def main() -> int:
    """Runs the suite once and prints the outcome of every rank."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n", maxsplit=1)[0])
    parser.add_argument("checkout", type=Path, help="a checkout of Horovod")
    parser.add_argument("--framework", choices=_FILES, default="torch", help="(default torch)")
    parser.add_argument("-np", type=int, default=2, metavar="N", help="ranks (default 2)")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="passed to pytest")
    parser.add_argument(
        "--sessions", action="store_true", help="also run the TensorFlow tests in sessions"
    )
    arguments = parser.parse_args()
    suite = arguments.checkout / "test" / "parallel"
    if not suite.is_dir():
        parser.error(f"{arguments.checkout} is not a checkout of Horovod: it has no {suite}")
    with tempfile.TemporaryDirectory() as folder:
        return _run(suite.resolve(), Path(folder), arguments)


def _run(suite: Path, folder: Path, arguments: argparse.Namespace) -> int:
    framework = arguments.framework
    ranks = arguments.np
    expression = arguments.k
    options = [f"--deselect={test}" for test in _EXCEPTIONS[framework]]
    options += ["-k", expression] if expression else []
    path = os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    environment.setdefault("HORA_STALL_ABORT_SECONDS", "60")
    plugin = _WITHOUT_MUON + _ON_GPUS if framework == "torch" else _COMPARE_IN_FLOAT64
    if framework == "tensorflow" and not arguments.sessions:
        plugin += _WITHOUT_SESSIONS
    (folder / "suite_plugin.py").write_text(plugin)
    if framework == "tensorflow":
        environment["TF_USE_LEGACY_KERAS"] = "1"  # The tests use the API of Keras 2.
    command = [
        *("horarun", "--horovod", "-np", str(ranks), "--quiet", "--output-dir", str(folder)),
        *(sys.executable, "-m", "pytest", "-q", "-rA", "-p", "no:cacheprovider"),
        *("-p", "suite_plugin", "--rootdir", str(suite), *options, *_FILES[framework]),
    ]
    code = subprocess.run(command, env=environment, cwd=suite, check=False).returncode
    failed = code != 0
    for log in sorted(folder.glob("rank.*/stdout")):
        found = _SUMMARY.findall(log.read_text(errors="replace"))
        counts = Counter(outcome for outcome, _ in found)
        failed |= counts["FAILED"] + counts["ERROR"] > 0
        numbers = ", ".join(f"{n} {outcome.lower()}" for outcome, n in sorted(counts.items()))
        print(f"{log.parent.name}: {numbers or 'ended before its summary'}")
        for outcome, text in sorted(found):
            if outcome != "PASSED":
                print(f"    {outcome.lower()}: {text}")
        if not counts["PASSED"]:  # an import has failed, for example
            print(log.read_text(errors="replace")[-4000:])
    for test, reason in _EXCEPTIONS[framework].items():
        print(f"not run: {test}: {reason}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
