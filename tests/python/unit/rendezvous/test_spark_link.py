"""The authenticated connection between a Spark task and the driver."""

import contextlib
import queue
import socket
from types import SimpleNamespace

import pytest
from hora.errors import HoraError
from hora.spark.driver_link import Link, LinkServer

pytestmark = pytest.mark.torch_independent

KEY = "ab" * 32


@pytest.fixture
def server():
    """Returns a server's address and a queue of what it receives; None ends a connection."""
    received = queue.Queue()

    def serve(link):
        while message := link.receive():
            received.put(message)
            link.send("echo", *message)
        received.put(None)

    context = SimpleNamespace(getConf=lambda: {"spark.driver.host": "127.0.0.1"})
    with contextlib.closing(LinkServer(context, KEY, serve)) as started:
        yield started.address, received


def test_text_arrives_unchanged(server):
    with contextlib.closing(Link.connect(server[0], KEY)) as link:
        link.send("output", 1, "café\n\x00 two lines")
        assert link.receive() == ["echo", "output", 1, "café\n\x00 two lines"]


def test_task_with_another_key_is_rejected(server):
    address, received = server
    with pytest.raises(HoraError, match=r"cannot connect to the driver .* the job key"):
        Link.connect(address, "cd" * 32)
    assert received.empty()


def test_message_without_a_valid_mac_ends_the_connection(server):
    address, received = server
    connection = socket.create_connection(address)
    with contextlib.closing(Link(connection, KEY, False)) as link:
        connection.sendall(b"0" * 64 + b' ["forged"]\n')
        assert received.get() is None
        assert link.receive() is None
