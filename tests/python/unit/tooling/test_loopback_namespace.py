"""The guard of the tests that start third-party servers. No test here starts such a server."""

from __future__ import annotations

import os
import runpy
import shutil
import socket
import subprocess
from pathlib import Path
from unittest import mock

import pytest
from support.network import loopback_namespace

pytestmark = pytest.mark.torch_independent

ECOSYSTEM = Path(__file__).parents[2] / "ecosystem"
pyfunc_call = runpy.run_path(str(ECOSYSTEM / "conftest.py"))["pytest_pyfunc_call"]
GUARDED = mock.Mock(fixturenames=["loopback_only"], nodeid="test_ray.py::test_example")


@pytest.fixture
def run(monkeypatch):
    """A mock of ``subprocess.run``, on a host with an external interface."""
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "eth0")])
    monkeypatch.setattr(shutil, "which", lambda name, **_: name)
    with mock.patch.object(subprocess, "run") as run:
        run.return_value = mock.Mock(returncode=0, stdout="")
        yield run


def test_guarded_test_runs_only_in_a_new_namespace(run):
    assert pyfunc_call(GUARDED) is True  # pytest does not call the test in this process
    command = run.call_args.args[0]
    assert (command[0], command[-1]) == ("unshare", GUARDED.nodeid) and "--net" in command


def test_other_tests_and_those_inside_a_namespace_run_in_this_process(run, monkeypatch):
    assert pyfunc_call(mock.Mock(fixturenames=[])) is None
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "sit0")])
    assert pyfunc_call(GUARDED) is None
    run.assert_not_called()


def test_guarded_test_is_skipped_without_a_namespace(run, monkeypatch):
    run.return_value = mock.Mock(returncode=1, stdout="unshare: Operation not permitted\n")
    with pytest.raises(pytest.skip.Exception, match="namespace: unshare: Operation not permitted"):
        pyfunc_call(GUARDED)
    monkeypatch.setattr(shutil, "which", lambda name, **_: None)
    with pytest.raises(pytest.skip.Exception, match="needs unshare"):
        pyfunc_call(GUARDED)
    monkeypatch.setitem(os.environ, loopback_namespace._INSIDE, "1")
    with pytest.raises(pytest.skip.Exception, match="namespace has eth0"):
        pyfunc_call(GUARDED)
    assert [call.args[0][-1] for call in run.call_args_list] == ["true"]


@pytest.mark.parametrize(
    ("status", "output", "outcome"),
    [(1, "no Java", AssertionError), (0, "SKIPPED [1] a.py:3: no Java", pytest.skip.Exception)],
)
def test_outcome_in_the_namespace_is_reported(run, status, output, outcome):
    run.side_effect = run.return_value, mock.Mock(returncode=status, stdout=output)
    with pytest.raises(outcome, match="no Java"):
        pyfunc_call(GUARDED)
