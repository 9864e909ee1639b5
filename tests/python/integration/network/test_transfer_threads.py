"""Tests when a rank uses several threads between hosts, and that they change no result."""

from __future__ import annotations

import os
import signal
from contextlib import contextmanager
from pathlib import Path

import hora.torch as hvd
import pytest
import torch.distributed as dist
from support.jobs.waiting import wait_until
from support.network import many_hosts_ranks as on_rank
from support.network import transfer_threads_ranks as on_threaded_rank

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

REASON = unavailable_reason("tc")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(bool(REASON), reason=REASON),
]
MIB = 1 << 20


@contextmanager
def job(layout, threads, **variables):
    variables |= {"HORA_THREADS": str(threads)}
    with Network(len(layout)) as network, fork_ranks(network, layout, variables) as ranks:
        yield network, ranks


def start_threads(ranks):
    """Runs large allreduces until every rank has found that its network is fast."""

    def all_have_threads():
        ranks.call(on_threaded_rank.allreduce_random, 8 * MIB)
        return all(ranks.call(on_threaded_rank.count_transfer_threads))

    wait_until(all_have_threads, "a transfer thread on every rank")


def received_bytes(pid):
    """Returns the bytes that the host of a process has received."""
    return int(Path(f"/proc/{pid}/net/dev").read_text().partition("eth0:")[2].split()[0])


def test_only_large_transfers_on_a_fast_link_get_threads_and_connections():
    with job([1, 1], threads=4) as (network, ranks):
        ranks.call(dist.init_process_group, "hora")
        ranks.call(on_rank.allreduce_buckets, 200, 1000)
        connections = ranks.call(on_rank.opened_connections)
        with network.limited(20):
            ranks.call(on_threaded_rank.allreduce_random, MIB)
            ranks.call(on_threaded_rank.allreduce_embedding)  # only its bytes on the wire count
        assert ranks.call(on_threaded_rank.count_transfer_threads) == [0, 0]
        assert ranks.call(on_rank.opened_connections) == connections

        start_threads(ranks)
        assert max(ranks.call(on_threaded_rank.count_transfer_threads)) <= 3
        assert ranks.call(on_rank.opened_connections) != connections
        ranks.call(on_threaded_rank.wait_until_transfer_threads_sleep)
        ranks.call(dist.destroy_process_group)


def test_rank_that_only_receives_gets_threads():
    with job([1, 1], threads=4) as (_, ranks):
        ranks.call(dist.init_process_group, "hora")

        def receiver_has_threads():
            ranks.call(on_threaded_rank.send_to_rank_1, 16 * MIB)
            return ranks.call(on_threaded_rank.count_transfer_threads)[1] > 0

        wait_until(receiver_has_threads, "a transfer thread on the receiver")


def test_partner_that_gets_short_messages_gets_connections():
    # The second partner of an allreduce gets a third of the bytes, in messages of up to 64 KiB.
    threads = 8
    with job([1] * 4, threads) as (_, ranks):
        ranks.call(dist.init_process_group, "hora")

        def both_partners_have_connections():
            ranks.call(on_threaded_rank.allreduce_random, 24 * MIB)
            return all(x[1] > threads for x in ranks.call(on_threaded_rank.count_connections))

        wait_until(both_partners_have_connections, "further connections to both partners")


def test_calls_of_torch_distributed_are_right_with_threads():
    with job([1, 1, 1], threads=4) as (_, ranks):
        ranks.call(dist.init_process_group, "hora")
        start_threads(ranks)
        ranks.call(on_rank.check_torch_collectives, 500_000)
        ranks.call(on_rank.check_subgroup_and_asynchronous_calls)


@pytest.mark.slow
def test_bits_do_not_depend_on_the_number_of_threads():
    bits = []
    for threads in (1, 2, 8):
        with job([1, 2, 1], threads) as (_, ranks):
            ranks.call(hvd.init)
            bits.append(ranks.call(on_threaded_rank.bits_of_large_operations))
            assert any(ranks.call(on_threaded_rank.count_transfer_threads)) == (threads > 1)
    assert bits[0] == bits[1] == bits[2]


@pytest.mark.parametrize("data_plane", ["tls", "auth"])
@pytest.mark.parametrize("resets", [60, pytest.param(1000, marks=pytest.mark.slow)])
def test_training_with_threads_keeps_its_bits_through_resets(resets, data_plane):
    with job([1, 1], threads=4, HORA_DATA_PLANE=data_plane) as (_, ranks):
        ranks.call(dist.init_process_group, "hora")
        start_threads(ranks)
        ranks.call(hvd.init)
        disturbed = ranks.call(on_threaded_rank.train_during_resets, resets)
    with job([1, 1], threads=1) as (_, ranks):
        ranks.call(hvd.init)
        assert ranks.call(on_threaded_rank.train_during_resets, 0, disturbed[0][1]) == disturbed


@pytest.mark.parametrize("threads", [1, 4])
def test_rank_that_freezes_during_a_transfer_is_named(threads):
    with job([1, 1], threads, HORA_HEARTBEAT_SECONDS="3") as (_, ranks):
        ranks.call(dist.init_process_group, "hora")
        if threads > 1:
            start_threads(ranks)
        frozen = ranks.call(os.getpid)[1]
        before = received_bytes(frozen)
        for connection in ranks.connections:
            connection.send((on_threaded_rank.allreduce_until_error, ()))
        wait_until(lambda: received_bytes(frozen) > before + 20 * MIB, "the transfers")
        os.kill(frozen, signal.SIGSTOP)
        try:
            message, _ = ranks.connections[0].recv()
        finally:
            os.kill(frozen, signal.SIGKILL)
        assert "h2" in message and "has been silent" in message
