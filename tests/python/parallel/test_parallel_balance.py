"""Fast ranks take more of each global batch; what is learnt is what one process learns."""

from __future__ import annotations

from collections import Counter
from itertools import chain

import pytest
import torch
from hora.errors import UsageError
from torch import nn

BATCH, STEPS = 4, 30


@pytest.fixture
def clock(monkeypatch):
    """The time that passes here, as far as the loader knows."""
    from hora.data import balanced_batches

    class Clock:
        now = 0.0

    monkeypatch.setattr(balanced_batches, "perf_counter", lambda: Clock.now)
    return Clock


def learnt(loader, optimizer, model, clock, pace):
    """The samples of each step."""
    steps = []
    for numbers, inputs in loader:
        optimizer.zero_grad()
        if pace:
            optimizer.set_weight(len(inputs))
        model(inputs).square().mean().backward()
        optimizer.step()
        clock.now += pace * len(inputs)
        steps.append(numbers.tolist())
    return steps


@pytest.mark.any_backend
@pytest.mark.parametrize("options", [{}, {"read_ahead": 3}, {"num_workers": 1}])
def test_every_sample_counts_once_and_as_in_one_process(hvd, clock, options):
    count = (BATCH * STEPS + 1) * hvd.size()
    draw = torch.Generator().manual_seed(1)
    data = torch.utils.data.TensorDataset(
        torch.arange(count), torch.randn(count, 3, generator=draw, device="cpu")
    )

    def trained(loader, pace):
        torch.manual_seed(2)
        model = nn.Linear(3, 2)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if pace:
            optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        return learnt(loader, optimizer, model, clock, pace), model.state_dict()

    loader = hvd.DistributedDataLoader(data, BATCH, seed=3, balance=True, **options)
    assert len(loader) == STEPS + 1
    slow = hvd.size() > 1 and hvd.rank() == 0
    steps, found = trained(loader, pace=3.0 if slow else 1.0)
    order = hvd.DistributedSampler(data, 1, 0, seed=3)
    alone = torch.utils.data.DataLoader(data, BATCH * hvd.size(), sampler=order)
    wanted, expected = trained(alone, pace=0)

    by_rank = hvd.allgather_object(steps)
    together = [sorted(chain(*step)) for step in zip(*by_rank, strict=True)]
    assert together == list(map(sorted, wanted))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    sizes = [len(rank[STEPS - 1]) for rank in by_rank]
    if slow:
        assert sizes[0] < BATCH < max(sizes)


def test_it_goes_on_in_the_middle_with_equal_ranks(hvd, clock):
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
    # Three to each rank in a step: the last one may be filled up.
    assert total.keys() == set(data.tolist())
    assert total.total() - len(total) < 3 * hvd.size()


@pytest.mark.any_backend
@pytest.mark.any_size
def test_ranks_agree_after_one_has_looked_and_after_one_was_replaced(hvd, clock):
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


def test_a_last_batch_smaller_than_the_group_is_filled_up(hvd, clock):
    samples = torch.arange(2 * hvd.size() + 1)
    loader = hvd.DistributedDataLoader(samples, 2, balance=True)
    assert [len(batch) for batch in loader] == [2, 1]
    full = hvd.DistributedDataLoader(samples, 2, balance=True, drop_last=True)
    assert [len(batch) for batch in full] == [2]


def test_gradients_need_the_sizes(hvd, clock):
    loader = hvd.DistributedDataLoader(torch.ones(hvd.size(), 1), balance=True)
    model = nn.Linear(1, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    for batch in loader:
        model(batch).sum().backward()
        with pytest.raises(UsageError, match=r"set_weight\(len\(batch\)\)"):
            optimizer.step()
    optimizer.synchronize()
