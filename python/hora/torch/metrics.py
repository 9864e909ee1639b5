"""Losses and metrics averaged over all ranks, for reporting.

These classes do not affect gradients, which only ``DistributedOptimizer`` averages.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from hora.core.ops import SequenceCounter
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.operations.allreduces import Average, Sum, allreduce_, allreduce_async_
from hora.torch.operations.handle import Handle
from hora.torch.operations.validation import resolve_op

__all__ = ["DistributedLossReducer", "Metric", "MetricAverager"]

# Instances are named by creation order, which is the same on all ranks.
_reducers = SequenceCounter("loss reducers")
_averagers = SequenceCounter("metric averagers")


class DistributedLossReducer:
    """A callable that returns the mean of a loss over all ranks as a float.

    **It does not affect gradients.** Use the value for logging, schedulers and early stopping. You
    cannot call ``backward()`` on it, and training is the same without it.

        mean_loss = hvd.DistributedLossReducer()
        for batch in loader:
            loss = criterion(model(batch.x), batch.y)
            loss.backward()  # gradients come from this rank's loss
            optimizer.step()  # DistributedOptimizer averages them
            log(mean_loss(loss))  # the mean over all ranks

    All ranks that have not called ``join()`` must make the same number of calls. Not thread-safe.

    Args:
        op: ``Average`` (the default), ``Sum``, ``Min`` or ``Max``.
        every: Reduce on the first call and then on every ``every``-th. Each rank contributes its
            mean loss since the previous reduction. Calls in between return the last result.
        async_: Start the reduction without waiting and return the previous result. Only the first
            call waits. ``finish()`` returns the final result.
        process_set: The ranks that take part.
    """

    def __init__(
        self,
        op: int = Average,
        every: int = 1,
        async_: bool = False,
        process_set: ProcessSet = global_process_set,
    ) -> None:
        if not isinstance(every, int) or every < 1:
            raise UsageError(f"every={every!r} must be a positive integer")
        self._op = resolve_op(op, None)
        self._every = every
        self._async = async_
        self._process_set = process_set
        self._name = f"DistributedLossReducer.{_reducers.next()}"
        self._until_next = 1
        self._sum = 0.0
        self._count = 0
        self._under_way: Handle | None = None
        self._value: float | None = None

    @property
    def value(self) -> float | None:
        """The most recent result, or None before the first call."""
        return self._value

    def __call__(self, loss: float | torch.Tensor) -> float:
        """Records this rank's loss (a number or one-element tensor); returns the reduced value."""
        self._sum += _to_float(loss, "loss")
        self._count += 1
        self._until_next -= 1
        if self._until_next > 0:
            assert self._value is not None  # the first call reduces
            return self._value
        self._until_next = self._every
        is_first = self._value is None
        self.finish()
        mean = torch.tensor(self._sum / self._count, dtype=torch.float64, device="cpu")
        self._sum = 0.0
        self._count = 0
        self._under_way = allreduce_async_(
            mean, name=self._name, op=self._op, process_set=self._process_set
        )
        if is_first or not self._async:
            self.finish()
        assert self._value is not None
        return self._value

    def finish(self) -> float | None:
        """Waits for any pending reduction and returns the most recent result."""
        handle, self._under_way = self._under_way, None
        if handle is not None:
            self._value = float(handle.wait())
        return self._value


class MetricAverager:
    """Running means of several named metrics over all ranks, weighted by sample count.

        averages = hvd.MetricAverager("loss", "accuracy")
        for x, y in loader:
            averages.update(loss=loss, accuracy=correct / len(y), count=len(y))
        print(averages.compute())  # {"loss": …, "accuracy": …} over the samples of all ranks

    ``update`` is local, and ranks may call it different numbers of times. ``compute`` runs one
    allreduce for all metrics, so every rank must call it, even a rank without data.

    Args:
        *names: The metric names, which must be the same on every rank.
        process_set: The ranks that take part.
    """

    def __init__(self, *names: str, process_set: ProcessSet = global_process_set) -> None:
        if not names or not all(isinstance(name, str) for name in names):
            raise UsageError('expected metric names, as in MetricAverager("loss", "accuracy")')
        if len(set(names)) != len(names) or "count" in names:
            raise UsageError(f"metric names must be distinct and must not be 'count', got {names}")
        self._process_set = process_set
        self._name = f"MetricAverager.{_averagers.next()}"
        self._sums = dict.fromkeys(names, 0.0)
        self._counts = dict.fromkeys(names, 0.0)

    def update(
        self,
        values: Mapping[str, float | torch.Tensor] | None = None,
        *,
        count: float = 1,
        **more: float | torch.Tensor,
    ) -> None:
        """Records metrics that are means over ``count`` samples: numbers or one-element tensors."""
        if not count >= 0:
            raise UsageError(f"count={count!r} must be a number >= 0")
        entries = {**(values or {}), **more}
        unknown = entries.keys() - self._sums.keys()
        if unknown:
            raise UsageError(f"unknown metric '{min(unknown)}'; expected {', '.join(self._sums)}")
        for name, value in entries.items():
            number = _to_float(value, name)
            self._sums[name] += number * count if count else 0.0
            self._counts[name] += count

    def compute(self) -> dict[str, float]:
        """Returns each metric's mean over all ranks, or NaN if it has no samples. A collective."""
        numbers = [*self._sums.values(), *self._counts.values()]
        totals = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        allreduce_(totals, name=self._name, op=Sum, process_set=self._process_set)
        sums, counts = totals.reshape(2, -1).tolist()
        return {
            name: total / count if count else float("nan")
            for name, total, count in zip(self._sums, sums, counts, strict=True)
        }

    def reset(self) -> None:
        """Discards this rank's updates, for example at the end of an epoch."""
        self._sums = dict.fromkeys(self._sums, 0.0)
        self._counts = dict.fromkeys(self._counts, 0.0)


class Metric:
    """The running mean of one metric over all ranks: a ``MetricAverager`` with a single name.

        epoch_loss = hvd.Metric("loss")
        epoch_loss.update(loss, count=len(labels))
        print(epoch_loss.compute())

    ``update`` is local; every rank must call ``compute``.
    """

    def __init__(self, name: str = "value", process_set: ProcessSet = global_process_set) -> None:
        self.name = name
        self._averager = MetricAverager(name, process_set=process_set)

    def update(self, value: float | torch.Tensor, count: float = 1) -> None:
        """Records a value that is the mean over ``count`` samples."""
        self._averager.update({self.name: value}, count=count)

    def compute(self) -> float:
        """Returns the mean over all ranks, or NaN if there are no samples. A collective."""
        return self._averager.compute()[self.name]

    def reset(self) -> None:
        """Discards this rank's updates."""
        self._averager.reset()


def _to_float(value: float | torch.Tensor, label: str) -> float:
    if isinstance(value, torch.Tensor):
        if value.numel() != 1:
            raise UsageError(
                f"{label} must have one element, got shape {tuple(value.shape)}. Pass its mean()"
            )
        return float(value.detach())
    try:
        return float(value)
    except (TypeError, ValueError):
        raise UsageError(f"{label}={value!r} is not a number") from None
