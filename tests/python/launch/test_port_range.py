"""The options that limit the listening ports and set the advertised address."""

from __future__ import annotations

import contextlib
import socket

import pytest
from hora._internal.ports import PORT_RANGE, port_for_server, reserve_port
from hora.errors import UsageError
from hora.launch.cli import parse
from hora.launch.options.hosts import read_hosts
from hora.membership.store import split_endpoint, start_store

# Each test has its own ports, below the ephemeral ones.


def test_python_and_the_core_do_not_take_each_others_ports(monkeypatch):
    monkeypatch.setenv(PORT_RANGE, "21720-21722")
    with (
        reserve_port() as reserved,
        contextlib.closing(start_store("127.0.0.1", 0, "a job", "07" * 32, {})) as store,
        port_for_server() as port,
        socket.create_server(("127.0.0.1", port)),
    ):
        ports = {reserved.getsockname()[1], split_endpoint(store.address)[1], port}
        assert ports == {21720, 21721, 21722}
        with pytest.raises(OSError, match="no port of HORA_PORT_RANGE=21720-21722"):
            reserve_port()


def test_master_port_is_in_the_range(launch):
    code, out, err = launch("-np", "1", "--port-range", "21723-21723", "printenv", "MASTER_PORT")
    assert code == 0 and out[0].endswith("21723"), err


@pytest.mark.parametrize("servers", ["1", "2"])
def test_exhausted_range_is_reported(launch, servers):
    ports = f"2173{servers}-2173{servers}"
    code, _, err = launch("-np", "1", "--port-range", ports, "--servers", servers, "true")
    assert code == 126 and "Traceback" not in err, err
    assert f"no port of HORA_PORT_RANGE={ports} (--port-range) is free. Allow 2 ports" in err


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--port-range", "9-8"], "'9-8' is not a range of ports"),
        (["--advertise-address", "a:80"], "without a port"),
        (["--advertise-address", "0.0.0.0"], "not the address of one host"),
        (["--advertise-address", "a", "--mpi"], "describes one host"),
        (["-H", "a:1 advertise=b:80"], "--hosts: advertise='b:80' is not a host name"),
    ],
)
def test_invalid_option_is_rejected(argv, message):
    with pytest.raises(UsageError, match=message):
        parse(["-np", "1", *argv, "true"])


def test_repeated_host_keeps_its_advertised_address():
    (host,) = read_hosts("localhost:1,localhost:2 advertise=2001:db8::7", None)
    assert (host.slots, host.advertise) == (3, "2001:db8::7")


def test_repeated_host_has_one_rack():
    (host,) = read_hosts("localhost:1,localhost:2 rack=east", None)
    assert host.rack == "east"
    with pytest.raises(UsageError, match="with rack=east and with rack=west"):
        read_hosts("localhost rack=east,localhost rack=west", None)


def test_node_zero_needs_ports_for_the_store_and_for_master_port(monkeypatch):
    monkeypatch.setenv("HORA_SECRET_FILE", "secret")
    argv = ["--nnodes=2", "--node-rank=0", "--nproc-per-node=1", "--master-addr=localhost"]
    assert parse([*argv, "--port-range=21740-21741", "true"]).cluster.master_port == 21740
    with pytest.raises(UsageError, match="no port of HORA_PORT_RANGE=21740-21740"):
        parse([*argv, "--port-range=21740-21740", "true"])
