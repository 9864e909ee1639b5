"""Process sets: registration, overlapping sets, and errors that leave the group usable."""

from __future__ import annotations

import copy
import pickle
import random

import pytest
import torch
from hora.errors import MismatchError, NotInitializedError, UsageError
from hora.process_sets import add_process_sets, registration_batches


@pytest.fixture
def halves(hvd):
    """The even set, the odd set, and the one of the two that contains this rank."""
    evens = hvd.add_process_set(range(0, hvd.size(), 2))
    odds = hvd.add_process_set(range(1, hvd.size(), 2))
    yield evens, odds, odds if hvd.rank() % 2 else evens
    assert hvd.remove_process_set(evens)
    assert hvd.remove_process_set(odds)
    assert evens.process_set_id is odds.process_set_id is None


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
def test_every_operation_stays_in_its_set(hvd, halves):
    own_set = halves[2]
    ranks = own_set.ranks
    index = own_set.rank()
    assert (own_set.size(), ranks[index]) == (len(ranks), hvd.rank())
    own = torch.tensor([float(hvd.rank())])
    assert hvd.allreduce(own, op=hvd.Sum, process_set=own_set).item() == sum(ranks)
    assert hvd.allreduce(own, process_set=own_set).item() == sum(ranks) / len(ranks)
    assert hvd.allgather(own, process_set=own_set).tolist() == ranks
    assert hvd.broadcast(own, ranks[-1], process_set=own_set).item() == ranks[-1]
    rows = torch.arange(len(ranks)) + 100 * hvd.rank()
    assert hvd.alltoall(rows, process_set=own_set).tolist() == [100 * r + index for r in ranks]
    assert hvd.reducescatter(rows.float(), op=hvd.Min, process_set=own_set).tolist() == [
        100 * ranks[0] + index
    ]
    a, b = hvd.grouped_allreduce([own, rows], op=hvd.Max, process_set=own_set)
    assert (a.item(), b[0].item()) == (ranks[-1], 100 * ranks[-1])
    assert hvd.allgather_object(hvd.rank(), process_set=own_set) == ranks
    assert hvd.broadcast_object(hvd.rank(), ranks[0], process_set=own_set) == ranks[0]
    hvd.barrier(own_set)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
def test_sets_number_unnamed_operations_independently(hvd, halves):
    own_set = halves[2]
    for _ in range(hvd.rank() % 2 * 7):  # only in the odd set
        hvd.allreduce(torch.ones(1), process_set=own_set)
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum, process_set=own_set).item() == own_set.size()


@pytest.mark.ranks(3)
def test_overlapping_sets_in_any_order(hvd):
    rings = [hvd.add_process_set({r, (r + 1) % hvd.size()}) for r in range(hvd.size())]
    for turn in range(20):
        work = [(one, k) for one in rings if one.included() for k in range(5)]
        random.Random(turn * 100 + hvd.rank()).shuffle(work)
        handles = [
            hvd.allreduce_async(torch.ones(k + 1), op=hvd.Sum, name=f"{k}", process_set=one)
            for one, k in work
        ]
        random.Random(hvd.rank()).shuffle(handles)
        assert all(handle.wait()[0].item() == 2 for handle in handles)
    for one in rings:
        hvd.remove_process_set(one)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_mismatched_registration_raises_and_the_job_continues(hvd):
    for _ in range(3):
        with pytest.raises(MismatchError) as caught:
            hvd.add_process_set([0] if hvd.rank() == 0 else [0, 1])
        assert "rank 0: add [0]; rank 1: add [0, 1]" in str(caught.value)
    assert list(hvd.debug_state()["process_sets"]) == [0]
    one = hvd.add_process_set([1])
    other = hvd.add_process_set([0])
    with pytest.raises(MismatchError, match=r"remove \[0\].*remove \[1\]|remove \[1\].*remove"):
        hvd.remove_process_set(one if hvd.rank() == 0 else other)
    assert hvd.remove_process_set(one)
    assert hvd.remove_process_set(other)
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_non_member_is_rejected(hvd):
    one = hvd.add_process_set([1])
    if hvd.rank() != 1:
        for call in (hvd.allreduce, hvd.allreduce_, hvd.allgather, hvd.alltoall, hvd.reducescatter):
            with pytest.raises(UsageError, match=r"process set|ProcessSet"):
                call(torch.ones(2), process_set=one)
        with pytest.raises(UsageError, match=r"process set|ProcessSet"):
            hvd.barrier(one)
    else:
        with pytest.raises(UsageError, match=r"root_rank 0.*ranks 1"):
            hvd.broadcast(torch.ones(2), 0, process_set=one)
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum, process_set=one).item() == 1
    hvd.remove_process_set(one)


@pytest.mark.ranks(3)
def test_a_mismatch_in_a_set_names_global_ranks(hvd):
    own_set = hvd.add_process_set([hvd.size() - 2, hvd.size() - 1])
    if own_set.included():
        with pytest.raises(MismatchError) as caught:
            hvd.allreduce(torch.ones(2 + hvd.rank()), name="differs", process_set=own_set)
        assert str(hvd.size() - 1) in str(caught.value)
        assert "differs" in str(caught.value)
    hvd.remove_process_set(own_set)


def test_sets_are_unregistered_by_shutdown(hvd):
    size = hvd.size()
    hvd.shutdown()
    everyone = hvd.ProcessSet(range(size))
    first = hvd.ProcessSet([0])
    with pytest.raises(UsageError, match="global process set"):
        hvd.init(process_sets=[everyone])
    assert not hvd.is_initialized()
    for turn in range(5):
        hvd.init(process_sets=[first] if size > 1 else None)
        if size > 1 and first.included():
            assert hvd.allreduce(torch.tensor([turn]), process_set=first).item() == turn
        hvd.shutdown()
        assert first.process_set_id is None
    hvd.init()


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_blocking_collectives_reject_a_rank_outside_the_set(hvd):
    last = hvd.add_process_set([hvd.size() - 1])
    collectives = hvd.allreduce, hvd.allgather, hvd.alltoall, hvd.reducescatter
    for collective in () if last.included() else collectives:
        with pytest.raises(UsageError, match=f"rank {hvd.rank()} is not in process set"):
            collective(torch.ones(2), process_set=last)
    hvd.remove_process_set(last)


# --- The ProcessSet class ---


def test_the_global_set(engine, hvd):
    everyone = hvd.global_process_set
    assert (everyone.process_set_id, everyone.ranks) == (0, [*range(hvd.size())])
    assert (everyone.size(), everyone.rank(), everyone.included()) == (hvd.size(), hvd.rank(), True)
    assert repr(everyone) == "<ProcessSet 0: all ranks>"
    assert not hvd.remove_process_set(everyone)
    hvd.shutdown()
    assert (everyone.process_set_id, everyone.ranks, everyone.size()) == (0, [], None)
    hvd.init()


@pytest.mark.parametrize("ranks", [[1], range(1, 2), (1,), torch.tensor([1])])
def test_a_set_is_described_registered_and_removed(engine, hvd, ranks):
    one = hvd.ProcessSet(ranks)
    assert (one.process_set_id, one.ranks, one.size(), one.rank()) == (None, [1], None, None)
    assert one.included() == (hvd.rank() == 1)
    assert repr(one) == "<ProcessSet not registered: ranks [1]>"
    assert hvd.add_process_set(one) is one
    assert (one.process_set_id, one.size(), one.rank()) == (1, 1, 0 if one.included() else None)
    assert repr(one) == "<ProcessSet 1: ranks [1]>"
    with pytest.raises(UsageError, match="already registered"):
        hvd.add_process_set(one)
    if not one.included():
        with pytest.raises(UsageError, match=r"rank \d+ is not in <ProcessSet 1: ranks \[1\]>"):
            hvd.reducescatter_async(torch.ones(2), process_set=one)
    assert hvd.remove_process_set(one)
    assert one.process_set_id is None
    assert not hvd.remove_process_set(one)
    assert hvd.add_process_set(one).process_set_id == 2


@pytest.mark.once
def test_mpi4py_communicator_gives_its_ranks(hvd):
    class Communicator:
        def Get_group(self):
            raise NotImplementedError

        def allgather(self, rank):
            return [9, rank]

    assert hvd.ProcessSet(Communicator()).ranks == sorted([hvd.rank(), 9])


@pytest.mark.once
@pytest.mark.parametrize("ranks", [3, "ab", [0, 0], [1.5], None])
def test_invalid_rank_lists_are_rejected(hvd, ranks):
    with pytest.raises(ValueError, match="process set"):
        hvd.ProcessSet(ranks)


def test_invalid_sets_are_not_registered(engine, hvd):
    n = hvd.size()
    hvd.add_process_set([0])
    for ranks, message in (
        ([], "at least one rank"),
        ([0, n], f"there is no rank {n}, ranks are 0 to {n - 1}"),
        ([-1], "there is no rank -1"),
        (range(n), "use hvd.global_process_set"),
        ([0], r"ranks \[0\] already form process set 1"),
    ):
        with pytest.raises(UsageError, match=message):
            hvd.add_process_set(ranks)
    assert list(hvd.debug_state()["process_sets"]) == [0, 1]


def test_operations_are_routed_and_numbered_per_set(hvd, engine):
    own = [hvd.add_process_set([rank]) for rank in range(hvd.size())][hvd.rank()]
    engine.calls.clear()
    ones = torch.ones(3)
    assert hvd.allreduce(ones, op=hvd.Sum, process_set=own).tolist() == [1] * 3
    hvd.allreduce(ones)
    hvd.allreduce_(ones.clone(), process_set=own)
    assert len(hvd.allgather(ones, process_set=own)) == 3
    hvd.barrier(own)
    hvd.broadcast(ones, hvd.rank(), process_set=own)
    hvd.broadcast_(ones, hvd.rank(), process_set=own)
    assert [(call.process_set, call.name) for call in engine.calls] == [
        (own.process_set_id, "allreduce.noname.0"),
        (0, "allreduce.noname.0"),
        (own.process_set_id, "allreduce.noname.1"),
        (own.process_set_id, "allgather.noname.0"),
        (own.process_set_id, "barrier.noname.0"),
        (own.process_set_id, "broadcast.noname.0"),
        (own.process_set_id, "broadcast.noname.1"),
    ]


@pytest.mark.once
@pytest.mark.parametrize("call", ["allreduce", "allreduce_", "allgather", "alltoall", "barrier"])
def test_unregistered_sets_are_rejected(hvd, call):
    arguments = () if call == "barrier" else (torch.ones(4),)
    operation = getattr(hvd, call)
    with pytest.raises(UsageError, match=r"ranks \[1\]>: call hvd.add_process_set"):
        operation(*arguments, process_set=hvd.ProcessSet([1]))
    with pytest.raises(UsageError, match=r"\[1\] is not a ProcessSet"):
        operation(*arguments, process_set=[1])
    hvd.shutdown()
    with pytest.raises(NotInitializedError):
        operation(*arguments, process_set=hvd.ProcessSet([1]))
    hvd.init()


def test_sets_given_to_init(engine, hvd):
    hvd.shutdown()
    first = hvd.ProcessSet([0])
    second = hvd.ProcessSet([1])
    same = hvd.ProcessSet([1])
    for sets in ([first], [first], [first, second], [same]):
        hvd.init(process_sets=sets)
    assert (first.process_set_id, second.process_set_id, same.process_set_id) == (1, 2, 2)
    hvd.shutdown()
    assert first.process_set_id is second.process_set_id is None
    hvd.init(process_sets="dynamic")
    assert hvd.add_process_set(second).process_set_id == 1


def test_init_with_bad_sets_leaves_the_process_as_before(engine, hvd):
    hvd.shutdown()
    for bad in ([hvd.ProcessSet([99])], [hvd.ProcessSet([1]), hvd.ProcessSet([1])], [[0, 1]]):
        with pytest.raises(UsageError):
            hvd.init(process_sets=bad)
        assert not hvd.is_initialized()
    hvd.init()


@pytest.mark.once
def test_ranks_given_to_init(hvd):
    n = hvd.size()
    hvd.shutdown()
    for good in (None, [], [*range(n)], range(n)):
        hvd.init(good)
        hvd.shutdown()

    class Communicator:
        def Get_size(self):
            return n + 1

    for bad in ([0], Communicator()):
        with pytest.raises(UsageError, match=rf"all {n} ranks.*hvd.add_process_set"):
            hvd.init(bad)
    hvd.init()


def test_equality_copies_and_pickles(engine, hvd):
    one = hvd.ProcessSet([0, 1])
    other = hvd.ProcessSet([1, 0])
    assert one == other
    assert hash(one) == hash(other)
    assert one != hvd.ProcessSet([0, 2])
    assert hvd.ProcessSet(range(hvd.size())) != hvd.global_process_set
    assert one != [0, 1]
    for original in (hvd.add_process_set([1]), hvd.global_process_set):
        assert copy.deepcopy(original) is copy.copy(original) is original
        assert pickle.loads(pickle.dumps(original)) is original
    assert pickle.loads(pickle.dumps(hvd.ProcessSet([2, 3]))) == hvd.ProcessSet([2, 3])


def test_registration_batches_follow_adds_and_removes(engine, hvd):
    first, second = add_process_sets([hvd.ProcessSet([0]), hvd.ProcessSet([1])])
    assert registration_batches() == [[first, second]]
    hvd.remove_process_set(hvd.ProcessSet([0]))
    hvd.add_process_set(first)
    assert registration_batches() == [[second], [first]]
    hvd.shutdown()
    assert registration_batches() == []
    hvd.init()
