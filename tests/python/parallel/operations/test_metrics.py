"""Losses and metrics averaged over all ranks, learning rate scaling and rank-0 functions."""

from __future__ import annotations

import math

import pytest
import torch
from hora.errors import UsageError


@pytest.mark.depends_on_size
def test_losses(hvd):
    mean = (hvd.size() - 1) / 2
    reducer = hvd.DistributedLossReducer()
    assert reducer(torch.tensor(float(hvd.rank()))) == mean
    assert hvd.DistributedLossReducer(op=hvd.Max)(hvd.rank()) == hvd.size() - 1
    later = hvd.DistributedLossReducer(async_=True)
    assert [later(hvd.rank() + step) for step in range(4)] == [mean, mean, mean + 1, mean + 2]
    assert later.finish() == mean + 3
    rarely = hvd.DistributedLossReducer(every=2)
    seen = [rarely(hvd.rank() + step) for step in range(4)]
    assert seen == [mean, mean, mean + 1.5, mean + 1.5]


@pytest.mark.depends_on_size
def test_means_with_uneven_sample_counts(hvd):
    averages = hvd.MetricAverager("loss", "rank", "nothing")
    for turn in range(hvd.rank()):  # rank 0 has no data at all
        averages.update(loss=float(turn), count=2)
        averages.update({"rank": hvd.rank()})
    means = averages.compute()
    turns = [(turn, rank) for rank in range(hvd.size()) for turn in range(rank)]
    assert math.isnan(means["nothing"])
    if turns:
        assert means["loss"] == pytest.approx(sum(t for t, _ in turns) / len(turns))
        assert means["rank"] == pytest.approx(sum(r for _, r in turns) / len(turns))


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_metrics_in_a_process_set(hvd):
    last = hvd.add_process_set([hvd.size() - 1])
    if last.included():
        assert hvd.DistributedLossReducer(process_set=last)(3.0) == 3.0
        metric = hvd.Metric("m", process_set=last)
        metric.update(5.0, count=2)
        assert metric.compute() == 5.0
    hvd.remove_process_set(last)


# --- With the same values on every rank ---


def test_loss_reducer_returns_a_float_and_leaves_gradients_unchanged(engine, hvd):
    reducer = hvd.DistributedLossReducer(op=hvd.Sum)
    weight = torch.nn.Parameter(torch.ones(1))
    loss = (weight * 3).sum()
    assert reducer.value is None
    assert type(reducer(loss)) is float
    assert reducer.value == 3.0 * hvd.size()
    assert weight.grad is None
    loss.backward()
    assert weight.grad.item() == 3.0
    assert reducer(1) == hvd.size()
    assert hvd.DistributedLossReducer()(torch.tensor(0.5)) == 0.5
    assert engine.names == ["DistributedLossReducer.0"] * 2 + ["DistributedLossReducer.1"]


def test_every_third_loss(engine, hvd):
    reducer = hvd.DistributedLossReducer(every=3)
    seen = [reducer(float(number)) for number in range(7)]
    assert seen == [0.0, 0.0, 0.0, 2.0, 2.0, 2.0, 5.0]  # means of 1…3 and of 4…6
    assert len(engine.calls) == 3


def test_losses_without_waiting(engine, hvd):
    reducer = hvd.DistributedLossReducer(async_=True)
    assert reducer(1.0) == 1.0  # the first call waits, having no previous result
    assert reducer(2.0) == 1.0
    assert len(engine.waited) < len(engine.calls)
    assert reducer(3.0) == 2.0
    assert reducer.finish() == 3.0
    assert reducer.finish() == 3.0


@pytest.mark.once
def test_loss_reducer_rejects_invalid_arguments(hvd):
    with pytest.raises(UsageError, match="every=0"):
        hvd.DistributedLossReducer(every=0)
    with pytest.raises(UsageError, match="invalid; expected Average"):
        hvd.DistributedLossReducer(op="mean")
    with pytest.raises(UsageError, match=r"shape \(2,\).*mean"):
        hvd.DistributedLossReducer()(torch.ones(2))
    with pytest.raises(UsageError, match="not a number"):
        hvd.DistributedLossReducer()("x")


def test_means_are_weighted_by_counts(engine, hvd):
    averages = hvd.MetricAverager("loss", "accuracy")
    averages.update(loss=1.0, accuracy=torch.tensor(0.5), count=30)
    averages.update({"loss": 5.0}, count=10)
    assert averages.compute() == {"loss": 2.0, "accuracy": 0.5}
    assert len(engine.calls) == 1
    averages.reset()
    averages.update(loss=float("nan"), count=0)
    assert all(math.isnan(mean) for mean in averages.compute().values())


def test_one_metric(engine, hvd):
    metric = hvd.Metric("loss")
    metric.update(torch.tensor([2.0]), count=3)
    metric.update(6.0)
    assert engine.calls == []
    assert metric.compute() == 3.0
    assert metric.name == "loss"
    metric.reset()
    assert math.isnan(metric.compute())


@pytest.mark.once
@pytest.mark.parametrize("names", [(), (1,), ("a", "a"), ("count",)])
def test_invalid_metric_names_are_rejected(hvd, names):
    with pytest.raises(UsageError, match="name"):
        hvd.MetricAverager(*names)


@pytest.mark.once
def test_invalid_updates_are_rejected(hvd):
    averages = hvd.MetricAverager("loss")
    with pytest.raises(UsageError, match="unknown metric 'los'; expected loss"):
        averages.update(los=1.0)
    with pytest.raises(UsageError, match="count=-1"):
        averages.update(loss=1.0, count=-1)


@pytest.mark.once
def test_scaled_rates(hvd):
    assert hvd.scale_lr(0.1) == pytest.approx(0.1 * hvd.size())
    assert hvd.scale_lr(0.1, "sqrt", factor=4) == pytest.approx(0.2)
    with pytest.raises(UsageError, match="mode='cubic'"):
        hvd.scale_lr(0.1, "cubic")
    with pytest.raises(UsageError, match="factor=0"):
        hvd.scale_lr(0.1, factor=0)


@pytest.mark.once
@pytest.mark.parametrize("wrapped", [False, True])
def test_warmup_is_linear(hvd, wrapped):
    weight = torch.nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([weight], lr=hvd.scale_lr(0.1))
    if wrapped:
        optimizer = hvd.DistributedOptimizer(optimizer)
    schedule = hvd.warmup(optimizer, epochs=2, steps_per_epoch=2)
    rates = []
    for _ in range(6):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        schedule.step()
    assert rates == pytest.approx([0.1 + 0.025 * (hvd.size() - 1) * k for k in (0, 1, 2, 3, 4, 4)])


@pytest.mark.once
def test_no_warmup(hvd):
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1)
    hvd.warmup(optimizer, epochs=0, factor=8)
    assert optimizer.param_groups[0]["lr"] == 0.1
    with pytest.raises(UsageError, match="negative length"):
        hvd.warmup(optimizer, epochs=-1)


@pytest.mark.once
def test_printing_and_devices(hvd, capsys):
    assert hvd.is_primary() == (hvd.rank() == 0)
    hvd.print_rank0("epoch", 3, sep="=")
    assert capsys.readouterr().out == ("epoch=3\n" if hvd.rank() == 0 else "")
    assert hvd.device().type == ("cuda" if torch.cuda.is_available() else "cpu")
