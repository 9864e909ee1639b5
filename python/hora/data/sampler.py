"""A sampler that deals one shuffled deck of samples out to all ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Sized
from typing import Any

import torch
from torch.utils.data import Sampler

from hora import runtime
from hora.data.weighted_sampling import WeightedDraw, per_sample_tensor, stratified_order
from hora.errors import UsageError

__all__ = ["DistributedSampler"]


class DistributedSampler(Sampler[int]):
    """Yields this rank's samples of an epoch; all ranks' together are the data set.

    Every rank shuffles the indices alike (by ``seed`` and epoch) and takes each ``num_replicas``-th
    one, so that the k-th batches of all ranks together are the k-th slice of the shuffled data set,
    however many ranks there are.

    Where the ranks do not divide the data set, by default the first samples of the epoch are
    dealt a second time, fewer than ``num_replicas`` of them, so that all ranks have the same
    number of batches: a rank with one more would wait for the others for ever. ``drop_last=True``
    leaves the last samples of the epoch out instead. ``even=False`` does neither: every sample
    comes exactly once and ranks' lengths differ by at most one; for evaluation without a
    collective per batch.

    An epoch can stop anywhere and go on with another number of ranks: ``record`` what was trained
    on, save ``state_dict``, and the next pass after ``load_state_dict`` deals what is left.

    ``weights`` and ``stratify`` are for data of which some classes are rare. They change what is in
    the deck and its order, not how it is dealt.

    Args:
        dataset: anything that has a length.
        num_replicas: how many ranks share it; ``hvd.size()`` when None.
        rank: whose samples; ``hvd.rank()`` when None. Without both, it follows an elastic group.
        shuffle: in a new order each epoch, see ``set_epoch``.
        seed: the same on all ranks.
        drop_last: leave samples out instead of repeating some.
        even: give all ranks the same number of samples.
        weights: one number for each sample; an epoch is drawn with chances in their proportion.
        replacement: whether a sample may be drawn again in the same epoch.
        num_samples: how many are drawn for all ranks together; by default as many as there are.
        exact: each sample comes as often as its weight says, rounded up or down by chance, and not
            only on average.
        stratify: the class of each sample, as a number; every global batch, and every rank's share,
            has all classes in their proportions.
    """

    # How many samples of the epoch all ranks together have had, and where in it a pass begins.
    # Here, since samplers that were pickled by 0.1.0 have none of these.
    processed_num = 0
    _first = 0
    _place: tuple[int, int] | None = None  # size and rank that it has of the group; None: given
    _draw: WeightedDraw | None = None
    _classes: torch.Tensor | None = None

    def __init__(  # noqa: PLR0917 - the order of torch's DistributedSampler
        self,
        dataset: Sized,
        num_replicas: int | None = None,
        rank: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        even: bool = True,
        *,
        weights: Sequence[float] | torch.Tensor | None = None,
        replacement: bool = True,
        num_samples: int | None = None,
        exact: bool = False,
        stratify: Sequence[int] | torch.Tensor | None = None,
    ) -> None:
        self.num_replicas = runtime.size() if num_replicas is None else num_replicas
        self.rank = runtime.rank() if rank is None else rank
        if num_replicas is None and rank is None:
            self._place = self.num_replicas, self.rank
        if not 0 <= self.rank < self.num_replicas:
            raise UsageError(f"rank={self.rank} is not below num_replicas={self.num_replicas}")
        if not hasattr(dataset, "__len__"):
            raise UsageError(
                f"{type(dataset).__name__} has no length, so ranks cannot share its samples by "
                "index; let each rank read its own part"
            )
        if drop_last and not even:
            raise UsageError("drop_last=True makes ranks even; it contradicts even=False")
        if not shuffle and (weights is not None or stratify is not None):
            raise UsageError("weights and stratify make a random order; shuffle=False forbids it")
        if weights is not None:
            self._draw = WeightedDraw.checked(
                weights, len(dataset), num_samples, replacement, exact
            )
        elif num_samples is not None:
            raise UsageError("num_samples says how many samples are drawn by weights; give weights")
        elif exact:
            raise UsageError("exact=True is about samples that are drawn by weights; give weights")
        if stratify is not None:
            self._classes = per_sample_tensor("stratify", stratify, len(dataset))
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.drop_last = drop_last
        self.even = even
        self.epoch = 0

    def __len__(self) -> int:
        self._follow_group()
        count = self._epoch_length() - self._first
        if not self.even:
            return (count - self.rank + self.num_replicas - 1) // self.num_replicas
        if self.drop_last:
            return count // self.num_replicas
        return (count + self.num_replicas - 1) // self.num_replicas

    def __iter__(self) -> Iterator[int]:
        self._follow_group()
        deck = self._shuffled() if self.shuffle else range(len(self.dataset))
        # The deck starts anew where it is too short: len() says how many this rank takes.
        first = self._first + self.rank
        for turn in range(len(self)):
            yield deck[(first + turn * self.num_replicas) % len(deck)]

    def _follow_group(self) -> None:
        if self._place and runtime.is_initialized():
            before, self._place = self._place, (runtime.size(), runtime.rank())
            if before != self._place:
                self.num_replicas, self.rank = self._place

    def _epoch_length(self) -> int:
        """Of all ranks together, without what is dealt a second time."""
        return len(self.dataset) if self._draw is None else self._draw.count

    def _shuffled(self) -> list[int]:
        generator = torch.Generator()
        generator.manual_seed(self.seed + self.epoch)
        with torch.device("cpu"):  # where the generator is, whatever the default
            if self._draw is None:
                indices = torch.randperm(len(self.dataset), generator=generator)
            else:
                indices = self._draw.indices(generator)
            if self._classes is not None:
                indices = stratified_order(indices, self._classes, generator)
        return indices.tolist()

    def set_epoch(self, epoch: int) -> None:
        """Chooses the order of the next pass; call it with the same number on all ranks.

        The epoch of a loaded state goes on where it was; any other begins with its first sample.
        """
        if epoch != self.epoch:
            self.epoch = epoch
            self._first = 0
        self.processed_num = self._first

    def record(self, samples: int) -> None:
        """Counts ``samples`` more on each rank as done, which ``state_dict`` then tells.

        Call it after each step with the size of a batch, the same on all ranks: a data loader reads
        ahead, so the sampler cannot know.
        """
        done = self.processed_num + samples * self.num_replicas
        self.processed_num = min(done, self._epoch_length())

    def bookmark(self) -> Callable[[], None]:
        """What it returns goes back to this pass, and this place in it."""
        here = self.epoch, self._first, self.processed_num

        def go_back() -> None:
            self.epoch, self._first, self.processed_num = here

        return go_back

    def state_dict(self) -> dict[str, Any]:
        """Where training is, the same on all ranks: epoch, seed, samples that all have had."""
        return {"epoch": self.epoch, "seed": self.seed, "processed_num": self.processed_num}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Goes on where a saved sampler was, which may have had another number of ranks."""
        self.epoch = state["epoch"]
        self.seed = state.get("seed", self.seed)
        self._first = min(state.get("processed_num", 0), self._epoch_length())
        self.processed_num = self._first
