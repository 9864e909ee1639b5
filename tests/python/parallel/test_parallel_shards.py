"""Training in shards: the same bits on any number of ranks."""

from __future__ import annotations

import pytest
import torch
from hora.errors import UsageError
from hora.torch.elastic import shards as module
from rank_values import same_bits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

pytestmark = pytest.mark.any_backend


def data(count):
    numbers = torch.Generator().manual_seed(1)
    return TensorDataset(
        torch.randn(count, 6, generator=numbers), torch.randn(count, 3, generator=numbers)
    )


def trained(hvd, count, epochs=3, samples=50, broken_at=None):
    """What a network has learnt, its batch norm and its optimizer included."""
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
            if state.steps == broken_at:  # in the middle of a step
                broken_at = None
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


@pytest.mark.parametrize("count", [4, 5, 8])
def test_ranks_learn_what_one_learns_alone(hvd, monkeypatch, count):
    steps, together = trained(hvd, count)
    assert steps == 3 * -(-50 // (2 * count))
    again, broken = trained(hvd, count, broken_at=3)
    assert (again, same_bits(broken, together)) == (steps, True)
    monkeypatch.setattr(module, "_place", lambda: (1, 0))
    _, alone = trained(hvd, count)
    assert same_bits(together, alone)


def test_an_epoch_has_every_sample_and_few_of_them_twice(hvd):
    model = nn.Linear(1, 1)
    shards = hvd.elastic.Shards(model, range(50), 4, batch_size=3)
    mine = torch.tensor(list(shards))
    assert len(mine) == len(shards)
    found = hvd.allgather(mine).flatten().tolist()
    assert set(found) == set(range(50))
    assert len(found) == 60
    shards.load_state_dict(shards.state_dict() | {"step": 4})
    assert len(list(shards)) == len(shards) == len(mine) // 5


def test_what_cannot_be_meant(hvd):
    model = nn.Linear(1, 1)
    with pytest.raises(UsageError, match="numbers from 1 on"):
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
