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
    changes, counts = json.loads(packet)
    for variable, count in counts.items():  # the descriptors have other numbers in this process
        memory, descriptors = descriptors[:count], descriptors[count:]
        changes[variable] = ",".join(map(str, memory))
        for descriptor in memory:
            os.set_inheritable(descriptor, True)
    for standard_input in descriptors:
        os.dup2(standard_input, 0)
        os.close(standard_input)
    for name, value in changes.items():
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
