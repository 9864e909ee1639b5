"""A job continues where it does on Gloo: after the loss of a rank, and with ranks far apart."""

from __future__ import annotations

import os
import re
import signal
from contextlib import contextmanager

import pytest
import torch.distributed as dist
from support.distributed import containment_ranks as on_rank

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

REASON = unavailable_reason()
pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(bool(REASON), reason=REASON),
]


@contextmanager
def job(layout):
    """Yields the ranks of a layout such as "2+1", which has two hosts."""
    counts = [int(count) for count in layout.split("+")]
    with Network(len(counts)) as network, fork_ranks(network, counts) as ranks:
        yield ranks


def kill(ranks, rank):
    os.kill(*ranks.call_on([rank], os.getpid), signal.SIGKILL)


def check_errors(ranks, callers, pattern, function, *args):
    for outcome in ranks.call_on(callers, on_rank.outcome_of, function, *args):
        assert re.search(pattern, str(outcome)), outcome


def death_of(rank, backend="hora"):
    return rf"^PeerFailedError: .*rank {rank}\b" if backend == "hora" else "Error"


@pytest.mark.parametrize(
    ("backend", "layout", "first", "second"),
    [
        ("gloo", "2+2", 2, 0),
        ("hora", "4", 0, 2),
        ("hora", "2+2", 2, 0),
        ("hora", "2+2", 1, 3),
        ("hora", "1+1+1+1", 0, 3),
    ],
)
def test_survivors_exchange_messages_and_use_their_groups(backend, layout, first, second):
    three = tuple(rank for rank in range(4) if rank != first)
    two = tuple(rank for rank in three if rank != second)
    with job(layout) as ranks:
        ranks.call(on_rank.join_groups, backend, [three, two])
        ranks.call_on(two[:1], on_rank.post_receive, two[1])
        ranks.call_on(two[1:], on_rank.post_receive, first)
        kill(ranks, first)
        check_errors(ranks, two[1:], death_of(first, backend), on_rank.finish_receive)
        if backend == "hora":  # on Gloo, some ranks would wait for their timeout
            check_errors(ranks, three, death_of(first), on_rank.sum_in_group)
            check_errors(ranks, three, death_of(first), on_rank.send, first)
        check_errors(ranks, three, death_of(first, backend), on_rank.receive, first)
        ranks.call_on(two[1:], on_rank.send, two[0])
        assert ranks.call_on(two[:1], on_rank.finish_receive) == [two[1]]
        ranks.call_on(three, on_rank.exchange_in_ring, three)
        assert ranks.call_on(three, on_rank.sum_in_group, three) == [3] * 3

        ranks.call_on(two, on_rank.post_receive, second)
        kill(ranks, second)
        check_errors(ranks, two, death_of(second, backend), on_rank.finish_receive)
        ranks.call_on(two[:1], on_rank.post_receive, None)
        ranks.call_on(two[1:], on_rank.send, two[0])
        assert ranks.call_on(two[:1], on_rank.finish_receive) == [two[1]]
        assert ranks.call_on(two, on_rank.sum_in_group, two) == [2] * 2

        if backend == "hora":
            check_errors(ranks, two, death_of(second), on_rank.sum_in_group, three)
            ranks.call_on(two[:1], on_rank.post_receive, None)
            ranks.call_on(two[1:], dist.destroy_process_group)
            root_cause = f"rank {two[1]} has left .* Before that, rank {first}"
            check_errors(ranks, two[:1], root_cause, on_rank.finish_receive)


@pytest.mark.parametrize(
    ("layout", "end", "cause"),
    [
        ("1+1+1", on_rank.end_with_exception, "rank 1 ended with ValueError"),
        ("3", on_rank.leave_with_a_pending_call, "rank 1 has shut down with 1 pending"),
    ],
)
def test_messages_outlive_the_exit_of_a_rank_but_not_an_abort(layout, end, cause):
    with job(layout) as ranks:
        ranks.call(on_rank.join_groups, "hora", [])
        ranks.call_on([1], on_rank.send, 0)
        ranks.call_on([1], end)
        check_errors(ranks, [0, 2], cause, on_rank.sum_in_group)
        assert ranks.call_on([0], on_rank.receive, 1) == [1]
        check_errors(ranks, [0, 2], cause, on_rank.receive, 1)
        ranks.call_on([0, 2], on_rank.exchange_in_ring, [0, 2])
        ranks.call_on([0, 2], on_rank.post_receive, None)
        ranks.call_on([0], on_rank.abort)
        check_errors(ranks, [0, 2], cause, on_rank.finish_receive)


@pytest.mark.parametrize("layout", ["4", "1+2+1"])
def test_process_sets_without_the_dead_rank_keep_working(layout):
    with job(layout) as ranks:
        ranks.call(on_rank.join_sets, [(0, 1), (1, 2, 3), (1, 3)])
        kill(ranks, 0)
        check_errors(ranks, [1], death_of(0), on_rank.sum_in_set, (0, 1))
        check_errors(ranks, [1, 2, 3], death_of(0), on_rank.sum_in_set)
        assert ranks.call_on([1, 2, 3], on_rank.sum_in_set, (1, 2, 3)) == [3] * 3
        kill(ranks, 2)
        check_errors(ranks, [1, 3], death_of(2), on_rank.sum_in_set, (1, 2, 3))
        assert ranks.call_on([1, 3], on_rank.sum_in_set, (1, 3)) == [2] * 2
        _, error = ranks.call_on([1, 3], on_rank.shut_down_or_sum_in_set, (1, 3))
        assert re.search(death_of(0), error), error


@pytest.mark.parametrize(("backend", "layout"), [("gloo", "2"), ("hora", "2"), ("hora", "1+1")])
def test_shorter_messages_and_many_pending_collectives(backend, layout):
    with job(layout) as ranks:
        ranks.call(on_rank.join_groups, backend, [(0, 1)])
        ranks.call(on_rank.receive_shorter_messages)
        ranks.call(on_rank.start_calls_in_opposite_orders, 1100)
        if backend == "hora":
            for rank in range(2):
                ranks.call_on([rank], on_rank.start_calls_with_a_mismatch, 1500, 700)
            ranks.call(on_rank.check_the_mismatch, 700)


@pytest.mark.parametrize(
    ("backend", "layout", "sender", "then"),
    [
        ("gloo", "2", 0, "all_reduce"),
        ("hora", "2", 0, "all_reduce"),
        ("hora", "2", 1, "recv"),
        ("hora", "1+1", 1, "other group"),
    ],
)
def test_sender_does_not_time_out_while_the_receiver_makes_progress(backend, layout, sender, then):
    with job(layout) as ranks:
        ranks.call(on_rank.join_groups, backend, [])
        ranks.call(on_rank.send_ahead_of_a_slow_receiver, sender, then)


def test_later_messages_do_not_extend_a_timeout():
    with job("2") as ranks:
        ranks.call(on_rank.join_groups, "hora", [])
        ranks.call(on_rank.keep_sending_during_a_stall)
