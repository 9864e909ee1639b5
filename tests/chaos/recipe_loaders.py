"""The data loaders of the recipes. Each yields the same number of batches on all ranks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import hora.torch as hvd
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler


class Stream(IterableDataset):
    """A shard of a dataset. Its position is an index of the whole dataset."""

    def __init__(self, dataset: Any, size: int, rank: int) -> None:
        self._dataset = dataset
        self._size = size
        self._next = rank

    def __iter__(self) -> Iterator[Any]:
        while self._next < len(self._dataset):
            self._next += self._size
            yield self._dataset[self._next - self._size]
        self._next %= self._size

    def state_dict(self) -> dict[str, int]:
        return {"next": self._next}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._next = state["next"]


def make_data(kind: str, dataset: Any, batch_size: int) -> tuple[Any, dict[str, Any]]:
    """Returns a loader of ``recipes.LOADERS``, and the objects that belong in the state."""
    has_dist = torch.distributed.is_initialized()
    size = torch.distributed.get_world_size() if has_dist else hvd.size()
    rank = torch.distributed.get_rank() if has_dist else hvd.rank()
    options: dict[str, Any] = {
        "batch_size": batch_size,
        "num_workers": int(kind.endswith(("workers", "persistent", "elastic"))),
        "persistent_workers": kind.endswith("persistent"),
    }
    if options["num_workers"]:
        options["multiprocessing_context"] = "fork"  # other workers take seconds to import PyTorch
    parts = {}
    if kind in ("sampler", "persistent", "stateful_elastic"):
        parts["sampler"] = options["sampler"] = hvd.elastic.ElasticSampler(dataset, seed=2)
    elif kind == "stateful_stream":
        dataset = Stream(dataset, size, rank)
    elif kind == "stateful_shuffle":
        dataset = Subset(dataset, range(rank, len(dataset), size))
        options["shuffle"] = True
    else:
        options["sampler"] = StatefulDistributedSampler(dataset, size, rank)
    if not kind.startswith("stateful"):
        return DataLoader(dataset, **options), parts
    loader = StatefulDataLoader(dataset, **options)
    return loader, {**parts, "loader": loader}
