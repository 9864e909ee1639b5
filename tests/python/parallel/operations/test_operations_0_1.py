"""The low-level operation API of release 0.1 still works."""

import importlib

import pytest
import torch
from hora.core.ops import NameRing, NameRings, forget_names
from hora.errors import UsageError
from hora.torch import autograd, handle, kinds, profiling, submission, tensors

EXPORTED = {
    "autograd": "Gradient differentiable is_linear needs_grad no_gradient",
    "handle": "Handle PreparedHandle poll synchronize wait_all",
    "kinds": "ALLGATHER ALLREDUCE ALLTOALL BROADCAST REDUCESCATTER Kind Terms chosen_op passes "
    "reduction_terms refusal title",
    "profiling": "profiled profiling run_in_range submit_in_range try_run_in_range",
    "submission": "ALLREDUCE BROADCAST Gathering Terms as_group gathered_tensor mark_changed "
    "run_plain start_gathering start_group_in_place start_group_out_of_place start_group_scatter "
    "start_in_place start_out_of_place",
    "tensors": "MOVABLE NUMBERS REDUCIBLE check_tensor dense is_direct is_plain may_overlap",
}
SUM = kinds.Terms()


@pytest.mark.parametrize("module", EXPORTED)
def test_every_exported_name_resolves(module):
    old = importlib.import_module(f"hora.torch.{module}")
    for name in EXPORTED[module].split():
        assert not isinstance(getattr(old, name), type(torch)), name
    assert not hasattr(old, "never")


def ones():
    return torch.ones(4)


def test_operations(hvd):
    size = hvd.size()
    total = [float(size)] * 4
    for start in (submission.start_in_place, submission.start_out_of_place):
        for blocking in (False, True):
            assert start(kinds.ALLREDUCE, None, ones(), SUM, blocking).wait().tolist() == total
    for start in (submission.start_group_in_place, submission.start_group_out_of_place):
        both = start(kinds.ALLREDUCE, "group", [ones(), ones()], SUM).wait()
        assert [one.tolist() for one in both] == [total, total]
    rows = torch.ones(size)
    (share,) = submission.start_group_scatter("rows", [rows], SUM, hvd.rank(), size).wait()
    assert share.tolist() == [size]
    (gathered,) = submission.start_gathering(kinds.ALLGATHER, "rows", [ones()], SUM).wait()
    assert gathered.rows == [4] * size
    (received,) = submission.start_gathering(
        kinds.ALLTOALL, "split", [rows], SUM, [1] * size
    ).wait()
    assert received.rows == [1] * size


def test_fast_path_functions(hvd):
    total = [float(hvd.size())] * 4
    tensor = ones()
    assert submission.run_plain(kinds.ALLREDUCE, None, tensor, tensor, hvd.Sum, -1, 1.0, 1.0, 0, 0)
    assert tensor.tolist() == total
    strided = torch.ones(2, 2).t()
    assert not submission.run_plain(kinds.ALLREDUCE, "x", strided, strided)
    number = kinds.ALLREDUCE.number
    terms = (hvd.Sum, -1, 1.0, 1.0, 0, None, 3)
    for run in (profiling.run_in_range, profiling.submit_in_range, profiling.try_run_in_range):
        tensor = ones()
        done = run(number, "ranged", tensor, tensor, *terms)
        if done is not True:
            done.wait()
        assert tensor.tolist() == total
    assert not profiling.try_run_in_range(number, "ranged", strided, strided)


def test_checks(hvd):
    assert kinds.passes(kinds.ALLREDUCE, "x", ones(), SUM)
    assert not kinds.passes(kinds.ALLREDUCE, "x", torch.ones(2, 2).t(), SUM)
    mean = kinds.reduction_terms(None, None, 1.0, 1.0, hvd.global_process_set)
    assert mean.reduce_op == hvd.Average
    with pytest.raises(UsageError, match=r"grouped_allreduce 'x', tensor 1 .*no average"):
        kinds.passes(kinds.ALLREDUCE, "x", torch.tensor([True]), mean, 1)
    assert tensors.is_plain(ones(), tensors.NUMBERS)
    assert not tensors.is_direct(torch.tensor([True]), tensors.NUMBERS)
    assert autograd.is_linear(SUM)
    with pytest.raises(UsageError, match="this with op=Sum has no gradient"):
        autograd.no_gradient("this", SUM)([])


def test_names_from_a_ring(hvd):
    rings = NameRings("mine")
    ring = rings[0]
    assert isinstance(ring, NameRing)
    for turn in range(300):
        slot = ring.claim()
        assert ring.names[slot] == f"mine.noname.{turn % 256}"
        submitted = hvd.allreduce_async_(ones(), name=ring.names[slot], op=hvd.Sum)
        doubled = handle.PreparedHandle(submitted, None, lambda: 2 * hvd.size(), ring, slot)
    assert doubled.wait() == 2 * hvd.size()
    error = UsageError("rejected")
    slot = kinds.ALLREDUCE.ring.claim()
    name = kinds.ALLREDUCE.ring.names[slot]
    assert kinds.refusal(error, kinds.ALLREDUCE, None, name, SUM) is error
    assert kinds.ALLREDUCE.ring.claim() == slot
    forget_names()
    assert ring.claim() == 0
