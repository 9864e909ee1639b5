"""Prints the classes of rank 0's error in each case. The argument is the backend.

The program forks the ranks of each case, so that PyTorch is imported once.
"""

import json
import os
import signal
import sys
from datetime import timedelta

import torch
import torch.distributed as dist

backend = sys.argv[1]
SHORT = timedelta(seconds=0.2)
LONG = timedelta(seconds=60)
x = torch.ones(4)
children = []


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
    options.timeout = SHORT
    options.asyncOp = is_async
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
    import hora.torch.distributed.factory  # noqa: F401
for name in CASES:
    fork(lambda name=name: report(name))
    os.waitpid(children.pop(), 0)
