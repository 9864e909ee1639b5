"""Jobs on up to 16 emulated hosts. No test has an upper limit on a time."""

from __future__ import annotations

import gc
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch.distributed as dist
from hora.introspection import gloo_built
from support.network import many_hosts_ranks as on_rank

from benchmarks.cluster.network import Network, sent_bytes, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

ROOT = Path(__file__).resolve().parents[4]
REASON = unavailable_reason("ss")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(bool(REASON), reason=REASON),
]


@contextmanager
def job(hosts, backend="hora", variables=None, **options):
    """Yields one rank per host, with a default process group."""
    with Network(hosts, **options) as network, fork_ranks(network, [1] * hosts, variables) as ranks:
        ranks.call(dist.init_process_group, backend)
        yield ranks


def run_cluster(*arguments):
    command = [sys.executable, "-m", "benchmarks.cluster", *map(str, arguments)]
    return subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False
    )


def test_all_collectives_are_right_on_16_hosts():
    counts = (1, 67, 2_001, 33_000)  # tensors of 64 B to 2 MB
    with job(16) as ranks:
        for count in counts:
            ranks.call(on_rank.check_torch_collectives, count)
        ranks.call(on_rank.check_subgroup_and_asynchronous_calls)
        ranks.call(on_rank.initialize_arrays)
        for count in counts:
            ranks.call(on_rank.check_array_collectives, count)
        ranks.call(on_rank.check_process_set)
        ranks.call(dist.destroy_process_group)


@pytest.mark.parametrize("backend", ["tcp", "gloo"])
def test_results_are_right_and_independent_of_fusion_with_nearly_empty_hosts(backend):
    if backend == "gloo" and not gloo_built():
        pytest.skip("hora was built without Gloo")
    with Network(3) as network, fork_ranks(network, [3, 1, 1], {"HORA_BACKEND": backend}) as ranks:
        ranks.call(on_rank.initialize_arrays)
        for count in (1, 33_000):
            ranks.call(on_rank.check_array_collectives, count)
        ranks.call(on_rank.check_that_fusion_keeps_the_bits)


def test_alltoall_with_equal_splits_does_not_exchange_them():
    with Network(3) as network, fork_ranks(network, [1] * 3) as ranks:
        ranks.call(on_rank.initialize_arrays)
        # Ranks 1 and 2 exchange no negotiation messages.
        unequal, equal = (
            ranks.call(on_rank.bytes_sent_by_alltoalls, each)[1][network.address("h3")]
            for each in (False, True)
        )
    assert 0 < equal < 0.75 * unequal


@pytest.mark.parametrize(("layout", "size"), [("2+1+1", 4), ("3x1", 3)])
def test_random_programs_agree_with_gloo_across_hosts(layout, size):
    result = run_cluster(
        layout, "tests/python/support/distributed/random_programs.py", "--count=25"
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("25 of 25 programs agree with Gloo") == size


def test_script_that_fails_on_one_rank_fails_the_job(tmp_path):
    script = tmp_path / "script.py"
    script.write_text("import socket, sys; sys.exit(3 * (socket.gethostname() == 'h2'))")
    result = run_cluster("2+1", script)
    assert result.returncode == 1 and f"on rank 2: {script} called exit(3)" in result.stderr


def test_delay_applies_in_both_directions():
    with job(2, "gloo", delay_ms=100) as ranks:
        start = time.monotonic()
        ranks.call(on_rank.exchange_in_turn)
        assert time.monotonic() - start >= 0.2


@pytest.mark.parametrize(
    ("backend", "variables"),
    [
        ("gloo", {"HORA_REPLACE_GLOO": "1", "GLOO_SOCKET_IFNAME": "eth0,eth1"}),
        ("hora", {"HORA_NETWORK_INTERFACES": "10.77.0.0/16"}),
    ],
)
def test_every_listed_interface_carries_data(backend, variables):
    # The shares follow the rates. Without a limit, those depend on how the ranks are scheduled.
    with (
        Network(2, interfaces=2) as network,
        network.limited(300),
        fork_ranks(network, [1, 1], variables) as ranks,
    ):
        ranks.call(dist.init_process_group, backend)
        ranks.call(on_rank.allreduce_random_bits, 8, 1 << 20)  # each host sends 32 MiB
        for sent in ranks.call(sent_bytes):
            assert min(sent["eth0"], sent["eth1"]) > 8 << 20, sent


def test_new_groups_open_no_connections():
    with job(12) as ranks:
        ranks.call(on_rank.use_new_groups, 1)
        ranks.call(on_rank.check_torch_collectives, 1)  # connects every pair of ranks
        before = ranks.call(on_rank.opened_connections)
        ranks.call(on_rank.use_new_groups, 3)
        assert ranks.call(on_rank.opened_connections) == before


def test_groups_share_descriptors_and_fail_independently():
    with Network(3) as network, fork_ranks(network, [1, 1, 2]) as ranks:
        ranks.call(dist.init_process_group, "hora")
        ranks.call(on_rank.check_many_groups_with_few_descriptors)
        ranks.call(on_rank.check_that_an_abort_fails_only_its_group)


def test_medium_broadcast_does_not_pass_through_a_chain_of_hosts():
    with job(12) as ranks:
        ranks.call(on_rank.broadcast, 20_000)  # opens the connections
        (before,) = ranks.call_on([0], on_rank.bytes_sent_by_address)
        ranks.call(on_rank.broadcast, 20_000)
        (after,) = ranks.call_on([0], on_rank.bytes_sent_by_address)
    sent = after - before
    assert sum(count > 4_000 for count in sent.values()) > 1, sent


def test_small_broadcasts_do_not_wait_for_a_late_receiver():
    with Network(12) as network, fork_ranks(network, [1] * 12, timeout_s=30) as ranks:
        ranks.call(dist.init_process_group, "hora")
        ranks.call(on_rank.broadcast, 1)
        ranks.call_on(range(11), on_rank.broadcast, 1, 20)
        ranks.call_on([11], on_rank.broadcast, 1, 20)


def test_destroying_a_group_raises_the_mismatch_of_its_last_call():
    with job(2) as ranks:
        ranks.call(on_rank.check_mismatch_of_the_last_call)


@pytest.mark.parametrize("backend", ["hora", "gloo"])
def test_destroyed_group_releases_its_store_without_garbage_collection(backend):
    variables = {"HORA_REPLACE_GLOO": "1", "HORA_SUMMARY": "0"}  # the summary opens sockets
    with Network(2) as network, fork_ranks(network, [1, 1], variables) as ranks:
        ranks.call(gc.disable)
        descriptors = []
        for _ in range(3):
            ranks.call(dist.init_process_group, backend)
            ranks.call(on_rank.use_new_groups, 1)
            ranks.call(dist.destroy_process_group)
            descriptors.append(ranks.call(on_rank.count_descriptors))
    assert descriptors[2] == descriptors[0]
