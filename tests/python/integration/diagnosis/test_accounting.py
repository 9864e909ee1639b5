"""The figures that real jobs record on each path through the engine, and the summary at exit.

A pause in one rank is a lower limit on the waits of the others, and load only lengthens them.
test_performance_analysis.py tests the thresholds of the analysis on recorded reports.
"""

from __future__ import annotations

import re
import sys

import pytest
from hora.diagnosis.report import ranks_of
from hora.introspection import metrics
from hora.torch.distributed.flight_recorder import flight_recorder_trace
from support.diagnosis import accounting_ranks as on_rank
from support.jobs import launched
from support.jobs.bare import BARE

from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks

pytestmark = pytest.mark.extended

APIS = ["horovod", "torch"]
LATE = 2  # with several hosts, a child of a child in the control tree
# Another rank may arrive even later in a few steps, on a busy machine.
MIN_WAIT_S = on_rank.STEPS * on_rank.LATE_S / 4


@pytest.fixture(scope="module", params=[[3], [1, 2, 1]], ids=["one host", "three hosts"])
def ranks(request):
    if reason := unavailable_reason():
        pytest.skip(reason)
    layout = request.param
    variables = {"HORA_REPLACE_GLOO": "1"}
    with Network(len(layout)) as network, fork_ranks(network, layout, variables) as ranks:
        yield ranks


def total(counters, name, **labels):
    """Returns the sum of the counters with this name and these labels."""
    parts = [f'{label}="{value}"' for label, value in labels.items()]
    return sum(
        value
        for key, value in counters.items()
        if key.startswith(name + "{") and all(part in key for part in parts)
    )


def run(ranks, api, workload, *args):
    """Returns the metrics of each rank after a workload in a new job."""
    ranks.call(on_rank.restart, api)
    ranks.call(workload, *args)
    return ranks.call(on_rank.settled_metrics)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(("workload", "late"), [(on_rank.loop, [LATE]), (on_rank.train, LATE)])
def test_every_rank_charges_its_waits_to_the_late_rank(ranks, api, workload, late):
    for rank, counters in enumerate(run(ranks, api, workload, late)):
        waited_s = total(counters, "peer_wait_seconds", peer=LATE)
        assert waited_s == 0 if rank == LATE else waited_s > MIN_WAIT_S
        assert total(counters, "group_wait_seconds") == pytest.approx(
            counters["wait_seconds"], abs=1e-4
        )
        assert counters["transfer_seconds"] > 0 and counters["submitted"] > on_rank.STEPS


@pytest.mark.parametrize("api", APIS)
def test_calls_without_negotiation_are_counted_alike_on_all_ranks(ranks, api):
    for counters in run(ranks, api, on_rank.loop, [LATE], 0.0003, 100):
        assert total(counters, "group_calls") == 201
        assert total(counters, "last_arrivals", peer=LATE) > 0
        assert total(counters, "last_arrivals") <= 201


def test_waits_belong_to_their_group(ranks):
    counters = run(ranks, "torch", on_rank.chain_of_groups)[0]
    assert total(counters, "peer_wait_seconds", desc="pair 0", peer=1) > MIN_WAIT_S
    assert total(counters, "group_calls", desc="pair 0") == on_rank.STEPS
    counters = run(ranks, "horovod", on_rank.late_broadcast_in_process_set, LATE)[0]
    assert counters[f'peer_wait_seconds{{group="process set 1",peer="{LATE}"}}'] > MIN_WAIT_S


def test_a_receiver_waits_for_its_sender(ranks):
    counters = run(ranks, "torch", on_rank.pipeline, 1)[0]
    assert total(counters, "peer_wait_seconds", peer=1) > MIN_WAIT_S


def test_links_count_the_bytes_from_other_hosts(ranks):
    nbytes = 1 << 20
    everyone = run(ranks, "torch", on_rank.loop, [], 0, 1, nbytes // 4)
    other_hosts = 0 if len(everyone) == 3 else 2
    received = sum(total(counters, "host_received_bytes") for counters in everyone)
    assert 2 * other_hosts * nbytes <= received <= 3 * other_hosts * nbytes
    assert total(everyone[0], "host_received_bytes", host="h1") == 0
    assert (total(everyone[0], "host_transfer_seconds") > 0) == (other_hosts > 0)


def test_prometheus_text_has_the_figures_of_groups(ranks):
    parser = pytest.importorskip("prometheus_client.parser")
    run(ranks, "torch", on_rank.loop, [], 0, 1)
    families = parser.text_string_to_metric_families(ranks.call(metrics, "prometheus")[1])
    [calls] = next(each for each in families if each.name == "hora_group_calls").samples
    assert (calls.labels, calls.value) == ({"rank": "1", "group": "0", "desc": "default_pg"}, 3)


def test_flight_records_have_start_and_completion_times(ranks):
    run(ranks, "torch", on_rank.loop, [], 0, 2)
    ranks.call(on_rank.loop, [LATE], on_rank.LATE_S, 1)
    ranks.call(on_rank.pipeline, -1)
    entries = ranks.call(flight_recorder_trace)[0]["entries"]
    assert {each["is_p2p"] for each in entries} == {False, True}
    for each in entries:
        started, completed = (each[f"time_discovered_{x}_ns"] for x in ("started", "completed"))
        assert each["time_created_ns"] <= started <= completed
        assert each["time_created_ns"] < completed


def test_report_lists_pending_collectives_and_receives(ranks):
    ranks.call(on_rank.restart, "torch")
    first, second = (r["groups"][-1] for r in ranks.call(on_rank.report_of_pending_operations)[:2])
    assert (first["desc"], ranks_of(first), first["key"]) == ('a "pair"\n', [0, 1], second["key"])
    assert (first["calls_issued"], second["calls_issued"], second["pending"]) == (1, 0, [])
    pending = [(x["name"], x["waiting_for"], x["has_started"]) for x in first["pending"]]
    assert pending == [("all_reduce #1", [], False), ("recv from rank 1, tag 7", [[1, 2]], False)]


SLOW_JOB = f"""{BARE}
import time
from hora.diagnosis import summary
summary.MIN_RUN_S = 0.5
update, found = summary.Summary.update, []
summary.Summary.update = lambda self, entries: (update(self, entries), found.append(self.text(9)))
hvd.init()
while not hvd.allreduce_(hvd.full(1, float(any(found))), name="found", op=hvd.Sum).tolist()[0]:
    time.sleep(0.05 * hvd.rank())
hvd.shutdown()
"""


def run_program(program, **variables):
    return launched.run("-np", 2, sys.executable, "-c", program, env=variables, timeout_s=120)


def test_rank_0_prints_the_summary_at_exit():
    lines = [line for line in run_program(SLOW_JOB).stderr.splitlines() if "hora: " in line]
    assert len(lines) == 3
    assert re.search(r"Rank 1 on \S+ arrived last in \d+ % of the calls and has cost", lines[1])


def test_a_variable_turns_the_summary_off():
    program = f"{BARE}\nimport threading\nhvd.init()\nprint(threading.enumerate())"
    assert run_program(program).stdout.count("hora-summary") == 1
    assert "hora-summary" not in run_program(program, HORA_SUMMARY="0").stdout
