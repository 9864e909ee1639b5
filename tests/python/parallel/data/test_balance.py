"""balance=True: fast ranks take more of each batch, and training matches a single process."""

from __future__ import annotations

from collections import Counter
from itertools import chain

import pytest
import torch
from hora.errors import UsageError
from torch import nn

pytestmark = pytest.mark.cpu_only("tests the loader, whose workers cannot use a GPU")

BATCH = 4
STEPS = 30


@pytest.fixture
def clock(monkeypatch):
    """A fake clock for the loader's speed measurement."""
    from hora.data import balanced_batches

    class Clock:
        now = 0.0

    monkeypatch.setattr(balanced_batches, "perf_counter", lambda: Clock.now)
    return Clock


def train_epoch(loader, optimizer, model, clock, seconds_per_sample):
    """Trains for one epoch and returns the sample indices of each step."""
    steps = []
    for numbers, inputs in loader:
        optimizer.zero_grad()
        if seconds_per_sample:
            optimizer.set_weight(len(inputs))
        model(inputs).square().mean().backward()
        optimizer.step()
        clock.now += seconds_per_sample * len(inputs)
        steps.append(numbers.tolist())
    return steps


@pytest.mark.depends_on_size
@pytest.mark.parametrize("options", [{}, {"read_ahead": 3}, {"num_workers": 1}])
def test_training_matches_a_single_process(hvd, clock, options):
    count = (BATCH * STEPS + 1) * hvd.size()
    generator = torch.Generator().manual_seed(1)
    data = torch.utils.data.TensorDataset(
        torch.arange(count), torch.randn(count, 3, generator=generator, device="cpu")
    )

    def trained(loader, seconds_per_sample):
        torch.manual_seed(2)
        model = nn.Linear(3, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if seconds_per_sample:
            optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        return train_epoch(loader, optimizer, model, clock, seconds_per_sample), model.state_dict()

    loader = hvd.DistributedDataLoader(data, BATCH, seed=3, balance=True, **options)
    assert len(loader) == STEPS + 1
    slow = hvd.size() > 1 and hvd.rank() == 0
    steps, found = trained(loader, seconds_per_sample=3.0 if slow else 1.0)
    order = hvd.DistributedSampler(data, 1, 0, seed=3)
    single_process = torch.utils.data.DataLoader(data, BATCH * hvd.size(), sampler=order)
    wanted, expected = trained(single_process, seconds_per_sample=0)

    by_rank = hvd.allgather_object(steps)
    together = [sorted(chain(*step)) for step in zip(*by_rank, strict=True)]
    assert together == list(map(sorted, wanted))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    sizes = [len(rank[STEPS - 1]) for rank in by_rank]
    if slow:
        assert sizes[0] < BATCH < max(sizes)


def test_unbalanced_loader_resumes_a_balanced_epoch(hvd, clock):
    data = torch.arange(BATCH * hvd.size() * STEPS)
    loader = hvd.DistributedDataLoader(data, BATCH, balance=True)
    seen = Counter()
    for batch in loader:
        clock.now += len(batch) * (1 + hvd.rank())
        seen.update(batch.tolist())
        if len(seen) and loader.state_dict()["processed_num"] == BATCH * hvd.size() * 12:
            break
    other = hvd.DistributedDataLoader(data, 3)
    other.load_state_dict(loader.state_dict())
    seen.update(torch.cat(list(other)).tolist())
    total = sum(hvd.allgather_object(seen), Counter())
    # Each rank takes three samples per step, so the last step may be padded.
    assert total.keys() == set(data.tolist())
    assert total.total() - len(total) < 3 * hvd.size()


def test_ranks_stay_consistent_after_a_peek_and_a_replacement(hvd, clock):
    data = torch.arange(BATCH * hvd.size() * STEPS)
    loader = hvd.DistributedDataLoader(data, BATCH, shuffle=False, balance=True)
    for _ in range(2):
        seen = []
        for batch in loader:
            clock.now += len(batch) * (1 + 3 * hvd.rank())
            seen.append(batch)
            if hvd.rank() == 0:
                next(iter(loader))
        assert torch.equal(hvd.allgather(torch.cat(seen)).sort().values, data)
        hvd.shutdown()
        hvd.init()
        if hvd.rank() == 0:
            loader = hvd.DistributedDataLoader(data, BATCH, shuffle=False, balance=True)


@pytest.mark.depends_on_size
def test_last_batch_smaller_than_the_group_is_padded(hvd, clock):
    samples = torch.arange(2 * hvd.size() + 1)
    loader = hvd.DistributedDataLoader(samples, 2, balance=True)
    assert [len(batch) for batch in loader] == [2, 1]
    full = hvd.DistributedDataLoader(samples, 2, balance=True, drop_last=True)
    assert [len(batch) for batch in full] == [2]


def test_step_requires_set_weight(hvd, clock):
    loader = hvd.DistributedDataLoader(torch.ones(hvd.size(), 1), balance=True)
    model = nn.Linear(1, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    for batch in loader:
        model(batch).sum().backward()
        with pytest.raises(UsageError, match=r"set_weight\(len\(labels\)\)"):
            optimizer.step()
    optimizer.synchronize()
