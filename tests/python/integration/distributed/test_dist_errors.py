"""The errors of process groups are instances of the classes that Gloo raises in their place."""

import json
import os
import pickle
import subprocess
import traceback

import pytest
from fork_server import forked_python
from hora import errors

pytestmark = pytest.mark.torch_version

dist = pytest.importorskip("torch.distributed")

# Forks the ranks of each case, so that PyTorch is imported once. Prints the error of rank 0.
_CASES = """
import json, os, signal, sys
from datetime import timedelta
import torch, torch.distributed as dist

backend, SHORT, LONG = sys.argv[1], timedelta(seconds=0.2), timedelta(seconds=60)
x, children = torch.ones(4), []

def fork(function):
    if (pid := os.fork()) == 0:
        try:
            function()
        finally:
            os._exit(0)
    children.append(pid)

def init(store, rank, timeout=LONG):
    dist.init_process_group(backend, store=store, rank=rank, world_size=2, timeout=timeout)

def remote_store():
    reader, writer = os.pipe()
    def serve():
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        os.write(writer, str(store.port).encode())
        signal.pause()
    fork(serve)
    port = int(os.read(reader, 10))
    return lambda: dist.TCPStore("127.0.0.1", port, timeout=LONG)

def lost_store():
    store = remote_store()()
    os.kill(children[0], signal.SIGKILL)
    os.waitpid(children.pop(), 0)
    init(store, 0)

def with_peer(call, peer=signal.pause):
    def case():
        connect = remote_store()
        fork(lambda: (init(connect(), 1), dist.send(x, 0), dist.recv(x, 0), peer()))
        init(connect(), 0)
        dist.recv(x, 1), dist.send(x, 1)
        call()
    return case

def reduce_briefly(values, is_async):
    options = dist.AllreduceOptions()
    options.timeout, options.asyncOp = SHORT, is_async
    dist.group.WORLD.allreduce([values], options).wait()

def briefly(call):
    dist.group.WORLD.set_timeout(SHORT)
    call()

CASES = {
    "missing rank": lambda: init(remote_store()(), 0, SHORT),
    "missing rank 0": lambda: init(remote_store()(), 1, SHORT),
    "lost store": lost_store,
    "timeout": with_peer(lambda: reduce_briefly(x, False)),
    "asynchronous timeout": with_peer(lambda: reduce_briefly(x, True)),
    "staged timeout": with_peer(lambda: reduce_briefly(x[::2], True)),
    "wait": with_peer(lambda: dist.all_reduce(x, async_op=True).wait(SHORT)),
    "wait for irecv": with_peer(lambda: dist.irecv(x, 1).wait(SHORT)),
    "monitored_barrier": with_peer(lambda: dist.monitored_barrier(timeout=SHORT)),
    "dead peer": with_peer(lambda: dist.all_reduce(x), peer=int),
    "dead sender": with_peer(lambda: dist.recv(x, 1), peer=int),
    "invalid root": with_peer(lambda: dist.group.WORLD.broadcast(x, 5).wait()),
}
if backend == "hora":  # Gloo aborts on a mismatch, and may ignore set_timeout for messages
    CASES |= {
        "send timeout": with_peer(lambda: briefly(lambda: dist.send(torch.ones(1 << 22), 1))),
        "recv timeout": with_peer(lambda: briefly(lambda: dist.recv(x, 1))),
        "mismatch": with_peer(lambda: dist.all_reduce(x), lambda: dist.all_reduce(x[:1])),
    }

def report(name):
    children.clear()
    try:
        CASES[name]()
    except Exception as error:
        classes = [f"{each.__module__}.{each.__name__}" for each in type(error).__mro__]
        print(json.dumps({name: classes}), flush=True)
    finally:
        for pid in children:
            os.kill(pid, signal.SIGKILL)

if backend == "hora":
    import hora.torch.distributed.factory
for name in CASES:
    fork(lambda: report(name))
    os.waitpid(children.pop(), 0)
"""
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
        [forked_python(), "-c", _CASES, backend],
        env=os.environ | environ,
        capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    return dict(json.loads(line).popitem() for line in result.stdout.splitlines())


def test_errors_have_the_classes_of_gloo_and_of_hora():
    on_gloo, on_hora = error_classes("gloo"), error_classes("hora")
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
