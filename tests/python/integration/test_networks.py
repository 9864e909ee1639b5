"""Tests rack-aware collectives, and recovery from resets, firewalls and failed network cards."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import many_hosts_ranks as on_rank
import network_fault_ranks as on_faulty_rank
import pytest
import torch.distributed as dist

from benchmarks.cluster.network import Network, find_tool, ip, sent_bytes, unavailable_reason
from benchmarks.cluster.ranks import JobError, fork_ranks

REASON = unavailable_reason("nft", "ss")
pytestmark = [pytest.mark.cpu_bound, pytest.mark.skipif(bool(REASON), reason=REASON)]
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


def run_on(network, host, *argv):
    return ip("netns", "exec", network.namespace(host), find_tool(argv[0]), *argv[1:])


def filter_input(network, host, *rules):
    chain = "add table inet t; add chain inet t in { type filter hook input priority 0; }"
    run_on(network, host, "nft", "; ".join([chain, *(f"add rule inet t in {x}" for x in rules)]))


def uplink_share(network, ranks):
    """Returns the bytes of an allreduce on the uplink, relative to the tensor."""
    before = network.uplink_bytes()
    ranks.call(on_rank.allreduce_buckets, 1, MIB)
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


def test_racks_behind_a_slow_link_are_measured():
    with job([1] * 4, second_rack=(1, 3), uplink_mbit=80) as (network, ranks):
        racks = json.loads(status(network, ranks, "--json"))["racks"]
        assert racks == [{"label": None, "hosts": x} for x in (["h1", "h3"], ["h2", "h4"])]
        assert uplink_share(network, ranks) < 1.1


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
        ranks.call(on_faulty_rank.allreduce_during_resets, 8)
        assert min(ranks.call(on_faulty_rank.reset_connections)) > 0
        ranks.call(on_rank.check_subgroup_and_asynchronous_calls)
        ranks.call(dist.destroy_process_group)


def test_job_survives_a_firewall_that_forgets_its_connections():
    with job([1, 1]) as (network, ranks):
        ranks.call(on_rank.allreduce_buckets, 1, MIB)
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


@pytest.mark.parametrize("card", ["eth0", "eth1"])
def test_job_survives_the_loss_of_a_card(card):
    with job([1, 1], TWO_CARDS, interfaces=2) as (network, ranks):
        ranks.call(on_rank.allreduce_buckets, 4, MIB)
        ip("-n", network.namespace("h2"), "link", "set", card, "down")
        ranks.call(on_rank.allreduce_buckets, 4, MIB)


def test_slow_card_gets_a_small_share():
    with job([1, 1], TWO_CARDS, interfaces=2) as (network, ranks):
        for host in network.names:
            for card, mbit in (("eth0", 500), ("eth1", 25)):
                limit = f"qdisc add dev {card} root tbf rate {mbit}mbit burst 32kb latency 50ms"
                run_on(network, host, "tc", *limit.split())
        ranks.call(on_rank.allreduce_buckets, 2, MIB)
        before = ranks.call(sent_bytes)[0]
        ranks.call(on_rank.allreduce_buckets, 4, MIB)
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
