"""Gradients of the blocking operations, on a fake engine with identical ranks."""

from __future__ import annotations

import pytest
import torch
from hora.errors import UsageError


@pytest.fixture
def hvd(core, hvd):
    hvd.shutdown()
    core.size = 3
    hvd.init()
    core.calls.clear()
    return hvd


def leaf(*shape):
    return torch.ones(*shape, requires_grad=True)


# Each operation and its input gradient when the output gradient is 1 on all 3 ranks.
CASES = {
    "sum": (lambda hvd, x: hvd.allreduce(x, op=hvd.Sum), 3.0),
    "average": (lambda hvd, x: hvd.allreduce(x), 1.0),
    "scaled": (lambda hvd, x: hvd.allreduce(x, prescale_factor=0.5), 0.5),
    "compressed": (lambda hvd, x: hvd.allreduce(x, compression=hvd.Compression.bf16), 1.0),
    "group": (lambda hvd, x: hvd.grouped_allreduce([x], op=hvd.Sum)[0], 3.0),
    "allgather": (lambda hvd, x: hvd.allgather(x), 1.0),
    "broadcast": (lambda hvd, x: hvd.broadcast(x, 0), 1.0),
    "broadcast from another": (lambda hvd, x: hvd.broadcast(x, 1), 0.0),
    "alltoall": (lambda hvd, x: hvd.alltoall(x), 1.0),
    "reducescatter": (lambda hvd, x: hvd.reducescatter(x), 1.0),
    "reducescatter sum": (lambda hvd, x: hvd.reducescatter(x, op=hvd.Sum, postscale_factor=2.0), 6),
}


@pytest.mark.parametrize("case", CASES)
def test_gradients(core, hvd, case):
    call, expected = CASES[case]
    x = leaf(3, 2)
    # sum() passes an expanded (stride 0) gradient to backward.
    call(hvd, x).sum().backward()
    assert torch.equal(x.grad, torch.full((3, 2), float(expected)))
    forward, backward = core.names
    assert backward == f"{forward}.grad"


@pytest.mark.parametrize("case", CASES)
def test_second_derivatives(hvd, case):
    # Each operation scales by its gradient g, so sum(op(x)^2) has both derivatives 2 g^2 at x = 1.
    call, gradient = CASES[case]
    expected = torch.full((3, 2), 2.0 * gradient**2)
    x = leaf(3, 2)
    (first,) = torch.autograd.grad(call(hvd, x).square().sum(), x, create_graph=True)
    (second,) = torch.autograd.grad(first.sum(), x)
    assert torch.equal(first, expected)
    assert torch.equal(second, expected)


@pytest.mark.parametrize("case", CASES)
def test_without_a_gradient_there_is_no_graph(hvd, case):
    call = CASES[case][0]
    assert not call(hvd, torch.ones(3, 2)).requires_grad
    with torch.no_grad():
        assert not call(hvd, leaf(3, 2)).requires_grad


@pytest.mark.parametrize("case", CASES)
def test_results_may_be_changed_in_place(hvd, case):
    x = leaf(3, 2)
    result = CASES[case][0](hvd, x)
    result += 1
    result.sum().backward()
    assert torch.equal(x.grad, torch.full((3, 2), float(CASES[case][1])))


def test_groups(core, hvd):
    x, y = leaf(2), torch.ones(3, dtype=torch.int64)
    out, whole = hvd.grouped_allreduce([x, y], op=hvd.Sum, name="g")
    assert not whole.requires_grad
    out.sum().backward()
    assert core.names == ["g", "g.grad"]
    assert x.grad.tolist() == [3, 3]
    a, b = leaf(2, 2), leaf(())
    first, second = hvd.grouped_allgather([a, b])
    (first.sum() + 2 * second.sum()).backward()
    assert torch.equal(a.grad, torch.ones(2, 2))
    assert b.grad.item() == 2


def test_alltoall_gives_unsent_rows_a_zero_gradient(hvd):
    x = leaf(4, 2)
    received, counts = hvd.alltoall(x, splits=[1, 1, 1])
    assert not counts.requires_grad
    received.sum().backward()
    assert torch.equal(x.grad, torch.tensor([[1.0, 1], [1, 1], [1, 1], [0, 0]]))


@pytest.mark.parametrize("op", ["Min", "Max", "Product", "Adasum"])
def test_nonlinear_reductions_raise_in_backward(hvd, op):
    result = hvd.allreduce(leaf(2), op=getattr(hvd, op))
    with pytest.raises(UsageError, match=f"allreduce with op={op} has no gradient.*detach"):
        result.sum().backward()


def test_engine_errors_propagate_from_forward_and_backward(core, hvd):
    core.fail_submit = UsageError("no")
    with pytest.raises(UsageError, match="no"):
        hvd.allreduce(leaf(2))
    core.fail_submit = None
    result = hvd.allreduce(leaf(2))
    core.fail_submit = UsageError("no")
    with pytest.raises(UsageError, match="no"):
        result.sum().backward()
