"""The wait-for graph, on constructed reports."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hora.diagnosis.call_site import reduces_gradients
from hora.diagnosis.collect import RankReport
from hora.diagnosis.wait_graph import WaitGraph
from hora.frameworks import gradients

Json = dict[str, Any]
BACKWARD = '  File "/lib/python3/site-packages/torch/autograd/graph.py", line 8 in run\n'


def pending(name: str, kind: str = "barrier", **fields: Any) -> Json:
    defaults = {"call": 0, "age_s": 30.0, "has_started": False, "waiting_for": []}
    flags = {"waiter": "main", "peer": None, "tag": 0}
    return {"name": name, "kind": kind, **defaults, **flags, **fields}


def call(number: int = 1, **fields: Any) -> Json:
    return pending(f"barrier #{number}", call=number, **fields)


def recv(peer: int, **fields: Any) -> Json:
    name = f"recv from rank {peer}, tag 0"
    return pending(name, "recv", peer=peer, **fields)


def group(name: str, ranks: Sequence[int], *operations: Json, **fields: Any) -> Json:
    spans = [[ranks[0], ranks[-1] + 1]] if isinstance(ranks, range) else [[r, r + 1] for r in ranks]
    return {
        "key": name,
        "name": name,
        "desc": f"{name}_group",
        "process_set": None if name else 0,
        "ranks": spans,
        "calls_issued": max((each["call"] for each in operations), default=0),
        "calls": 0,
        "pending_count": len(operations),
        "pending": list(operations),
        "timed_out": [],
        **fields,
    }


def job(*ranks: Json | list[Json] | str) -> list[RankReport]:
    """Each rank is given by its groups, or by its state if it has no report."""
    return [
        RankReport(rank, groups, 1, "h", None)
        if isinstance(groups, str)
        else RankReport(rank, "ok", 1, "h", {"groups": [groups] if "name" in groups else groups})
        for rank, groups in enumerate(ranks)
    ]


def text_of(reports: list[RankReport]) -> str:
    hang = WaitGraph(reports).main_hang()
    assert hang is not None
    return hang.text


def cycle(**fields: Any) -> list[RankReport]:
    a = ("a", [0, 1])
    b = ("b", [1, 2])
    c = ("c", [0, 2])
    return job(
        [group(*a, call(**fields)), group(*c), group("d", [0, 3])],
        [group(*a), group(*b, call())],
        [group(*b), group(*c, call())],
        group("d", [0, 3], call()),
    )


def test_a_cycle_across_groups() -> None:
    graph = WaitGraph(cycle())
    assert graph.deadlock == [0, 1, 2]
    assert text_of(cycle()) == (
        "Rank 0 waits for rank 1 in barrier #1 in group 'a' (a_group). "
        "Rank 1 waits for rank 2 in barrier #1 in group 'b' (b_group). "
        "Rank 2 waits for rank 0 in barrier #1 in group 'c' (c_group). "
        "This is a deadlock: ranks 0-2 wait for each other. "
        "Issue the operations in the same order on every rank."
    )
    outside = graph.hang_of(3)
    assert outside is not None
    assert outside.text.endswith(f"in group 'd' (d_group). {text_of(cycle())}")


@pytest.mark.parametrize(
    ("fields", "window_s"),
    [
        ({"age_s": 0.5}, 0.0),
        ({"age_s": 2.5}, 2.0),
        ({"has_started": True}, 0.0),
        ({"waiter": None}, 0.0),
        ({"waiter": "other", "age_s": 5.0}, 0.0),
    ],
)
def test_an_uncertain_cycle_is_no_deadlock(fields: Json, window_s: float) -> None:
    graph = WaitGraph(cycle(**fields), window_s)
    assert graph.deadlock == []
    assert "deadlock" not in getattr(graph.main_hang(), "text", "")


def test_a_wait_that_has_timed_out_counts_only_on_request() -> None:
    reports = job(
        group("a", [0, 1], timed_out=[recv(1, age_s=0.05)]),
        group("a", [0, 1], recv(0)),
    )
    assert WaitGraph(reports).deadlock == []
    assert WaitGraph(reports, with_timed_out=True).deadlock == [0, 1]


@pytest.mark.parametrize(
    ("root", "conclusion"),
    [
        ([], "is not waiting for another rank"),
        ("stopped", "is stopped by a signal or a debugger"),
        ("unreachable", "is unreachable: its host is silent"),
    ],
)
def test_a_chain_through_a_receive(root: Any, conclusion: str) -> None:
    a, b = ("a", [0, 1, 2]), ("b", [2, 3])
    reports = job(group(*a, call()), group(*a, call()), [group(*a), group(*b, recv(3))], root)
    assert text_of(reports) == (
        "Ranks 0-1 wait for rank 2 in barrier #1 in group 'a' (a_group). "
        f"Rank 2 waits for rank 3 in recv in group 'b' (b_group). Rank 3 on h {conclusion}."
    )


def test_a_rank_that_has_exited_after_a_timeout_is_not_its_cause() -> None:
    reports = job("exited", group("a", range(3), timed_out=[call()]), group("a", range(3)))
    assert getattr(WaitGraph(reports, with_timed_out=True).hang_of(1), "roots", []) == [2]


def test_a_stopped_rank_is_the_root_of_a_transfer() -> None:
    assert "Rank 1 on h is stopped" in text_of(
        job(group("a", [0, 1], call(has_started=True)), "stopped")
    )


def test_a_receive_from_any_rank_needs_only_one_running_rank() -> None:
    ranks = range(3)
    any_rank = pending("recv from any rank, tag 0", "recv")
    waiting = [group("a", ranks, any_rank), group("a", ranks, recv(0))]
    assert WaitGraph(job(*waiting, group("a", ranks))).deadlock == []
    assert WaitGraph(job(*waiting, group("a", ranks, recv(0)))).deadlock == [0, 1, 2]


def test_matching_messages_and_listeners_are_no_hang() -> None:
    send = pending("send to rank 0, tag 0", "send", peer=0)
    assert WaitGraph(job(group("a", [0, 1], recv(1)), group("a", [0, 1], send))).waits == {}
    listeners = [group("a", [0, 1], recv(1 - r, waiter="other")) for r in range(2)]
    assert WaitGraph(job(*listeners)).waits == {}


@pytest.mark.parametrize(
    ("fields", "deadlock"), [({}, [0, 1]), ({"calls": 1}, []), ({"pending_count": 99}, [])]
)
def test_a_name_is_missing_unless_the_rank_is_ahead_or_its_list_is_cut(
    fields: Json, deadlock: list[int]
) -> None:
    reports = job(group("", [0, 1], pending("x")), group("", [0, 1], pending("y"), **fields))
    assert WaitGraph(reports).deadlock == deadlock


def test_a_rank_that_has_joined_is_not_missing() -> None:
    world = ("", range(3))
    reports = job(
        group(*world, pending("<join>", "join")),
        group(*world, pending("w", "allreduce")),
        group(*world),
    )
    graph = WaitGraph(reports)
    assert graph.deadlock == []
    assert graph.waits[1].operation.missing == {2}


def test_a_late_rank_gets_no_advice_without_evidence() -> None:
    waiting, late = job(group("a", [0, 1], pending("all_reduce #9", "allreduce", call=9)), [])
    script = '  File "t.py", line {} in main\n  File "t.py", line 50 in <module>\n'
    inner = '  File "/lib/python3/x.py", line 1 in write\n  File "t.py", line 3 in save\n'
    late = replace(late, stack=inner + script.format(30))
    place = "another rank: it is in save at t.py:3, called from main at t.py:30."
    for stack in script.format(20), BACKWARD + script.format(20):
        assert text_of([replace(waiting, stack=stack), late]).endswith(place)


@pytest.mark.parametrize("is_cycle", [False, True])
def test_a_chain_of_1000_ranks_is_summarized(is_cycle: bool) -> None:
    ranks = range(1000)
    last = group("a", ranks, recv(0)) if is_cycle else group("a", ranks)
    graph = WaitGraph(job(*(group("a", ranks, recv(rank + 1)) for rank in ranks[:-1]), last))
    hang = graph.main_hang()
    assert hang is not None
    assert (hang.roots, hang.deadlock) == (([], list(ranks)) if is_cycle else ([999], []))
    assert f"through {994 + is_cycle} more ranks" in hang.text
    assert max(len(getattr(graph.hang_of(rank), "text", "")) for rank in ranks) < 600


def test_deadlocks_agree_with_a_transitive_closure() -> None:
    generator = random.Random(0)
    for _ in range(300):
        ranks = range(7)
        edges = {r: set(generator.sample(ranks, generator.randrange(3))) - {r} for r in ranks}
        groups = [group(str(r), sorted({r, *edges[r]}), call()) for r in ranks]
        graph = WaitGraph(job(*groups))
        for via in ranks:
            for rank in ranks:
                edges[rank] |= edges[via] if via in edges[rank] else set()
        assert graph.deadlock == [rank for rank in ranks if rank in edges[rank]]
        assert all(graph.hang_of(rank) for rank in ranks if edges[rank])


def test_stack_in_the_reducer_of_keras_counts_as_a_gradient_reduction() -> None:
    assert reduces_gradients(f'  File "{gradients.__file__}", line 8 in reduce\n')


@pytest.mark.parametrize(
    ("survivors", "has_new_rank"),
    [((), False), ((0, 2), True), ((1,), True), ((0, 1, 2), False)],
)
def test_advice_about_a_new_rank_needs_one_in_a_deadlock_with_a_survivor(survivors, has_new_rank):
    stack = '  File "/site-packages/hora/elastic/retry_loop.py", line 8 in _admit_new_ranks\n'
    reports = [replace(each, stack=stack if each.rank in survivors else "") for each in cycle()]
    assert ("A new rank runs" in text_of(reports)) == has_new_rank
    assert ("in the same order" in text_of(reports)) != has_new_rank
