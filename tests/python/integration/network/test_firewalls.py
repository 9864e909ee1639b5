"""Jobs on hosts with firewalls, address translation, and addresses that not every peer reaches."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest
from support.jobs.bare import BARE
from support.jobs.fork_server import forked_python
from support.network.hosts import SSH_PORT, Hosts, find_tool
from support.recovery import checksum_job

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not find_tool("nft"), reason="needs nftables"),
]

DEADLINE_S = 90
PORTS = range(20000, 20012)  # the documented size for a host with two ranks
PORT_RANGE = f"{PORTS[0]}-{PORTS[-1]}"
# the addresses of h3
PUBLIC = "10.77.0.3"
PRIVATE = "192.168.7.2"
_FIREWALL = f"""nft -f - <<END
table inet firewall {{
  chain input {{
    type filter hook input priority 0; policy drop;
    iifname lo accept
    ct state established,related accept
    tcp dport {{ {SSH_PORT}, {PORT_RANGE} }} accept
  }}
}}
END"""
# As with Docker's published ports, only these ports are translated, and not for h3 itself.
_GATEWAY = f"""
ip address add 192.168.7.1/24 dev inside; ip link set inside up
ip address add {PUBLIC}/24 dev eth0
echo 1 > /proc/sys/net/ipv4/ip_forward
nft -f - <<END
table ip translation {{
  chain inbound {{
    type nat hook prerouting priority -100;
    iifname eth0 ip daddr {PUBLIC} tcp dport {{ {SSH_PORT}, {PORT_RANGE} }} dnat to {PRIVATE}
  }}
  chain outbound {{ type nat hook postrouting priority 100; oif eth0 snat to {PUBLIC}; }}
}}
END"""
_SUM = f"""{BARE}
import os, socket
hvd.init()
master = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
if hvd.rank() == 0:  # as PyTorch's store does
    listener = socket.create_server(("", master[1]), family=socket.AF_INET6, dualstack_ipv6=True)
hvd.allreduce_(hvd.ones(1), "listening")
if "CHECK_MASTER" in os.environ:
    socket.create_connection(master, 20).close()
print("sum", hvd.allreduce_(hvd.full(300_000, hvd.rank() + 1.0), "x", hvd.Sum).tolist()[-1])
"""
_ELASTIC_DDP = """
import os, sys, torch, torch.distributed as dist, hora.torch as hvd
dist.init_process_group("hora")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
state = hvd.elastic.TorchState(model, step=0)

@hvd.elastic.run
def train(state):
    while state.step < 4:
        if state.step == 2 and dist.get_rank() == 1 and not os.path.exists(sys.argv[1]):
            os.mkdir(sys.argv[1])
            os._exit(3)
        model.zero_grad()
        model(torch.tensor([dist.get_rank() + 1.0])).backward()
        state.step += 1
        state.commit()
    weight = torch.nn.Parameter(torch.zeros(1))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([weight], lr=1), algorithm=hvd.ParameterServer()
    )
    (weight * (hvd.rank() + 1)).sum().backward()
    optimizer.step()
    print(model.module.weight.grad.item(), weight.item())

train(state)
"""


def shell(hosts: Hosts, name: str, script: str) -> None:
    code, _, err = hosts.run(name, ["sh", "-ec", f"PATH=$PATH:/usr/sbin:/sbin\n{script}"])
    assert code == 0, err


@pytest.fixture(scope="module")
def firewalled(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """Three hosts that admit only ssh and PORTS. h3 is behind the gateway h4."""
    with Hosts(4, tmp_path_factory.mktemp("firewalled")) as hosts:
        hosts.stop_sshd("h3")
        shell(
            hosts,
            "h3",
            "ip link delete eth0\n"
            f"ip link add eth0 type veth peer name inside netns {hosts.namespace('h4')}\n"
            f"ip address add {PRIVATE}/24 dev eth0; ip link set eth0 up\n"
            "ip route add default via 192.168.7.1",
        )
        shell(hosts, "h4", _GATEWAY)
        hosts.start_sshd("h3", PRIVATE)
        for name in ("h1", "h2", "h3"):
            shell(hosts, name, _FIREWALL)
        yield hosts


def hostfile(folder: Path, *lines: str) -> tuple[str, ...]:
    (folder / "hostfile").write_text("\n".join(lines))
    return "--hostfile", str(folder / "hostfile"), "--port-range", PORT_RANGE, "--no-prefix"


def run_nodes(hosts: Hosts, folder: Path, nodes: Mapping[str, Sequence[str]]) -> None:
    """Runs _SUM with one launcher and one rank on each host. ``nodes`` has their options."""
    secret = folder / "secret"
    secret.touch(0o600)
    secret.write_text("7b" * 32)
    common = ("--nproc-per-node=1", f"--nnodes={len(nodes)}", f"--secret-file={secret}")
    command = ("--", sys.executable, "-c", _SUM)
    jobs = [
        hosts.start(name, hosts.horarun(*common, f"--node-rank={node}", *options, *command))
        for node, (name, options) in enumerate(nodes.items())
    ]
    try:
        outputs = ["".join(job.communicate(timeout=DEADLINE_S)) for job in jobs]
    finally:
        for job in jobs:
            job.kill()
    assert [job.returncode for job in jobs] == [0] * len(nodes), outputs
    assert all(f"sum {sum(range(len(nodes) + 1))}.0" in output for output in outputs), outputs


@pytest.mark.parametrize("launcher", ["h1", "h3"])
def test_elastic_job_recovers_behind_firewalls_and_a_translation(firewalled, tmp_path, launcher):
    """A rank behind the translation is killed and replaced, and then h2 is lost."""
    own = "localhost" if launcher == "h3" else "h3"
    options = hostfile(tmp_path, "h1:1", "h2:1", f"{own}:2 advertise={PUBLIC}")
    (tmp_path / "job").mkdir()
    faults = {"2 5": "kill", "1 10": "lose host"}
    for slot in (0, 3):
        faults[f"{slot} 2"] = f"run sh -c 'ss -Hltn > {tmp_path}/listeners{slot}'"
    argv = checksum_job.program(tmp_path / "job", 3, faults)
    code, out, err = firewalled.run(
        launcher, firewalled.horarun(*options, "--min-np", "2", *argv), DEADLINE_S
    )
    assert code == 0, err
    checksum_job.check(out, [0, 2, 3], 3)
    for slot in (0, 3):
        lines = (tmp_path / f"listeners{slot}").read_text().splitlines()
        ports = {int(line.split()[3].rpartition(":")[2]) for line in lines} - {SSH_PORT}
        assert ports and ports <= set(PORTS), lines


@pytest.mark.cpu_bound
def test_elastic_ddp_and_a_parameter_server_work_behind_a_translation(firewalled, tmp_path):
    options = hostfile(tmp_path, "localhost:1", "h1:1")
    options += ("--advertise-address", PUBLIC, "--servers", "1", "--min-np", "2")
    argv = firewalled.horarun(*options, forked_python(), "-c", _ELASTIC_DDP, f"{tmp_path}/failed")
    code, out, err = firewalled.run("h3", argv, DEADLINE_S)
    assert (code, out.splitlines()) == (0, ["1.5 -1.5"] * 2), err
    assert (tmp_path / "failed").exists()


def test_master_address_works_on_both_sides_of_a_translation(firewalled, tmp_path):
    options = (*hostfile(tmp_path, f"h3:2 advertise={PUBLIC}", "h1:1"), "-x", "CHECK_MASTER=1")
    code, out, err = firewalled.run("h1", firewalled.horarun(*options, sys.executable, "-c", _SUM))
    assert (code, out.splitlines()) == (0, ["sum 6.0"] * 3), err


def test_node_zero_may_be_behind_a_translation(firewalled, tmp_path):
    options = ("--port-range", PORT_RANGE, "--master-addr", "h3")
    nodes = {
        "h3": (*options, "--advertise-address", "h3"),
        "h1": (*options, "-x", "CHECK_MASTER=1"),
    }
    run_nodes(firewalled, tmp_path, nodes)


def test_job_without_the_range_is_blocked_and_names_the_option(firewalled):
    argv = firewalled.horarun("-H", "h1,h2", "--start-timeout", "0.5", "--connect-timeout", "20")
    code, _, err = firewalled.run("h1", [*argv, "true"])
    assert code == 126, err
    assert "h2: the store cannot be reached" in err and "--port-range" in err, err


def test_start_times_out_if_the_master_address_drops_packets(firewalled):
    job = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "h2", "MASTER_PORT": "29500"}
    env = job | {"HORA_START_TIMEOUT_SECONDS": "1"}
    code, _, err = firewalled.run("h1", [sys.executable, "-c", _SUM], env=env)
    assert code != 0 and "within 1 s: cannot connect" in err, err


@pytest.fixture(scope="module")
def mixed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    """h1 and h3 prefer IPv6, which h2 lacks. On eth0, h3 admits only ssh over IPv4."""
    with Hosts(3, tmp_path_factory.mktemp("mixed"), interfaces=2) as hosts:
        shell(hosts, "h2", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
        for number in (1, 3):
            shell(hosts, f"h{number}", f"ip address add fd00::{number}/64 dev eth0 nodad")
        for name in hosts.names:
            shell(hosts, name, "printf 'fd00::1 master\\n10.77.0.1 master\\n' >> /etc/hosts")
        rule = f"iifname eth0 tcp dport != {SSH_PORT} drop"
        chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
        shell(hosts, "h3", f"nft 'table ip firewall {{ {chain}; }}'")
        yield hosts


@pytest.mark.allow_stderr("cannot reach rank .* and uses")
def test_host_without_ipv6_joins_hosts_that_prefer_it(mixed, tmp_path):
    run_nodes(mixed, tmp_path, dict.fromkeys(mixed.names, ("--master-addr", "master")))


@pytest.mark.allow_stderr("cannot reach rank .* and uses")
def test_hosts_use_another_network_if_the_first_drops_packets(mixed):
    options = ("-H", "h1,h3,h2", "--no-prefix", "--min-np", "3", "-x", "CHECK_MASTER=1")
    code, out, err = mixed.run("h1", mixed.horarun(*options, sys.executable, "-c", _SUM))
    assert (code, out.splitlines()) == (0, ["sum 6.0"] * 3), err


_DISTRIBUTED = """
import datetime, torch, torch.distributed as dist
dist.init_process_group("hora", timeout=datetime.timedelta(seconds=60))
dist.all_reduce(torch.ones(1))
dist.destroy_process_group()
"""


def test_blocked_pair_is_named_and_the_job_continues_once_it_is_not(tmp_path):
    with Hosts(3, tmp_path) as hosts:
        chain = "chain input { type filter hook input priority 0; ip saddr 10.77.0.2 drop; }"
        shell(hosts, "h3", f"nft 'table ip firewall {{ {chain}; }}'")
        job = {"WORLD_SIZE": "3", "MASTER_ADDR": "h1", "MASTER_PORT": "29500"}
        ranks = [  # horarun would check the network before
            hosts.start(name, [forked_python(), "-c", _DISTRIBUTED], job | {"RANK": str(rank)})
            for rank, name in enumerate(hosts.names)
        ]
        warning = next(line for line in ranks[1].stderr if "cannot connect" in line)
        assert re.search(r"to rank 2 from 10\.77\.0\.2 .*: 10\.77\.0\.3:\d+: ", warning), warning
        shell(hosts, "h3", "nft delete table ip firewall")
        errors = [rank.communicate(timeout=DEADLINE_S)[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0, 0], errors
