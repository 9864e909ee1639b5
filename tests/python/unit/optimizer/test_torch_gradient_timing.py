"""Tests of when gradients are submitted: during the backward pass, or together in step()."""

from __future__ import annotations

import pytest
import torch
from support.training.small_model import small_loss, small_model, wrapped


@pytest.fixture
def model():
    return small_model()


@pytest.fixture
def deferred(hvd, model):
    """An optimizer without overlap, which submits all gradients in step()."""
    return wrapped(hvd, model, overlap=False)


@pytest.mark.parametrize("overlap", [None, False, True])
def test_one_host_overlaps_only_on_request(engine, hvd, model, overlap):
    optimizer = wrapped(hvd, model, overlap=overlap)
    small_loss(model).backward()
    assert len(engine.calls) == (4 if overlap else 0)
    optimizer.step()
    assert len(engine.calls) == 4


@pytest.mark.parametrize("groups", [None, 2])
def test_without_overlap_gradients_are_submitted_in_step(engine, hvd, model, groups):
    optimizer = wrapped(hvd, model, overlap=False, groups=groups)
    for step in range(2):
        small_loss(model).backward()
        assert len(engine.calls) == step * (groups or 4)
        optimizer.step()
        optimizer.zero_grad()
    assert len(engine.calls) == 2 * (groups or 4)


def test_further_and_discarded_passes_cost_nothing_without_overlap(engine, model, deferred):
    small_loss(model).backward()
    deferred.zero_grad()
    small_loss(model).backward()
    small_loss(model).backward()
    deferred.step()
    deferred.zero_grad()
    small_loss(model).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
    with pytest.warns(RuntimeWarning, match="changed after backward"):
        deferred.step()
    deferred.zero_grad()
    small_loss(model).backward()
    deferred.step()
    assert len(engine.calls) == 12


def test_sparse_and_missing_gradients_are_submitted_in_the_same_step(engine, hvd):
    table = torch.nn.Embedding(6, 2, sparse=True)
    head = torch.nn.Linear(2, 2)
    unused = torch.nn.Parameter(torch.ones(3))
    sgd = torch.optim.SGD([*table.parameters(), *head.parameters(), unused], lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, overlap=False)
    head(table(torch.tensor([1]))).sum().backward()
    assert engine.calls == []
    optimizer.step()
    assert sorted(len(c.input) if isinstance(c.input, list) else 0 for c in engine.calls) == [
        0,
        0,
        0,
        3,  # the table's indices, values and shape
    ]
    assert unused.grad is not None


# --- gradient_as_bucket_view ---


def test_gradients_move_into_their_views(engine, hvd, model):
    optimizer = wrapped(hvd, model, gradient_as_bucket_view=True)
    addresses = set()
    for _ in range(3):
        small_loss(model).backward()
        addresses.add(tuple(p.grad.data_ptr() for p in model.parameters()))
        optimizer.step()
        optimizer.zero_grad()
    assert len(addresses) == 1
    # The last parameter comes first, and each is aligned to a cache line.
    first, *_, last = next(iter(addresses))
    assert 0 < first - last <= 4 * 64


def test_views_have_separate_version_counters(hvd, model):
    optimizer = wrapped(hvd, model, gradient_as_bucket_view=True)
    small_loss(model).backward()
    optimizer.step()
    gradients = [p.grad for p in model.parameters()]
    before = [g._version for g in gradients]
    gradients[0].add_(1)
    assert [g._version for g in gradients[1:]] == before[1:]


def test_non_contiguous_gradients_move_into_their_views(hvd):
    layer = torch.nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
    reference = torch.nn.Conv2d(3, 4, 2)
    reference.load_state_dict(layer.state_dict())
    optimizer = wrapped(hvd, layer, gradient_as_bucket_view=True)
    inputs = torch.randn(2, 3, 5, 5).to(memory_format=torch.channels_last)
    for _ in range(2):
        for net in (layer, reference):
            net.zero_grad()
            net(inputs).square().sum().backward()
        optimizer.synchronize()
        assert layer.weight.grad.is_contiguous()
        torch.testing.assert_close(layer.weight.grad, reference.weight.grad)
