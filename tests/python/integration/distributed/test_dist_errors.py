"""The errors of process groups are instances of the classes that Gloo raises in their place."""

import json
import os
import pickle
import subprocess
import traceback
from pathlib import Path

import pytest
from hora import errors
from support.jobs.fork_server import forked_python

pytestmark = [pytest.mark.extended, pytest.mark.torch_version]

dist = pytest.importorskip("torch.distributed")

_CASES = str(Path(__file__).with_name("error_classes_program.py"))
_EXPECTED = {
    "missing rank": ("PeerFailedError", "DistStoreError"),
    "missing rank 0": ("PeerFailedError", "DistStoreError"),
    "lost store": ("PeerFailedError", "DistNetworkError"),
    "timeout": ("StallError", "DistBackendError"),
    "asynchronous timeout": ("StallError", "DistBackendError"),
    "staged timeout": ("StallError", "DistBackendError"),
    "wait": ("WaitTimeoutError", "DistBackendError"),
    "wait for irecv": ("WaitTimeoutError", "DistBackendError"),
    "monitored_barrier": ("StallError", "DistBackendError"),
    "dead peer": ("PeerFailedError", "DistNetworkError"),
    "dead sender": ("PeerFailedError", "DistNetworkError"),
    "invalid root": ("UsageError", None),
    "send timeout": ("StallError", "DistBackendError"),
    "recv timeout": ("StallError", "DistBackendError"),
    "mismatch": ("MismatchError", "DistBackendError"),
}


def error_classes(backend):
    """Returns the classes of the error of each case."""
    environ = {"GLOO_SOCKET_IFNAME": "lo", "HORA_REPLACE_GLOO": "0", "OMP_NUM_THREADS": "1"}
    result = subprocess.run(
        [forked_python(), _CASES, backend],
        env=os.environ | environ,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return dict(json.loads(line).popitem() for line in result.stdout.splitlines())


def test_errors_have_the_classes_of_gloo_and_of_hora():
    on_gloo = error_classes("gloo")
    on_hora = error_classes("hora")
    assert _EXPECTED.keys() - on_gloo.keys() == {"send timeout", "recv timeout", "mismatch"}
    for case, classes in on_gloo.items():
        assert classes[0] in on_hora[case], case
    for case, (hora_class, dist_class) in _EXPECTED.items():
        assert on_hora[case][0] == f"hora.errors.{hora_class}", case
        of_torch = [name for name in on_hora[case] if name.startswith("torch.")]
        assert of_torch[:1] == ([f"torch.distributed.{dist_class}"] if dist_class else []), case


@pytest.mark.parametrize("hora_class", [errors.StallError, errors.WaitTimeoutError])
def test_error_keeps_its_name_and_attributes_and_survives_pickling(hora_class):
    from hora.torch.distributed.dist_errors import add_dist_class

    error = add_dist_class(hora_class("late", reason=errors.ErrorReason.NEVER_SUBMITTED, ranks=[2]))
    assert pickle.loads(pickle.dumps(type(error))) is type(error)
    for each in (error, pickle.loads(pickle.dumps(error))):
        assert isinstance(each, hora_class) and isinstance(each, dist.DistBackendError)
        assert (each.reason, each.ranks) == (errors.ErrorReason.NEVER_SUBMITTED, (2,))
        assert traceback.format_exception(each) == [f"hora.errors.{hora_class.__name__}: late\n"]
