"""Training with Shards gives bitwise identical results on any number of ranks."""

from __future__ import annotations

import pytest
import torch
from hora.errors import UsageError
from hora.torch.elastic.state import shards as module
from support.operations.rank_values import same_bits, seeded
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def data(count):
    generator = seeded(1)
    return TensorDataset(
        torch.randn(count, 6, generator=generator), torch.randn(count, 3, generator=generator)
    )


def trained(hvd, count, epochs=3, samples=50, interrupt_at=None):
    """Trains and returns the step count and all state, including batch norm and optimizer."""
    torch.manual_seed(0)
    layers = nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 3)
    model = nn.Sequential(*layers)
    model.unused = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    dataset = data(samples)
    shards = hvd.elastic.Shards(model, dataset, count, batch_size=2, seed=5)
    loader = DataLoader(dataset, batch_sampler=shards)
    state = hvd.elastic.TorchState(model, optimizer, shards=shards, steps=0, epoch=0)
    while state.epoch < epochs:
        for inputs, targets in loader:
            nn.functional.mse_loss(model(inputs), targets).backward()
            if state.steps == interrupt_at:  # in the middle of a step
                interrupt_at = None
                state.restore()
                break
            if shards.complete():
                optimizer.step()
                optimizer.zero_grad()
                state.steps += 1
                state.commit()
        else:
            state.epoch += 1
            shards.set_epoch(state.epoch)
    values = [*model.state_dict().values(), *(one["exp_avg"] for one in optimizer.state.values())]
    return state.steps, torch.cat([value.flatten().double() for value in values])


@pytest.mark.depends_on_size
@pytest.mark.parametrize("count", [4, 5, 8])
def test_result_is_bitwise_that_of_one_rank(hvd, monkeypatch, count):
    steps, distributed = trained(hvd, count)
    assert steps == 3 * -(-50 // (2 * count))
    again, interrupted = trained(hvd, count, interrupt_at=3)
    assert (again, same_bits(interrupted, distributed)) == (steps, True)
    monkeypatch.setattr(module, "size_and_rank", lambda: (1, 0))
    _, single = trained(hvd, count)
    assert same_bits(distributed, single)


@pytest.mark.depends_on_size
def test_epoch_covers_every_sample_and_pads_the_last_step(hvd):
    model = nn.Linear(1, 1)
    shards = hvd.elastic.Shards(model, range(50), 4, batch_size=3)
    local = torch.tensor(list(shards))
    assert len(local) == len(shards)
    found = hvd.allgather(local).flatten().tolist()
    assert set(found) == set(range(50))
    assert len(found) == 60
    shards.load_state_dict(shards.state_dict() | {"step": 4})
    assert len(list(shards)) == len(shards) == len(local) // 5


@pytest.mark.depends_on_size
def test_misuse_is_rejected(hvd):
    model = nn.Linear(1, 1)
    with pytest.raises(UsageError, match="both must be >= 1"):
        hvd.elastic.Shards(model, range(9), 0, batch_size=1)
    shards = hvd.elastic.Shards(model, range(64), 4, batch_size=1)
    for _ in shards:
        model(torch.ones(1, 1)).sum().backward()
        if shards.complete():
            break
    model(torch.ones(1, 1)).sum().backward()
    with pytest.raises(UsageError, match=r"optimizer\.zero_grad"):
        shards.complete()
    if hvd.size() > 1:
        few = hvd.elastic.Shards(model, range(9), hvd.size() - 1, batch_size=1)
        with pytest.raises(UsageError, match="shards are too few for"):
            next(iter(few))
