"""The torch.distributed backend: errors, timeouts, the flight recorder, profiler and timeline."""

from __future__ import annotations

import json
import pickle
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from hora.errors import MismatchError, StallError
from hora.torch.distributed import flight_recorder, flight_recorder_trace
from hora.torch.distributed.collectives import backend_of
from support.distributed.process_groups import raise_mismatch_of
from support.jobs.waiting import wait_until

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world"), pytest.mark.torch_version]
SHORT = timedelta(seconds=0.3)
MINUTE = timedelta(seconds=60)


@pytest.fixture
def rank():
    return dist.get_rank()


@pytest.fixture
def pg():
    group = dist.new_group()
    yield group
    dist.barrier()
    dist.destroy_process_group(group)


@pytest.fixture(autouse=True)
def dumps(hvd, tmp_path, monkeypatch):
    """The folder into which the flight recorders of all ranks write."""
    folder = Path(hvd.broadcast_object(str(tmp_path / "dumps"), 0))
    monkeypatch.setenv("TORCH_FR_DUMP_TEMP_FILE", str(folder / "rank_"))
    return folder


def entries_of(trace, group):
    return [entry for entry in trace["entries"] if entry["process_group"][0] == group.group_name]


def let_a_short_timeout_pass(rank):
    """Delays rank 0 until a group with the timeout ``SHORT`` would have failed."""
    if rank == 0:
        time.sleep(3 * SHORT.total_seconds())


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("broadcast", lambda pg: dist.broadcast(torch.ones(1), 0, pg)),
        ("barrier", dist.barrier),
        (r"reduce\(root=0\)", lambda pg: dist.reduce(torch.ones(1), 0, group=pg)),
        (r"gather\(root=0\)", lambda pg: dist.gather(torch.ones(1), None, 0, pg)),
    ],
)
def test_different_collectives_fail_at_once(pg, rank, name, call):
    values = torch.ones(1)
    for _ in range(500):  # the failing call reuses a cached name
        dist.all_reduce(values, dist.ReduceOp.MAX, pg)
    expected = (
        rf"^\w+ #501: ranks disagree on operation: rank 0: all_reduce; ranks? 1\S*: {name}\. "
    )
    with pytest.raises(MismatchError, match=expected):
        raise_mismatch_of(lambda: call(pg) if rank else dist.all_reduce(values, group=pg), pg)
    dist.all_reduce(values, group=pg)
    assert values.item() == pg.size()


def test_timeout_of_a_call_may_exceed_that_of_its_group(pg, rank):
    pg.set_timeout(SHORT)
    let_a_short_timeout_pass(rank)
    assert pg.barrier(timeout=MINUTE).wait()


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("waiting", [0, 1])
def test_timeout_of_a_call_names_the_call_and_the_late_ranks(pg, rank, waiting):
    dist.barrier(pg)
    if rank == waiting:
        expected = r"^all_reduce #2: Timed out waiting 1000ms .* never submitted \w+ #2, .*timeout="
        with pytest.raises(StallError, match=expected) as error:
            pg.allreduce(torch.ones(1), timeout=timedelta(seconds=1)).wait()
        assert error.value.ranks == tuple(sorted(set(range(pg.size())) - {waiting}))
        assert "HORA_" not in str(error.value)


def test_monitored_barrier_waits_for_a_late_rank_0(pg, rank):
    let_a_short_timeout_pass(rank)
    with torch.device("meta"):
        dist.monitored_barrier(pg, SHORT)


@pytest.mark.depends_on_size
def test_monitored_barrier_fails_on_all_ranks_that_arrived(pg, rank):
    if rank != 1:
        expected = f"Rank {rank} successfully reached" if rank else "Ranks 1.* failed to pass"
        with pytest.raises(StallError, match=expected):
            dist.monitored_barrier(pg, timedelta(seconds=2 if pg.size() > 2 else 0.1), True)


def test_monitored_barrier_gives_the_cause_if_a_rank_has_left(pg, rank):
    dist.barrier(pg)
    dist.barrier()
    if rank == 1:
        backend_of(pg).abort()
    elif rank == 0:
        expected = "Rank 1 failed to pass monitoredBarrier .* Original exception: .*rank 1"
        with pytest.raises(StallError, match=expected):
            dist.monitored_barrier(pg, MINUTE)


def test_flight_recorder_lists_the_last_operations(pg, rank):
    dist.all_reduce(torch.ones(2, 3), group=pg)
    dist.all_gather([torch.ones(2).int() for _ in range(pg.size())], torch.ones(2).int(), pg)
    right, left = (rank + 1) % pg.size(), (rank - 1) % pg.size()
    sending = dist.isend(torch.ones(5), right, pg)
    dist.recv(torch.ones(5), left, pg)
    sending.wait()
    keys = ("profiling_name", "collective_seq_id", "p2p_seq_id", "output_sizes", "state")
    assert [tuple(map(entry.get, keys)) for entry in entries_of(flight_recorder_trace(), pg)] == [
        ("gloo:all_reduce", 1, 0, [[2, 3]], "completed"),
        ("gloo:all_gather", 2, 0, [[pg.size(), 2]], "completed"),
        (f"gloo:send {rank}->{right}", 0, 1, [[5]], "completed"),
        (f"gloo:recv {rank}<-{left}", 0, 2, [[5]], "completed"),
    ]


@pytest.mark.parametrize("event", ["freed", "created"])
def test_flight_recorder_tolerates_groups_of_another_thread(pg, event):
    """A background thread dumps the trace, so the script may run between any two of its lines."""

    class Group:
        _spec = backend_of(pg)._spec
        _calls = backend_of(pg)._calls

    others = []

    def create():
        others.append(Group())
        flight_recorder.add_group(-len(others), others[-1])

    def interrupt(frame, kind, argument):
        if event == "freed":
            del others[-1:]
        elif len(others) < 1000:
            create()
        return interrupt

    dist.barrier(pg)
    for _ in range(500):
        create()
    tracer = sys.gettrace()
    sys.settrace(interrupt)
    try:
        trace = flight_recorder_trace()
    finally:
        sys.settrace(tracer)
        others.clear()
    assert [entry["profiling_name"] for entry in entries_of(trace, pg)] == ["gloo:barrier"]


@pytest.mark.depends_on_size
def test_every_rank_dumps_on_a_timeout_and_pytorch_finds_the_late_rank(pg, rank, dumps):
    from torch.distributed.flight_recorder.components import builder, config_manager, loader

    dist.all_reduce(torch.ones(1), group=pg)
    path = dumps / f"rank_{rank}"
    if rank == 1:  # never calls into the group again
        wait_until(path.exists, "the dump", 30)
    else:
        with pytest.raises(StallError):
            pg.broadcast(torch.ones(4), 1, timedelta(seconds=1)).wait()
    last = entries_of(pickle.loads(path.read_bytes()), pg)[-1]
    expected = ("gloo:all_reduce", "completed") if rank == 1 else ("gloo:broadcast", "scheduled")
    assert (last["profiling_name"], last["state"]) == expected
    dist.barrier()
    if torch.__version__ < "2.12":
        pytest.skip("the torchfrtrace of PyTorch 2.11 rejects the records of Gloo")
    args = config_manager.JobConfig().parse_args([str(dumps)])
    details, version = loader.read_dir(args)
    for dump in details.values():  # without the failures of other tests
        entries = entries_of(dump, pg)
        dump["entries"] = [entry | {"record_id": index} for index, entry in enumerate(entries)]
    found = builder.build_db(details, args, version).collectives
    assert [each.missing_ranks for each in found] == [None, {1}]


def test_pytorch_reads_the_dumps_while_a_rank_rewrites_its_own(pg, rank, dumps, monkeypatch):
    """The thread that dumps after a timeout may run later than the call that has timed out."""
    from torch.distributed.flight_recorder.components import config_manager, loader

    args = config_manager.JobConfig().parse_args([str(dumps)])
    rename = Path.replace
    listings = []

    def read_then_rename(source, target):
        listings.append(set(loader.read_dir(args)[0]))
        return rename(source, target)

    dist.barrier(pg)
    flight_recorder.dump_after_timeout()
    dist.barrier(pg)
    monkeypatch.setattr(Path, "replace", read_then_rename)
    flight_recorder.dump_after_timeout()
    assert listings == [{f"rank_{each}" for each in range(pg.size())}]


def test_sends_that_fail_after_a_timeout_do_not_rewrite_the_dump(pg, rank, dumps):
    if rank == 0:
        pg.set_timeout(timedelta(seconds=0.05))
        for _ in range(3):
            with pytest.raises(StallError, match="send timed out"):
                dist.send(torch.ones(1 << 18), 1, pg)
        assert len(entries_of(flight_recorder_trace(), pg)) == 3
        assert len(entries_of(pickle.loads((dumps / "rank_0").read_bytes()), pg)) == 1


def test_profiler_shows_each_call_once(pg, rank):
    peers = (rank + 1) % pg.size(), (rank - 1) % pg.size()
    with torch.autograd.profiler.profile(record_shapes=True) as profile:
        dist.all_reduce(torch.ones(2), group=pg)
        dist.broadcast(torch.ones(3, 2).t(), 0, pg, async_op=True).wait()
        sending = dist.isend(torch.ones(4), peers[0], pg)
        dist.recv(torch.ones(4), peers[1], pg)
        sending.wait()
    events = [event for event in profile.function_events if event.name.startswith("hora:")]
    assert all(event.is_async for event in events)
    assert sorted((event.name, event.input_shapes) for event in events) == [
        ("hora:all_reduce", [[2]]),
        ("hora:broadcast", [[2, 3]]),
        ("hora:recv", [[4]]),
        ("hora:send", [[4]]),
    ]


def test_timeline_covers_process_groups(rank, tmp_path, monkeypatch):
    monkeypatch.setenv("HORA_TIMELINE", str(tmp_path / "trace.json"))
    group = dist.new_group()
    dist.all_reduce(torch.ones(2), group=group)
    dist.destroy_process_group(group)
    (path,) = tmp_path.glob(f"trace.group*.rank{rank}.json" if rank else "trace.group?.json")
    assert "allreduce" in json.dumps(json.loads(path.read_text())).lower()
