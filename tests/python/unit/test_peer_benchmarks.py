"""Tests of benchmarks/peers: the worker protocol, the driver and the result tables."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

PEERS = Path(__file__).resolve().parents[3] / "benchmarks" / "peers"
RECORDED = PEERS.parent / "results" / "peers.jsonl"


@pytest.fixture(autouse=True)
def _peers_on_path(monkeypatch):
    monkeypatch.syspath_prepend(str(PEERS))
    monkeypatch.delitem(sys.modules, "hosts", raising=False)  # may be integration/hosts.py
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:  # the short names could shadow other tests' modules
        if str(PEERS) in str(getattr(sys.modules[name], "__file__", "")):
            del sys.modules[name]


def module(name):
    return importlib.import_module(name)


def size_record(peer, nbytes, time_us, mode="default", ranks=2, **more):
    workload = {"section": "sizes", "op": "allreduce", "dtype": "float32"}
    keys = {"peer": peer, "mode": mode, "ranks": ranks, "bytes": nbytes}
    return {**workload, **keys, "time_us": time_us, **more}


def test_request_line_contains_all_parameters():
    case = module("protocol").Case("allreduce", 4096, "bfloat16", "zero")
    assert case.request(10, 3, True) == "run allreduce bfloat16 4096 zero 10 3 1"


def test_merge_sums_wrong_counts_and_takes_the_slowest_time():
    protocol = module("protocol")
    replies = [protocol.parse_reply(line) for line in ("ok 1 2.5 7\n", "ok 2 3.5 6\n")]
    merged = protocol.merge(replies)
    assert merged.wrong == 3
    assert merged.times_us == [3.5, 7]


def test_merge_returns_the_error_of_any_rank():
    protocol = module("protocol")
    lines = ("ok 0 1", "unsupported mode zero")
    assert protocol.merge([protocol.parse_reply(line) for line in lines]).error == "mode zero"


@pytest.mark.parametrize("line", ["", "ok", "ok x", "ok 0 fast", "what"])
def test_malformed_reply_is_rejected(line):
    protocol = module("protocol")
    with pytest.raises(protocol.ProtocolError):
        protocol.parse_reply(line)


def test_sizes_round_trip_through_format_and_parse():
    protocol = module("protocol")
    for nbytes in (4, 1 << 10, 3 << 20, 1 << 30):
        assert protocol.parse_bytes(protocol.format_bytes(nbytes)) == nbytes


def test_plan_batches_short_calls():
    plan = module("measuring").Plan
    assert plan.for_time(0.2) == plan(40, 200)
    assert plan.for_time(50_000) == plan(3, 1)


def test_burst_sizes_match_resnet50():
    sizes = module("sections").resnet50()
    assert (len(sizes), sum(sizes)) == (161, 25_557_032)


def test_goals_are_met_missed_or_unmeasured():
    goals = module("goals")
    records = [
        size_record("hora-core", 4, 0.2, "submit"),
        size_record("openmpi", 4, 0.3),
        size_record("mpich", 4, 0.1),
        size_record("hora", 4, 6.0),
    ]
    rows = {(row.goal, row.case): row for row in goals.table(records)}
    assert rows["P1", "4 B, core, submit"].met is False
    assert rows["P1", "4 B, core, submit"].measured == "0.50 × (0.2 vs. 0.1 µs)"
    assert rows["P2", "4 B, Python, named tensor"].met is False
    assert rows["P4", "64 KiB, core"].met is None
    assert "**missed**" in goals.markdown(rows.values())
    assert {row.goal for row in rows.values()} == {f"P{n}" for n in range(1, 21)}


@pytest.mark.parametrize(
    ("hora_p90", "local", "status"),
    [(120.0, 200.0, "met"), (150.0, 110.0, "missed"), (150.0, 140.0, "missed by both")],
)
def test_goal_status_shows_whether_the_baseline_also_misses(hora_p90, local, status):
    records = [
        size_record("hora", 1 << 20, 100.0, p90_us=hora_p90),
        size_record("hora", 1 << 20, 100.0, "local", p90_us=local),
    ]
    (row,) = (row for row in module("goals").table(records) if row.met is not None)
    assert row.status == status
    assert row.measured.endswith(f"100 µs); baseline {local / 100:.2f} ×")


def test_training_goals_compare_with_single_process_and_lockstep_baselines():
    times = {"alone": 1000.0, "lockstep": 1100.0, "hora": 1210.0, "views": 1155.0, "gloo": 2310.0}
    step = {"section": "training", "model": "gpt"}
    records = [step | {"mode": m, "time_us": us, "p90_us": 2 * us} for m, us in times.items()]
    ratio, share = (row for row in module("goals").table(records) if row.met is not None)
    assert ratio.measured == ("2.00 × (1,155 vs. 2,310 µs; p90 2,310 vs. 4,620); baseline 2.10 ×")
    assert share.measured == "+15.5 %; baseline +10.0 %, and +5.0 % over the baseline"
    assert (ratio.status, share.status) == ("met", "missed by both")


def test_two_host_goals_compare_with_the_faster_gloo_variant():
    goals = module("goals")
    over_hosts = {"section": "hosts", "ranks": 4}
    mib16 = 16 << 20
    records = [
        size_record("hora-auth", 4, 50.0, **over_hosts),
        size_record("gloo-bound", 4, 3000.0, **over_hosts),
        size_record("gloo-unbound", 4, 900.0, **over_hosts),
        size_record("hora-auth", mib16, 10_000.0, **over_hosts),
        size_record("hora-tls", mib16, 25_000.0, **over_hosts),
        size_record("hora-flat", mib16, 17_000.0, **over_hosts),
        {
            "section": "links",
            "peer": "hora-auth",
            "bytes": mib16,
            "sent_bytes": 105,
            "least_bytes": 100,
        },
        {"section": "slow links", "peer": "hora-auth", "mbit_per_s": 100, "share": 0.89},
    ]
    rows = {row.case: row for row in goals.table(records)}
    assert rows["two hosts, 4 B"].met is False
    assert "18.00 ×" in rows["two hosts, 4 B"].measured
    assert rows["two hosts, 4 B"].target == "≥ 20 × gloo-unbound"
    assert rows["two hosts, 16 MiB, vs. the flat ring"].met
    assert rows["two hosts, 16 MiB, TLS vs. authenticated"].met is False
    assert rows["bytes on each host's link, 16 MiB"].met
    assert rows["link utilization at 100 Mbit/s"].met is False
    assert rows["link utilization at 1,000 Mbit/s"].met is None


def test_hierarchical_backend_is_compared_with_the_fastest_flat_variant():
    over_hosts = {"section": "hosts", "ranks": 4}
    mib16 = 16 << 20
    records = [
        size_record("hora-over-gloo", mib16, 10_000.0, **over_hosts),
        size_record("hora-flat-gloo", mib16, 18_500.0, **over_hosts),
        size_record("hora-over-mpi", mib16, 10_000.0, **over_hosts),
        size_record("hora-flat-mpi", mib16, 19_000.0, **over_hosts),
        size_record("openmpi", mib16, 17_000.0, **over_hosts),
    ]
    rows = {row.case: row for row in module("goals").table(records)}
    assert rows["between hosts over gloo, 16 MiB"].met
    assert rows["between hosts over Open MPI, 16 MiB"].met is False
    assert rows["between hosts over Open MPI, 16 MiB"].target == "≥ 1.8 × openmpi"
    assert rows["between hosts over gloo, 64 MiB"].met is None


def test_mpi_peers_require_openmpi_and_start_with_mpiexec(tmp_path):
    hosts = module("hosts")
    installed = module("installation").Installation(tmp_path)
    without = [peer.name for peer in hosts.all_peers(hosts.Cable(), installed)]
    installed.versions["openmpi"] = "openmpi 5"
    peers = {peer.name: peer for peer in hosts.all_peers(hosts.Cable(), installed)}
    assert [name for name in peers if name not in without] == [
        "hora-over-mpi",
        "hora-flat-mpi",
        "openmpi",
    ]
    for name, backend in (("hora-over-mpi", "mpi"), ("hora-flat-mpi", "flat-mpi")):
        assert peers[name].environment["HORA_BACKEND"] == backend
        assert str(tmp_path / "openmpi" / "bin" / "mpiexec") in peers[name].command
    assert "HORA_BACKEND" not in peers["openmpi"].environment
    assert [name for name, peer in peers.items() if not peer.in_python] == ["openmpi"]


def test_cores_are_divided_between_hosts():
    hosts = module("hosts")
    assert [hosts.cores_of(host, [0, 1, 2, 5]) for host in (0, 1)] == [[0, 2], [1, 5]]
    assert hosts.cores_of(1, [3]) == [3]


def test_results_use_the_last_successful_record():
    results = module("goals").Results(
        [
            size_record("gloo", 4, 9.0),
            size_record("gloo", 4, 8.0),
            size_record("gloo", 4, None, refusal="gone"),
        ]
    )
    assert results.us("gloo", 4) == 8.0


def test_headlines_compare_calls_on_two_ranks_with_gloo():
    records = [
        size_record("hora", 4, 6.0),
        size_record("gloo", 4, 300.0),
        size_record("hora-c10d", 4, 9.0, ranks=4),
    ]
    step = {"section": "training", "model": "gpt"}
    records += [step | {"mode": "ddp", "time_us": 2000}, step | {"mode": "gloo", "time_us": 3000}]
    lines = module("readme_table").headlines(module("goals").Results(records)).splitlines()
    assert lines[2:] == [
        "| `hvd.allreduce_`, 4 B | 6 µs | 300 µs | 50× |",
        "| `dist.all_reduce`, 4 B | – | 300 µs | – |",
        "| `dist.all_reduce`, 1 MiB | – | – | – |",
        "| `dist.all_reduce`, 64 MiB | – | – | – |",
        "| DDP step, small MLP | – | – | – |",
        "| DDP step, small GPT | 2 ms | 3 ms | 1.50× |",
    ]


def test_replace_block_writes_between_the_markers():
    table = module("readme_table")
    begin = table.BEGIN.format("results")
    page = f"above\n{begin}\nold\n{table.END}\nbelow\n"
    expected = f"above\n{begin}\n\nnew\n\n{table.END}\nbelow\n"
    assert table.replace_block(page, "results", "new") == expected
    with pytest.raises(ValueError, match="the page"):
        table.replace_block(page, "method", "new")


@pytest.mark.skipif(not RECORDED.exists(), reason=f"no run of make bench is recorded in {RECORDED}")
def test_goals_page_matches_the_stored_results():
    goals = module("goals")
    expected = goals.page(goals.table(module("report").read_jsonl(RECORDED)))
    assert RECORDED.with_name("goals.md").read_text(encoding="utf-8") == expected


@pytest.mark.skipif(not RECORDED.exists(), reason=f"no run of make bench is recorded in {RECORDED}")
def test_generated_tables_match_the_stored_results():
    assert module("readme_table").main(["--check"]) == 0, (
        "run: python benchmarks/peers/readme_table.py"
    )


WORKER = """
import sys
folder, rank, ranks = sys.argv[1:]
with open(f"{folder}/in.{rank}") as lines, open(f"{folder}/out.{rank}", "w", buffering=1) as out:
    print("ready", ranks, file=out)
    for line in lines:
        if line.startswith("quit"):
            break
        if line.startswith("die"):
            sys.exit("worker: exit requested")
        print("ok 0", 10 + int(rank), file=out)
"""


@pytest.fixture
def echo(tmp_path):
    program = tmp_path / "worker.py"
    program.write_text(WORKER)
    command = (sys.executable, str(program), "{folder}", "{rank}", "{ranks}")
    driver = module("driver")
    return driver, driver.Peer("echo", command, per_rank=True)


def test_driver_queries_all_ranks_and_stops_them(echo):
    driver, peer = echo
    with driver.RunningPeer(peer, 3) as running:
        assert running.send("run").times_us == [12]
        processes = running.processes()
        assert len(processes) == 3
    assert not any(process.is_running() for process in processes)
    assert not running.folder.exists()


def test_driver_error_includes_the_output_of_the_exited_peer(echo):
    driver, peer = echo
    with driver.RunningPeer(peer, 2) as running:
        with pytest.raises(driver.PeerError, match="exit requested"):
            running.send("die")
        with pytest.raises(driver.PeerError, match="exit requested"):
            running.send("run")


def test_failed_participant_is_skipped(echo):
    driver, peer = echo
    measuring, protocol = module("measuring"), module("protocol")

    class ExitingCase(protocol.Case):
        def request(self, samples, calls, check):
            return "die"

    with driver.RunningPeer(peer, 2) as first, driver.RunningPeer(peer, 2) as second:
        good = measuring.Participant(first, protocol.Case("allreduce", 4))
        bad = measuring.Participant(second, ExitingCase("allreduce", 4))
        results = measuring.interleave([good, bad], rounds=3)
    assert results[good].medians_us == [11, 11, 11]
    assert "exit requested" in results[bad].error
    assert measuring.make_record(good, results[good])["time_us"] == 11
    assert "time_us" not in measuring.make_record(bad, results[bad])


def test_profile_counts_each_sample_in_one_category():
    from profiles import format_breakdown

    report = (
        " 50 ;python;libc.so.6;[.] __memmove_avx_unaligned_erms\n"
        " 29 ;pt_data_worker;libc.so.6;[.] __memmove_avx_unaligned_erms\n"
        " 20 ;python;_core.so;[.] hora::ProcessSet::Wait\n"
        " 1 ;python;_core.so;[.] hora::Encode\n"
    )
    assert format_breakdown(report) == "copies 50, loaders 29, waiting 20"
