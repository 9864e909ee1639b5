"""benchmarks/peers: what workers answer, what is made of it, and the tables."""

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
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:  # their names are short: leave them to others
        if str(PEERS) in str(getattr(sys.modules[name], "__file__", "")):
            del sys.modules[name]


def module(name):
    return importlib.import_module(name)


def sized(peer, nbytes, time_us, mode="default", ranks=2, **more):
    what = {"section": "sizes", "op": "allreduce", "dtype": "float32"}
    where = {"peer": peer, "mode": mode, "ranks": ranks, "bytes": nbytes}
    return {**what, **where, "time_us": time_us, **more}


def test_an_order_names_everything():
    case = module("protocol").Case("allreduce", 4096, "bfloat16", "zero")
    assert case.order(10, 3, True) == "run allreduce bfloat16 4096 zero 10 3 1"


def test_answers_of_ranks_become_one():
    protocol = module("protocol")
    answers = [protocol.parse_answer(line) for line in ("ok 1 2.5 7\n", "ok 2 3.5 6\n")]
    merged = protocol.merge(answers)
    assert merged.wrong == 3
    assert merged.times_us == [3.5, 7]  # a collective is over when the slowest rank is


def test_one_refusal_refuses():
    protocol = module("protocol")
    lines = ("ok 0 1", "unsupported mode zero")
    assert protocol.merge([protocol.parse_answer(line) for line in lines]).refusal == "mode zero"


@pytest.mark.parametrize("line", ["", "ok", "ok x", "ok 0 fast", "what"])
def test_what_is_no_answer_is_refused(line):
    protocol = module("protocol")
    with pytest.raises(protocol.ProtocolError):
        protocol.parse_answer(line)


def test_sizes_are_written_as_they_are_read():
    protocol = module("protocol")
    for nbytes in (4, 1 << 10, 3 << 20, 1 << 30):
        assert protocol.parse_bytes(protocol.format_bytes(nbytes)) == nbytes


def test_short_calls_are_timed_several_at_once():
    plan = module("measuring").Plan
    assert plan.for_time(0.2) == plan(40, 200)
    assert plan.for_time(50_000) == plan(3, 1)


def test_the_network_of_a_burst_is_resnet50():
    sizes = module("sections").resnet50()
    assert (len(sizes), sum(sizes)) == (161, 25_557_032)


def test_goals_are_met_missed_or_open():
    goals = module("goals")
    records = [
        sized("hora-core", 4, 0.2, "submit"),
        sized("openmpi", 4, 0.3),
        sized("mpich", 4, 0.1),
        sized("hora", 4, 6.0),
    ]
    rows = {(row.goal, row.case): row for row in goals.table(records)}
    assert rows["P1", "4 B, core, submit"].met is False
    assert rows["P1", "4 B, core, submit"].measured == "0.50 × (0.2 vs. 0.1 µs)"
    assert rows["P2", "4 B, Python, named tensor"].met is False
    assert rows["P4", "64 KiB, core"].met is None
    assert "**missed**" in goals.markdown(rows.values())
    assert {row.goal for row in rows.values()} == {f"P{n}" for n in range(1, 21)}


@pytest.mark.parametrize(
    ("own", "local", "verdict"),
    [(120.0, 200.0, "met"), (150.0, 110.0, "missed"), (150.0, 140.0, "missed by both")],
)
def test_a_row_says_whether_the_goal_is_missed_without_communication_too(own, local, verdict):
    records = [
        sized("hora", 1 << 20, 100.0, p90_us=own),
        sized("hora", 1 << 20, 100.0, "local", p90_us=local),
    ]
    (row,) = (row for row in module("goals").table(records) if row.met is not None)
    assert row.status == verdict
    assert row.measured.endswith(f"100 µs); baseline {local / 100:.2f} ×")


def test_training_is_held_against_one_process_and_against_two_that_only_compute():
    times = {"alone": 1000.0, "lockstep": 1100.0, "hora": 1210.0, "views": 1155.0, "gloo": 2310.0}
    step = {"section": "training", "model": "gpt"}
    records = [step | {"mode": m, "time_us": us, "p90_us": 2 * us} for m, us in times.items()]
    ratio, share = (row for row in module("goals").table(records) if row.met is not None)
    assert ratio.measured == ("2.00 × (1,155 vs. 2,310 µs; p90 2,310 vs. 4,620); baseline 2.10 ×")
    assert share.measured == "+15.5 %; baseline +10.0 %, and +5.0 % over the baseline"
    assert (ratio.status, share.status) == ("met", "missed by both")


def test_goals_of_two_hosts_are_of_gloos_better_side():
    goals = module("goals")
    over_hosts = {"section": "hosts", "ranks": 4}
    mib16 = 16 << 20
    records = [
        sized("hora-auth", 4, 50.0, **over_hosts),
        sized("gloo-bound", 4, 3000.0, **over_hosts),
        sized("gloo-unbound", 4, 900.0, **over_hosts),
        sized("hora-auth", mib16, 10_000.0, **over_hosts),
        sized("hora-tls", mib16, 25_000.0, **over_hosts),
        sized("hora-flat", mib16, 17_000.0, **over_hosts),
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


def test_a_library_between_hosts_is_held_against_its_best_flat_way():
    over_hosts = {"section": "hosts", "ranks": 4}
    mib16 = 16 << 20
    records = [
        sized("hora-over-gloo", mib16, 10_000.0, **over_hosts),
        sized("hora-flat-gloo", mib16, 18_500.0, **over_hosts),
        sized("hora-over-mpi", mib16, 10_000.0, **over_hosts),
        sized("hora-flat-mpi", mib16, 19_000.0, **over_hosts),
        sized("openmpi", mib16, 17_000.0, **over_hosts),
    ]
    rows = {row.case: row for row in module("goals").table(records)}
    assert rows["between hosts over gloo, 16 MiB"].met
    assert rows["between hosts over Open MPI, 16 MiB"].met is False
    assert rows["between hosts over Open MPI, 16 MiB"].target == "≥ 1.8 × openmpi"
    assert rows["between hosts over gloo, 64 MiB"].met is None


def test_mpi_moves_data_for_those_that_mpirun_starts(tmp_path):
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


def test_hosts_share_the_cores_out():
    hosts = module("hosts")
    assert [hosts.cores_of(host, [0, 1, 2, 5]) for host in (0, 1)] == [[0, 2], [1, 5]]
    assert hosts.cores_of(1, [3]) == [3]


def test_the_last_figure_counts_and_refusals_do_not():
    figures = module("goals").Results(
        [sized("gloo", 4, 9.0), sized("gloo", 4, 8.0), sized("gloo", 4, None, refusal="gone")]
    )
    assert figures.us("gloo", 4) == 8.0


def test_headlines_compare_calls_on_two_ranks_with_gloo():
    records = [sized("hora", 4, 6.0), sized("gloo", 4, 300.0), sized("hora-c10d", 4, 9.0, ranks=4)]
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


def test_table_is_written_between_its_markers():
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
def test_the_pages_show_the_last_run():
    assert module("readme_table").main(["--check"]) == 0, (
        "run: python benchmarks/peers/readme_table.py"
    )


WORKER = """
import sys
folder, rank, ranks = sys.argv[1:]
with open(f"{folder}/in.{rank}") as orders, open(f"{folder}/out.{rank}", "w", buffering=1) as out:
    print("ready", ranks, file=out)
    for line in orders:
        if line.startswith("quit"):
            break
        if line.startswith("die"):
            sys.exit("worker: told to die")
        print("ok 0", 10 + int(rank), file=out)
"""


@pytest.fixture
def echo(tmp_path):
    program = tmp_path / "worker.py"
    program.write_text(WORKER)
    command = (sys.executable, str(program), "{folder}", "{rank}", "{ranks}")
    driver = module("driver")
    return driver, driver.Peer("echo", command, per_rank=True)


def test_the_driver_asks_all_ranks_and_ends_them(echo):
    driver, peer = echo
    with driver.RunningPeer(peer, 3) as running:
        assert running.ask("run").times_us == [12]
        family = running.processes()
        assert len(family) == 3
    assert not any(process.is_running() for process in family)
    assert not running.folder.exists()


def test_the_driver_says_why_a_peer_is_gone(echo):
    driver, peer = echo
    with driver.RunningPeer(peer, 2) as running:
        with pytest.raises(driver.PeerError, match="told to die"):
            running.ask("die")
        with pytest.raises(driver.PeerError, match="told to die"):
            running.ask("run")


def test_an_entrant_that_breaks_is_left_out(echo):
    driver, peer = echo
    measuring, protocol = module("measuring"), module("protocol")

    class Dying(protocol.Case):
        def order(self, samples, calls, check):
            return "die"

    with driver.RunningPeer(peer, 2) as first, driver.RunningPeer(peer, 2) as second:
        good = measuring.Entrant(first, protocol.Case("allreduce", 4))
        bad = measuring.Entrant(second, Dying("allreduce", 4))
        tallies = measuring.interleave([good, bad], rounds=3)
    assert tallies[good].medians_us == [11, 11, 11]
    assert "told to die" in tallies[bad].refusal
    assert measuring.record(good, tallies[good])["time_us"] == 11
    assert "time_us" not in measuring.record(bad, tallies[bad])


def test_a_profile_counts_each_sample_once_by_its_kind():
    from profiles import shares

    report = (
        " 50 ;python;libc.so.6;[.] __memmove_avx_unaligned_erms\n"
        " 29 ;pt_data_worker;libc.so.6;[.] __memmove_avx_unaligned_erms\n"
        " 20 ;python;_core.so;[.] hora::ProcessSet::Wait\n"
        " 1 ;python;_core.so;[.] hora::Encode\n"
    )
    assert shares(report) == "copies 50, loaders 29, waiting 20"
