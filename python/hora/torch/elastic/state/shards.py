"""Training that gives bitwise identical results on any number of ranks.

Each step consists of a fixed number of shards. A shard has the same samples, random numbers and
gradients on whichever rank computes it, and gradients are summed in one fixed binary tree.
"""

from __future__ import annotations

from collections.abc import Iterator, Sized
from functools import reduce
from itertools import pairwise
from random import Random
from typing import Any, TypeVar

import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.utils.weak import TensorWeakRef

from hora.data import DistributedSampler
from hora.data.elastic_sampler import size_and_rank
from hora.errors import UsageError
from hora.membership.size_options import size_options
from hora.torch.operations.gather_scatter import allgather, alltoall

__all__ = ["Shards"]

_Value = TypeVar("_Value", torch.Tensor, int)
# Partial sums by (level, index): (0, 5) is shard 5, (1, 2) covers 4 and 5, (2, 1) covers 4 to 7.
_Sums = dict[tuple[int, int], _Value]


class Shards:
    """A batch sampler that yields one shard at a time and sums the shards' gradients.

        shards = hvd.elastic.Shards(model, dataset, 8, batch_size=4)
        loader = DataLoader(dataset, batch_sampler=shards)
        for images, labels in loader:
            loss_of(model(images), labels).backward()
            if shards.complete():  # the step has all its gradients
                optimizer.step()
                optimizer.zero_grad()
                state.commit()

    Use a plain PyTorch optimizer: ``.grad`` already holds the mean over all shards. A
    ``TorchState`` saves the shards like a sampler, so an interrupted epoch resumes at the same
    step.

    Args:
        model: The model to train. Its batch norm statistics are averaged over the shards.
        dataset: Any object with a length.
        count: The number of shards per step, which is also the maximum number of ranks.
        batch_size: The number of samples per shard.
        **options: For ``DistributedSampler``: ``shuffle``, ``seed``, ``weights``, ``stratify``.
    """

    def __init__(
        self, model: torch.nn.Module, dataset: Sized, count: int, batch_size: int, **options: Any
    ) -> None:
        if count < 1 or batch_size < 1:
            raise UsageError(f"Shards(count={count}, batch_size={batch_size}): both must be >= 1")
        self._model = model
        self._count = count
        self._batch_size = batch_size
        self._sampler = DistributedSampler(dataset, 1, 0, **options)  # the global sample order
        self._step = 0  # within the epoch
        self._given: list[TensorWeakRef] = []  # the gradients of the last step

    def set_epoch(self, epoch: int) -> None:
        """Starts ``epoch`` at its first step, unless the next iteration resumes that epoch."""
        if epoch != self._sampler.epoch or not self._sampler._is_resuming:
            self._sampler.set_epoch(epoch)
            self._sampler._set_resumable(False)
            self._step = 0

    def state_dict(self) -> dict[str, Any]:
        """Returns the epoch, seed and step, which are the same on all ranks."""
        return {"epoch": self._sampler.epoch, "seed": self._sampler.seed, "step": self._step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resumes at a saved position, with the current number of ranks."""
        self._sampler.load_state_dict({"epoch": state["epoch"], "seed": state["seed"]})
        self._sampler._set_resumable(self._sampler._is_open or self._step != state["step"])
        self._step = state["step"]

    def __len__(self) -> int:
        """Returns the number of shards left for this rank in the epoch."""
        return (self._steps - self._step) * len(_shards_of(self._count, *size_and_rank()))

    def __iter__(self) -> Iterator[list[int]]:
        self._reset()
        order = list(self._sampler)
        for step in range(self._step, self._steps):
            for shard in self._shards:
                first = (step * self._count + shard) * self._batch_size
                # The last step wraps around if it has too few samples.
                yield [order[i % len(order)] for i in range(first, first + self._batch_size)]

    @property
    def _steps(self) -> int:
        return -(-len(self._sampler) // (self._count * self._batch_size))

    def _reset(self) -> None:
        """Resets the step in progress, which a change of the group may have interrupted."""
        self._size, self._rank = size_and_rank()
        self._shards = _shards_of(self._count, self._size, self._rank)
        self._done = 0  # shards completed in this step
        self._sums: _Sums[torch.Tensor] = {}
        self._initial_buffers = [buffer.clone() for buffer in self._buffers()]
        self._model.zero_grad()
        self._seed()

    def _seed(self) -> None:
        """Seeds PyTorch's random number generators for the next shard."""
        key = self._sampler.seed, self._sampler.epoch, self._step, self._shards[self._done]
        torch.manual_seed(Random(repr(key)).getrandbits(63))

    def complete(self) -> bool:
        """Collects one shard's gradients. Returns True once ``.grad`` covers the whole step."""
        _insert(self._sums, self._shards[self._done], self._take_gradients())
        self._done += 1
        is_complete = self._done == len(self._shards)
        if is_complete:
            self._set_gradients(self._sum_over_ranks() / self._count)
            self._sums = {}
            self._done = 0
            self._step += 1
        self._seed()
        return is_complete

    def _buffers(self) -> list[torch.Tensor]:
        norms = (module for module in self._model.modules() if isinstance(module, _NormBase))
        return [buffer for norm in norms for buffer in norm.buffers()]

    def _parameters(self) -> list[torch.nn.Parameter]:
        return [parameter for parameter in self._model.parameters() if parameter.requires_grad]

    def _take_gradients(self) -> torch.Tensor:
        """Returns a shard's gradients and buffer updates as one vector, and resets both."""
        self._check_gradients_cleared()
        parts = []
        for parameter in self._parameters():
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            parts.append(gradient.detach().to_dense().flatten())
            parameter.grad = None
        for buffer, before in zip(self._buffers(), self._initial_buffers, strict=True):
            if buffer.is_floating_point():
                parts.append((buffer - before).flatten())
                buffer.copy_(before)
            elif self._done + 1 < len(self._shards):
                buffer.copy_(before)
        dtype = reduce(torch.promote_types, {part.dtype for part in parts}, torch.float32)
        return torch.cat([part.to(dtype) for part in parts])

    def _check_gradients_cleared(self) -> None:
        """Raises ``UsageError`` if the backward pass added to the previous step's gradients."""
        given, self._given = [ref() for ref in self._given], []
        for parameter, used in zip(self._parameters(), given, strict=False):
            if used is not None and used is parameter.grad:
                raise UsageError(
                    "the gradients of the last step were not cleared. Call optimizer.zero_grad() "
                    "after optimizer.step()"
                )

    def _set_gradients(self, mean: torch.Tensor) -> None:
        for parameter in self._parameters():
            values, mean = mean[: parameter.numel()], mean[parameter.numel() :]
            parameter.grad = values.view_as(parameter).to(parameter.dtype, copy=True)
            self._given.append(TensorWeakRef(parameter.grad))
        for buffer in self._buffers():
            if buffer.is_floating_point():
                values, mean = mean[: buffer.numel()], mean[buffer.numel() :]
                buffer.add_(values.view_as(buffer))
        self._initial_buffers = [buffer.clone() for buffer in self._buffers()]

    def _sum_over_ranks(self) -> torch.Tensor:
        """Returns the sum over all shards. Each rank sums one slice, and the ranks gather them."""
        if self._size == 1:
            return _root_sum(self._sums, self._count)
        rows = torch.stack(list(self._sums.values()))
        bounds = [rows.shape[1] * rank // self._size for rank in range(self._size + 1)]
        lengths = [end - begin for begin, end in pairwise(bounds)]
        slices = [part.flatten() for part in torch.split(rows, lengths, dim=1)]
        splits = [len(part) for part in slices]
        received, _ = alltoall(torch.cat(slices), splits, name="hora.elastic.shards")
        sums: _Sums[int] = {}
        for rank in range(self._size):
            rank_sums: _Sums[int] = {}
            for shard in _shards_of(self._count, self._size, rank):
                _insert(rank_sums, shard, 0)
            sums |= rank_sums
        found = received.view(len(sums), lengths[self._rank])
        total = _root_sum(dict(zip(sums, found, strict=True)), self._count)
        return allgather(total, name="hora.elastic.shards.total")


def _shards_of(count: int, size: int, rank: int) -> range:
    if size > count:
        raise UsageError(
            f"{count} shards are too few for {size} ranks. Set {size_options().maximum} to {count}"
        )
    return range(count * rank // size, count * (rank + 1) // size)


def _insert(sums: _Sums[_Value], shard: int, value: _Value) -> None:
    """Inserts a shard, and merges it with its left siblings as far up the tree as possible."""
    level = 0
    index = shard
    while index % 2 and (level, index - 1) in sums:
        value = sums.pop((level, index - 1)) + value
        level = level + 1
        index = index // 2
    sums[level, index] = value


def _root_sum(sums: _Sums[torch.Tensor], count: int) -> torch.Tensor:
    """Returns the sum of all ``count`` shards from the partial sums."""

    def sum_at(level: int, index: int) -> torch.Tensor:
        if (level, index) in sums:
            return sums[level, index]
        left = sum_at(level - 1, 2 * index)
        has_right = (2 * index + 1) << (level - 1) < count
        return left + sum_at(level - 1, 2 * index + 1) if has_right else left

    return sum_at((count - 1).bit_length(), 0)
