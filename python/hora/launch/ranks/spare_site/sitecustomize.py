"""The startup hook of a spare process; see ``hora.launch.ranks.spares``.

It imports the slow modules and waits for an assignment. Python then runs the ranks' command.
"""

import contextlib
import importlib
import json
import os
import socket
import sys

_MESSAGE_LIMIT_BYTES = 64 << 10


def wait_for_assignment() -> None:
    """Blocks until horarun turns this process into a rank. Exits if horarun closes the channel."""
    for name in os.environ["HORA_PRELOAD"].split(","):
        with contextlib.suppress(Exception):  # the rank's own import will report the error
            importlib.import_module(name)
    channel = socket.socket(fileno=int(os.environ["HORA_BOOTSTRAP_FD"]))
    packet, descriptors, _, _ = socket.recv_fds(channel, _MESSAGE_LIMIT_BYTES, 7)
    channel.detach()  # hora.init() reads the next message
    if not packet:
        os._exit(0)
    changes = json.loads(packet)
    count = len(changes["HORA_MEMORY_FD"].split(","))  # the launcher's fds; only the count is used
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
    wait_for_assignment()
except BaseException:
    os._exit(1)  # otherwise Python would run the command without a rank
del sys.modules["sitecustomize"]
importlib.import_module("sitecustomize")  # the module that this one shadowed
