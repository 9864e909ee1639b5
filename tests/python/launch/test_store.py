"""The job's store in a process that forks."""

from __future__ import annotations

import os
import socket

import pytest
from hora.membership.store import split_endpoint, start_store


def test_a_forked_child_does_not_keep_the_store_open():
    store = start_store("127.0.0.1", 0, "a job", "07" * 32, {})
    reader, writer = os.pipe()
    ready_reader, ready_writer = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(writer)
        os.write(ready_writer, b"1")  # the child is running
        os.read(reader, 1)  # blocks until the parent has finished
        os._exit(0)
    os.close(reader)
    os.close(ready_writer)
    try:
        assert os.read(ready_reader, 1) == b"1"
        with socket.create_connection(split_endpoint(store.address), timeout=60):
            pass
        address = store.address
        store.close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(split_endpoint(address), timeout=60)
    finally:
        os.close(ready_reader)
        os.close(writer)
        _, status = os.waitpid(child, 0)
    assert status == 0
