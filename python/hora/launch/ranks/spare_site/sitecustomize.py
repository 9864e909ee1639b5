"""Python runs this while it starts a spare process: see ``hora.launch.ranks.spares``.

It imports what ranks import, and waits for a place. Then Python goes on with the ranks' command, as
in any process.
"""

import contextlib
import importlib
import json
import os
import socket
import sys

_MESSAGE_LIMIT_BYTES = 64 << 10


def take_place() -> None:
    """Waits until horarun gives this process the place of a rank, or ends it."""
    for name in os.environ["HORA_PRELOAD"].split(","):
        with contextlib.suppress(Exception):  # the rank will say why
            importlib.import_module(name)
    channel = socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"]))
    told, descriptors, _, _ = socket.recv_fds(channel, _MESSAGE_LIMIT_BYTES, 4)
    channel.detach()  # the rank finds its next message there
    if not told:
        os._exit(0)
    changes = json.loads(told)
    count = len(changes["HORA_MEMORY_FD"].split(","))  # there they have other numbers
    memory, standard_input = descriptors[:count], descriptors[count:]
    for descriptor in standard_input:
        os.dup2(descriptor, 0)
        os.close(descriptor)
    for descriptor in memory:
        os.set_inheritable(descriptor, True)
    for name, value in {**changes, "HORA_MEMORY_FD": ",".join(map(str, memory))}.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


sys.path.remove(os.path.dirname(__file__))
try:
    take_place()
except BaseException:
    os._exit(1)  # else Python would go on, with a command that has no place
del sys.modules["sitecustomize"]
importlib.import_module("sitecustomize")  # the one that is there without this
