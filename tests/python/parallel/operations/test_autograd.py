"""Gradients of collectives, compared with one process that has all data."""

from __future__ import annotations

import threading

import pytest
import torch
from hora.errors import UsageError


def weights_of(rank, shape):
    return torch.arange(1.0, 1 + torch.Size(shape).numel()).reshape(shape) * (rank + 1)


def gradient_of(hvd, call, x):
    """Returns the gradient of x when rank r weights the result by ``weights_of(r)``."""
    result = call(x)
    (result * weights_of(hvd.rank(), result.shape)).sum().backward()
    return x.grad


def summed(hvd, shape):
    return sum(weights_of(rank, shape) for rank in range(hvd.size()))


@pytest.fixture
def x(hvd):
    return torch.full((hvd.size(), 3), float(hvd.rank()), requires_grad=True)


@pytest.mark.depends_on_size
def test_allreduce(hvd, x):
    total = summed(hvd, x.shape)
    assert torch.equal(gradient_of(hvd, lambda x: hvd.allreduce(x, op=hvd.Sum), x), total)
    x.grad = None
    torch.testing.assert_close(gradient_of(hvd, hvd.allreduce, x), total / hvd.size())
    x.grad = None
    grouped = gradient_of(hvd, lambda x: hvd.grouped_allreduce([x, x])[1], x)
    torch.testing.assert_close(grouped, total / hvd.size())


@pytest.mark.depends_on_size
def test_allgather_with_different_rows(hvd):
    me, n = hvd.rank(), hvd.size()
    x = torch.ones(me + 1, 2, requires_grad=True)
    mean = summed(hvd, (n * (n + 1) // 2, 2)) / n
    start = me * (me + 1) // 2
    torch.testing.assert_close(gradient_of(hvd, hvd.allgather, x), mean[start : start + me + 1])


@pytest.mark.ranks(2)
def test_broadcast_of_infinite_gradients(hvd):
    x = torch.ones(2, requires_grad=True)
    hvd.broadcast(x, 0).backward(torch.tensor([1.0, torch.inf]))
    expected = [1.0, torch.inf] if hvd.rank() == 0 else [0.0, 0.0]
    assert x.grad.tolist() == expected


@pytest.mark.depends_on_size
def test_broadcast(hvd, x):
    root = hvd.size() - 1
    mean = summed(hvd, x.shape) / hvd.size()
    expected = mean if hvd.rank() == root else torch.zeros_like(mean)
    torch.testing.assert_close(gradient_of(hvd, lambda x: hvd.broadcast(x, root), x), expected)


@pytest.mark.depends_on_size
def test_alltoall(hvd, x):
    expected = torch.stack([weights_of(r, x.shape)[hvd.rank()] for r in range(hvd.size())])
    assert torch.equal(gradient_of(hvd, hvd.alltoall, x), expected)
    splits = torch.arange(hvd.size())
    y = torch.ones(int(splits.sum()) + 1, requires_grad=True)
    received, counts = hvd.alltoall(y, splits)
    assert not counts.requires_grad
    received.sum().backward()
    assert y.grad.tolist() == [1.0] * int(splits.sum()) + [0.0]


@pytest.mark.depends_on_size
def test_reducescatter(hvd, x):
    shares = torch.cat([weights_of(r, (1, 3)) for r in range(hvd.size())])
    assert torch.equal(gradient_of(hvd, hvd.reducescatter, x), shares)
    x.grad = None
    total = gradient_of(hvd, lambda x: hvd.reducescatter(x, op=hvd.Sum), x)
    assert torch.equal(total, shares * hvd.size())


@pytest.mark.cpu_only("autograd has one thread per GPU, which would wait in the first gradient")
def test_gradients_match_by_name(hvd):
    xs = [torch.ones(2, requires_grad=True) for _ in range(6)]
    results = [hvd.allreduce(x, op=hvd.Sum, name=f"w{k}") for k, x in enumerate(xs)]
    order = range(6) if hvd.rank() % 2 else range(5, -1, -1)
    # One thread per backward pass, started in a different order on each rank.
    threads = [threading.Thread(target=results[k].mul(k + 1).sum().backward) for k in order]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [x.grad[0].item() for x in xs] == [(k + 1) * hvd.size() for k in range(6)]


@pytest.mark.depends_on_size
def test_second_derivatives(hvd):
    x = torch.tensor([2.0], requires_grad=True)
    (first,) = torch.autograd.grad(hvd.allreduce(x, op=hvd.Sum).pow(3), x, create_graph=True)
    (second,) = torch.autograd.grad(first, x)
    n = hvd.size()
    assert second.item() == pytest.approx(n * 6 * (2 * n) * n)


# --- With the same values on every rank ---


def leaf(*shape):
    return torch.ones(*shape, requires_grad=True)


# Each operation, and the factor by which it scales the gradient on rank r of n.
CASES = {
    "sum": (lambda hvd, x: hvd.allreduce(x, op=hvd.Sum), lambda r, n: n),
    "average": (lambda hvd, x: hvd.allreduce(x), 1),
    "scaled": (lambda hvd, x: hvd.allreduce(x, prescale_factor=0.5), 0.5),
    "compressed": (lambda hvd, x: hvd.allreduce(x, compression=hvd.Compression.bf16), 1),
    "group": (lambda hvd, x: hvd.grouped_allreduce([x], op=hvd.Sum)[0], lambda r, n: n),
    "allgather": (lambda hvd, x: hvd.allgather(x), 1),
    "broadcast": (lambda hvd, x: hvd.broadcast(x, 0), lambda r, n: r == 0),
    "alltoall": (lambda hvd, x: hvd.alltoall(x), 1),
    "reducescatter": (lambda hvd, x: hvd.reducescatter(x), 1),
    "reducescatter sum": (
        lambda hvd, x: hvd.reducescatter(x, op=hvd.Sum, postscale_factor=2.0),
        lambda r, n: 2 * n,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_first_and_second_derivatives(engine, hvd, case):
    call, factor = CASES[case]
    factor = factor(hvd.rank(), hvd.size()) if callable(factor) else factor
    x = leaf(hvd.size(), 2)
    result = call(hvd, x)
    result += 1  # results may be changed in place
    result.sum().backward()  # sum() passes an expanded (stride 0) gradient to backward
    assert torch.equal(x.grad, torch.full_like(x, factor))
    forward, backward = engine.names
    assert backward == f"{forward}.grad"
    # At x = 1, both derivatives of sum(op(x)^2) are 2 factor^2. Allgather and broadcast average
    # the gradients of the ranks, of which only one contributes to the second derivative.
    (first,) = torch.autograd.grad(call(hvd, x).square().sum(), x, create_graph=True)
    (second,) = torch.autograd.grad(first.sum(), x)
    assert torch.equal(first, torch.full_like(x, 2 * factor**2))
    divisor = hvd.size() if case in ("allgather", "broadcast") else 1
    torch.testing.assert_close(second, first / divisor)
    assert not call(hvd, x.detach()).requires_grad
    with torch.no_grad():
        assert not call(hvd, x).requires_grad


def test_groups(engine, hvd):
    x, y = leaf(2), torch.ones(3, dtype=torch.int64)
    out, whole = hvd.grouped_allreduce([x, y], op=hvd.Sum, name="g")
    assert not whole.requires_grad
    out.sum().backward()
    assert engine.names == ["g", "g.grad"]
    assert x.grad.tolist() == [hvd.size()] * 2
    a, b = leaf(2, 2), leaf(())
    first, second = hvd.grouped_allgather([a, b])
    (first.sum() + 2 * second.sum()).backward()
    assert torch.equal(a.grad, torch.ones(2, 2))
    assert b.grad.item() == 2


@pytest.mark.once
@pytest.mark.parametrize("op", ["Min", "Max", "Product", "Adasum"])
def test_nonlinear_reductions_raise_in_backward(hvd, op):
    result = hvd.allreduce(leaf(2), op=getattr(hvd, op))
    with pytest.raises(UsageError, match=f"allreduce with op={op} has no gradient.*detach"):
        result.sum().backward()


def test_engine_errors_propagate_from_forward_and_backward(engine, hvd):
    engine.failure = UsageError("no")
    with pytest.raises(UsageError, match="no"):
        hvd.allreduce(leaf(2))
    engine.failure = None
    result = hvd.allreduce(leaf(2))
    engine.failure = UsageError("no")
    with pytest.raises(UsageError, match="no"):
        result.sum().backward()
