"""Training that learns the same bits on any number of ranks.

Each step is made of a fixed number of shards, which have their samples, their random numbers and
their gradients, whichever rank computes them. Gradients are added up as leaves of one binary tree.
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

from hora import runtime
from hora.data import DistributedSampler
from hora.errors import UsageError
from hora.torch.operations.gather_scatter import allgather, alltoall

__all__ = ["Shards"]

_Value = TypeVar("_Value", torch.Tensor, int)
# By level and place there: (0, 5) is shard 5, (1, 2) has 4 and 5, (2, 1) has 4 to 7.
_Sums = dict[tuple[int, int], _Value]


class Shards:
    """Gives a data loader the samples of one shard after the other, and adds up their gradients.

        shards = hvd.elastic.Shards(model, dataset, 8, batch_size=4)
        loader = DataLoader(dataset, batch_sampler=shards)
        for images, labels in loader:
            loss_of(model(images), labels).backward()
            if shards.complete():  # the step has all its gradients
                optimizer.step()
                optimizer.zero_grad()
                state.commit()

    ``optimizer`` is one of PyTorch, for which ``.grad`` then holds the mean over all shards. A
    ``TorchState`` keeps the shards as it keeps a sampler: where an epoch breaks off, it goes on.

    Args:
        model: whose parameters learn. What its batch norms have seen is the mean over the shards.
        dataset: anything that has a length.
        count: of shards. So many ranks can share them, or fewer.
        batch_size: how many samples a shard has.
        **options: of ``DistributedSampler``: ``shuffle``, ``seed``, ``weights``, ``stratify``.
    """

    def __init__(
        self, model: torch.nn.Module, dataset: Sized, count: int, batch_size: int, **options: Any
    ) -> None:
        if count < 1 or batch_size < 1:
            raise UsageError(f"Shards(count={count}, batch_size={batch_size}): numbers from 1 on")
        self._model = model
        self._count, self._batch_size = count, batch_size
        self._sampler = DistributedSampler(dataset, 1, 0, **options)  # of all ranks together
        self._step = 0  # of the epoch
        self._given: list[TensorWeakRef] = []  # the gradients of the last step

    def set_epoch(self, epoch: int) -> None:
        """Begins epoch ``epoch`` with its first step."""
        self._sampler.set_epoch(epoch)
        self._step = 0

    def state_dict(self) -> dict[str, Any]:
        """Where training is, the same on all ranks."""
        return {"epoch": self._sampler.epoch, "seed": self._sampler.seed, "step": self._step}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Goes on there, with the ranks of today."""
        self._sampler.load_state_dict({"epoch": state["epoch"], "seed": state["seed"]})
        self._step = state["step"]

    def __len__(self) -> int:
        """How many shards of the epoch are left for this rank."""
        return (self._steps - self._step) * len(_mine(self._count, *_place()))

    def __iter__(self) -> Iterator[list[int]]:
        self._begin()
        deck = list(self._sampler)
        for step in range(self._step, self._steps):
            for shard in self._shards:
                first = (step * self._count + shard) * self._batch_size
                # The deck starts anew where the last step has not enough.
                yield [deck[index % len(deck)] for index in range(first, first + self._batch_size)]

    @property
    def _steps(self) -> int:
        return -(-len(self._sampler) // (self._count * self._batch_size))

    def _begin(self) -> None:
        """Another group may have formed in the middle of a step."""
        self._size, self._rank = _place()
        self._shards = _mine(self._count, self._size, self._rank)
        self._done = 0  # shards of this step
        self._sums: _Sums[torch.Tensor] = {}
        self._seen = [buffer.clone() for buffer in self._buffers()]
        self._model.zero_grad()
        self._seed()

    def _seed(self) -> None:
        """Gives the next shard its random numbers."""
        place = self._sampler.seed, self._sampler.epoch, self._step, self._shards[self._done]
        torch.manual_seed(Random(repr(place)).getrandbits(63))

    def complete(self) -> bool:
        """Takes the gradients of a shard; whether those of the step are there now, in ``.grad``."""
        _add(self._sums, self._shards[self._done], self._taken())
        self._done += 1
        is_complete = self._done == len(self._shards)
        if is_complete:
            self._put(self._total() / self._count)
            self._sums, self._done = {}, 0
            self._step += 1
        self._seed()
        return is_complete

    def _buffers(self) -> list[torch.Tensor]:
        norms = (module for module in self._model.modules() if isinstance(module, _NormBase))
        return [buffer for norm in norms for buffer in norm.buffers()]

    def _parameters(self) -> list[torch.nn.Parameter]:
        return [parameter for parameter in self._model.parameters() if parameter.requires_grad]

    def _taken(self) -> torch.Tensor:
        """One vector of all that a shard has changed, which is then as before."""
        self._refuse_used()
        parts = []
        for parameter in self._parameters():
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            parts.append(gradient.detach().to_dense().flatten())
            parameter.grad = None
        for buffer, before in zip(self._buffers(), self._seen, strict=True):
            if buffer.is_floating_point():
                parts.append((buffer - before).flatten())
                buffer.copy_(before)
            elif self._done + 1 < len(self._shards):
                buffer.copy_(before)
        dtype = reduce(torch.promote_types, {part.dtype for part in parts}, torch.float32)
        return torch.cat([part.to(dtype) for part in parts])

    def _refuse_used(self) -> None:
        """Backward passes would have added to them."""
        given, self._given = [one() for one in self._given], []
        for parameter, used in zip(self._parameters(), given, strict=False):
            if used is not None and used is parameter.grad:
                raise UsageError(
                    "the gradients of the last step are still there: call optimizer.zero_grad() "
                    "after optimizer.step()"
                )

    def _put(self, mean: torch.Tensor) -> None:
        for parameter in self._parameters():
            here, mean = mean[: parameter.numel()], mean[parameter.numel() :]
            parameter.grad = here.view_as(parameter).to(parameter.dtype, copy=True)
            self._given.append(TensorWeakRef(parameter.grad))
        for buffer in self._buffers():
            if buffer.is_floating_point():
                here, mean = mean[: buffer.numel()], mean[buffer.numel() :]
                buffer.add_(here.view_as(buffer))
        self._seen = [buffer.clone() for buffer in self._buffers()]

    def _total(self) -> torch.Tensor:
        """Each rank adds up a slice of the numbers, and all gather these."""
        if self._size == 1:
            return _top(self._sums, self._count)
        rows = torch.stack(list(self._sums.values()))
        bounds = [rows.shape[1] * rank // self._size for rank in range(self._size + 1)]
        lengths = [end - begin for begin, end in pairwise(bounds)]
        slices = [part.flatten() for part in torch.split(rows, lengths, dim=1)]
        splits = [len(part) for part in slices]
        received, _ = alltoall(torch.cat(slices), splits, name="hora.elastic.shards")
        sums: _Sums[int] = {}
        for rank in range(self._size):
            known: _Sums[int] = {}
            for shard in _mine(self._count, self._size, rank):
                _add(known, shard, 0)
            sums |= known
        found = received.view(len(sums), lengths[self._rank])
        total = _top(dict(zip(sums, found, strict=True)), self._count)
        return allgather(total, name="hora.elastic.shards.total")


def _place() -> tuple[int, int]:
    """Size and rank; of one that works alone as long as it has not met the others."""
    return (runtime.size(), runtime.rank()) if runtime.is_initialized() else (1, 0)


def _mine(count: int, size: int, rank: int) -> range:
    """The shards of a rank."""
    if size > count:
        raise UsageError(f"{count} shards are too few for {size} ranks: horarun --max-np {count}")
    return range(count * rank // size, count * (rank + 1) // size)


def _add(sums: _Sums[_Value], shard: int, value: _Value) -> None:
    """Adds a shard to those before it, as far as they are under the same node of the tree."""
    level, place = 0, shard
    while place % 2 and (level, place - 1) in sums:
        value = sums.pop((level, place - 1)) + value
        level, place = level + 1, place // 2
    sums[level, place] = value


def _top(sums: _Sums[torch.Tensor], count: int) -> torch.Tensor:
    """The sum of all ``count`` shards, from those of some nodes."""

    def sum_at(level: int, place: int) -> torch.Tensor:
        if (level, place) in sums:
            return sums[level, place]
        left = sum_at(level - 1, 2 * place)
        has_right = (2 * place + 1) << (level - 1) < count
        return left + sum_at(level - 1, 2 * place + 1) if has_right else left

    return sum_at((count - 1).bit_length(), 0)
