"""Tests rack-aware collectives, and recovery from resets, firewalls and failed network cards."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
import torch.distributed as dist
from support.jobs.waiting import wait_until
from support.network import many_hosts_ranks as on_rank
from support.network import network_fault_ranks as on_faulty_rank

from benchmarks.cluster.network import Network, find_tool, ip, sent_bytes, unavailable_reason
from benchmarks.cluster.ranks import JobError, fork_ranks

REASON = unavailable_reason("nft", "ss")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(bool(REASON), reason=REASON),
]
MIB = 1 << 20
TWO_CARDS = {"HORA_NETWORK_INTERFACES": "eth0,eth1"}


@contextmanager
def job(layout, variables=None, **options):
    with (
        Network(len(layout), **options) as network,
        fork_ranks(network, layout, variables) as ranks,
    ):
        ranks.call(dist.init_process_group, "hora")
        yield network, ranks


@contextmanager
def logged_job(layout, variables=None, prepare=lambda network: None, **options):
    with Network(len(layout), **options) as network:
        prepare(network)
        with fork_ranks(network, layout, variables) as ranks:
            ranks.call(on_faulty_rank.capture_log)
            ranks.call(dist.init_process_group, "hora")
            yield network, ranks


def logs(ranks):
    return "".join(ranks.call(on_faulty_rank.read_log))


def set_card(network, host, card, *settings):
    ip("-n", network.namespace(host), "link", "set", card, *settings)


def bytes_of_allreduces(ranks):
    """Returns the bytes that each card of the first host sends."""
    before = ranks.call(sent_bytes)[0]
    ranks.call(on_rank.allreduce_random_bits, 2, MIB)
    return {card: sent - before[card] for card, sent in ranks.call(sent_bytes)[0].items()}


def run_on(network, host, *argv):
    return ip("netns", "exec", network.namespace(host), find_tool(argv[0]), *argv[1:])


def filter_input(network, host, *rules):
    chain = "add table inet t; add chain inet t in { type filter hook input priority 0; }"
    run_on(network, host, "nft", "; ".join([chain, *(f"add rule inet t in {x}" for x in rules)]))


def uplink_share(network, ranks):
    """Returns the bytes of an allreduce on the uplink, relative to the tensor."""
    before = network.uplink_bytes()
    ranks.call(on_rank.allreduce_random_bits, 1, MIB)
    return max(b - a for a, b in zip(before, network.uplink_bytes(), strict=True)) / (4 * MIB)


def status(network, ranks, *options):
    pid = str(ranks.call(os.getpid)[0])
    argv = [sys.executable, "-m", "hora.cli", "status", "--pid", pid, "--timeout=60", *options]
    return subprocess.check_output(network.command("h1", *argv), text=True)


def test_pinned_racks_carry_each_byte_once_and_keep_the_bits():
    with job([1, 2, 1, 2], {"HORA_RACKS": "h1,h3/h2,h4"}, second_rack=(1, 3)) as (network, ranks):
        assert uplink_share(network, ranks) < 1.1
        assert len(set.union(*ranks.call(on_faulty_rank.bits_of_sums, (1, 200, 10_000)))) == 1
        ranks.call(on_rank.check_torch_collectives, 33_000)
        ranks.call(on_rank.check_subgroup_and_asynchronous_calls)
        assert "2 racks: rack 001 (h1,h3), rack 002 (h2,h4)" in status(network, ranks)


def test_racks_are_measured_only_on_request_and_only_once():
    def racks():
        return json.loads(status(network, ranks, "--json"))["racks"]

    def form_again(port):
        ranks.call(dist.destroy_process_group)
        ranks.call(on_faulty_rank.set_variables, {"HORA_RACKS": "measure", "MASTER_PORT": port})
        ranks.call(dist.init_process_group, "hora")

    expected = [{"label": None, "hosts": x} for x in (["h1", "h3"], ["h2", "h4"])]
    # The uplink is so slow that a rank that waits for a core is still faster.
    with job([1] * 4, second_rack=(1, 3), uplink_mbit=20) as (network, ranks):
        ranks.call(on_faulty_rank.capture_log)
        assert racks() == []
        form_again("19000")
        assert uplink_share(network, ranks) < 1.1
        form_again("19001")
        assert racks() == expected
        assert logs(ranks).count("set HORA_RACKS='h1,h3/h2,h4/*'") == 1


def test_warnings_name_missing_labels_and_an_impossible_measurement():
    with logged_job([1, 1], {"HORA_RACKS": "measure"}) as (_, ranks):
        assert "4 to 32 hosts, and this job has 2" in logs(ranks)
    with Network(2) as network, fork_ranks(network, [1, 1]) as ranks:
        ranks.call(on_faulty_rank.capture_log)
        ranks.call_on([0], os.putenv, "HORA_RACK", "east")
        ranks.call(dist.init_process_group, "hora")
        assert "1 of 2 hosts have no rack label, such as h2," in logs(ranks)


def test_list_of_racks_that_lacks_a_host_fails_all_ranks():
    message = r"HORA_RACKS \(--racks\) does not list the host h2"
    with pytest.raises(JobError, match=message), job([1, 1], {"HORA_RACKS": "h1/h3"}):
        pass


def test_different_lists_of_racks_fail_all_ranks():
    with Network(2) as network, fork_ranks(network, [1, 1], {"HORA_RACKS": "h1/h2"}) as ranks:
        ranks.call_on([1], os.putenv, "HORA_RACKS", "h2/h1")
        with pytest.raises(JobError, match="different values of HORA_RACKS"):
            ranks.call(dist.init_process_group, "hora")


@pytest.mark.parametrize("data_plane", ["tls", "auth"])
def test_job_survives_resets_of_all_its_connections(data_plane):
    with job([1, 2, 1], {"HORA_DATA_PLANE": data_plane}) as (_, ranks):
        assert min(ranks.call(on_faulty_rank.allreduce_during_resets, 8)) > 0
        # All ranks reset at once, so the peers of a rank may leave it no connection to reset.
        assert sum(ranks.call(on_faulty_rank.reset_connections)) > 0
        ranks.call(on_rank.check_subgroup_and_asynchronous_calls)
        ranks.call(dist.destroy_process_group)


def test_job_without_tls_survives_a_tensor_that_changes_while_it_is_sent():
    with logged_job([1, 1], {"HORA_DATA_PLANE": "auth"}) as (_, ranks):
        ranks.call(on_faulty_rank.broadcast_while_modifying, 4 * MIB)
        assert "corrupt" not in logs(ranks)


@pytest.mark.parametrize("threads", ["1", "4"])
def test_job_survives_a_firewall_that_forgets_its_connections(threads):
    with job([1, 1], {"HORA_THREADS": threads}) as (network, ranks):
        ranks.call(on_rank.allreduce_buckets, 4, MIB)
        table = run_on(network, "h1", "ss", "-Htn4", "state", "established")
        ports = [[x.rpartition(":")[2] for x in row.split()[2:4]] for row in table.splitlines()]
        filter_input(network, "h1", *(f"tcp dport {a} tcp sport {b} drop" for a, b in ports))
        ranks.call(on_rank.allreduce_buckets, 1, MIB)


def test_refused_dials_are_repeated_and_then_name_both_addresses():
    refusal = "tcp flags syn / syn,ack {} reject with tcp reset"
    with job([1, 1]) as (network, ranks):
        for host in network.names:  # the first five attempts of each host
            filter_input(network, host, refusal.format("quota until 300 bytes"))
        ranks.call(on_faulty_rank.allreduce_during_resets, 1)
        for host in network.names:
            filter_input(network, host, refusal.format(""))
        both = r"10\.77\.0\.\d:\d+: connection refused.* \(from 10\.77\.0\.\d\)"
        with pytest.raises(JobError, match=f"Reconnecting has failed: {both}"):
            ranks.call(on_faulty_rank.allreduce_during_resets, 1)


def test_job_waits_while_a_blackhole_route_rejects_its_dials():
    with logged_job([1, 1]) as (network, ranks):
        ranks.call(on_rank.allreduce_buckets, 1, 1000)
        route = ("blackhole", f"{network.address('h1')}/32")
        run_on(network, "h2", "ip", "route", "add", *route)
        ranks.call_on([1], on_faulty_rank.reset_connections)
        ranks.call(on_faulty_rank.start_allreduce, 1000)
        warning = r"keeps trying: \S+ cannot connect: Invalid argument"
        wait_until(lambda: re.search(warning, logs(ranks)), "the warning")
        run_on(network, "h2", "ip", "route", "del", *route)
        ranks.call(on_rank.allreduce_buckets, 1, 1000)


@pytest.mark.parametrize("card", ["eth0", "eth1"])
def test_job_survives_the_loss_of_a_card(card):
    with job([1, 1], TWO_CARDS, interfaces=2) as (network, ranks):
        ranks.call(on_rank.allreduce_buckets, 4, MIB)
        set_card(network, "h2", card, "down")
        ranks.call(on_rank.allreduce_buckets, 4, MIB)


@pytest.mark.parametrize(("variables", "card"), [({}, "eth0"), (TWO_CARDS, "eth1")])
def test_job_returns_to_its_card_after_an_outage(variables, card):
    variables = variables | {"GLOO_SOCKET_IFNAME": ""}
    with logged_job([1, 1], variables, interfaces=2) as (network, ranks):
        assert bytes_of_allreduces(ranks)[card] > MIB
        assert "warning" not in logs(ranks)
        for host in network.names:
            filter_input(network, host, f"iifname {card} drop")
        bytes_of_allreduces(ranks)
        assert re.search(rf"cannot reach rank \d at 10\.77\.{card[-1]}\.\d, and uses", logs(ranks))
        for host in network.names:
            run_on(network, host, "nft", "flush ruleset")
        # A thread's new connection can use the card before the detours end.
        report = rf"reaches rank \d at 10\.77\.{card[-1]}\.\d again"
        wait_until(lambda: bytes_of_allreduces(ranks)[card] > MIB, "data on the card")
        wait_until(lambda: re.search(report, logs(ranks)), "the report of the return")


@pytest.mark.parametrize(
    ("cards", "has_rules"), [("eth0,eth1", False), ("eth1", False), ("eth0,eth1", True)]
)
def test_warning_names_a_card_that_the_routes_bypass(cards, has_rules):
    def prepare(network):
        for host in network.names:
            own = network.address(host, 1)
            commands = ["route replace 10.77.1.0/24 dev eth0"]
            if has_rules:
                commands += [f"rule add from {own} table 9", "route add default dev eth1 table 9"]
            for command in commands:
                run_on(network, host, "ip", *command.split())

    variables = {"HORA_NETWORK_INTERFACES": cards}
    with logged_job([1, 1], variables, prepare, interfaces=2) as (_, ranks):
        warning = "cannot send through eth1, because the routing table selects eth0"
        assert (warning in logs(ranks)) != has_rules


def test_warning_names_the_mtu_if_only_small_packets_arrive():
    def prepare(network):
        for host in network.names:
            set_card(network, host, "eth0", "mtu", "9000", "gso_max_segs", "1")

    with logged_job([1, 1], prepare=prepare) as (_, ranks):
        ranks.call(on_faulty_rank.start_allreduce, MIB)
        wait_until(
            lambda: "large packets are lost. The MTU of 9000 bytes" in logs(ranks), "the warning"
        )


@pytest.mark.parametrize(
    ("name", "expected"), [("", "cubic"), ("reno", "reno"), ("unknown", "cubic")]
)
def test_congestion_control_changes_only_on_request(name, expected):
    with logged_job([1, 1], {"HORA_CONGESTION_CONTROL": name}, delay_ms=2) as (network, ranks):
        ranks.call(on_rank.allreduce_buckets, 1, 1000)
        for host, peer in (("h1", "h2"), ("h2", "h1")):  # PyTorch's store has a lower port
            ports = f"dst {network.address(peer)} and sport > 32000 and dport > 32000"
            table = run_on(network, host, "ss", "-Htni", "state", "established", ports)
            assert set(re.findall(r"\b(cubic|reno|bbr)\b", table)) == {expected}
        warnings = logs(ranks).count("the kernel rejects HORA_CONGESTION_CONTROL=unknown")
        assert warnings == (2 if name == "unknown" else 0)


@pytest.mark.parametrize("names_resolve", [True, False])
def test_job_starts_through_a_forwarded_master_port(names_resolve):
    variables = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "19000", "GLOO_SOCKET_IFNAME": ""}
    with (
        Network(2, names_resolve=names_resolve) as network,
        fork_ranks(network, [1, 1], variables) as ranks,
    ):
        ranks.call_on([1], on_faulty_rank.forward_port, network.address("h1"), 19000)
        ranks.call(dist.init_process_group, "hora")
        ranks.call(on_rank.allreduce_buckets, 1, 1000)


def test_slow_card_gets_a_small_share():
    with job([1, 1], TWO_CARDS, interfaces=2) as (network, ranks):
        for host in network.names:
            for card, mbit in (("eth0", 500), ("eth1", 25)):
                limit = f"qdisc add dev {card} root tbf rate {mbit}mbit burst 32kb latency 50ms"
                run_on(network, host, "tc", *limit.split())
        ranks.call(on_rank.allreduce_random_bits, 2, MIB)
        before = ranks.call(sent_bytes)[0]
        ranks.call(on_rank.allreduce_random_bits, 4, MIB)
        after = ranks.call(sent_bytes)[0]
    assert after["eth1"] - before["eth1"] < 0.15 * 16 * MIB


def test_bitwise_allreduce_sends_no_more_than_a_sum():
    with job([2, 2, 2]) as (_, ranks):
        before = ranks.call(sent_bytes)[0]["eth0"]
        ranks.call(on_faulty_rank.reduce_bitwise, 4 * MIB)
        assert ranks.call(sent_bytes)[0]["eth0"] - before < 1.5 * 4 * MIB


def test_broadcast_reaches_a_rank_that_makes_the_call_after_the_root_was_killed():
    with job([1, 1]) as (_, ranks):
        ranks.call(on_rank.broadcast, 1)
        ranks.call_on([0], on_rank.broadcast, 100, 3)
        os.kill(ranks.call_on([0], os.getpid)[0], signal.SIGKILL)
        ranks.call_on([1], on_faulty_rank.wait_for_the_loss_of, 0)
        ranks.call_on([1], on_rank.broadcast, 100, 3)
        with pytest.raises(JobError, match="PeerFailedError"):
            ranks.call_on([1], on_rank.broadcast, 100)


def test_root_that_raises_waits_for_the_receivers_of_its_broadcast():
    with job([1, 2, 1]) as (_, ranks):
        ranks.call(on_rank.broadcast, 1)
        ranks.connections[0].send((on_faulty_rank.broadcast_and_raise, (50_000,)))
        assert not ranks.connections[0].poll(0.5)
        ranks.call_on([1, 2, 3], on_rank.broadcast, 50_000)
        assert ranks.connections[0].recv() == (None, "")
        with pytest.raises(JobError, match="the loss is NaN"):
            ranks.call_on([1, 2, 3], dist.barrier)
