"""Random loaders for ``parallel_loader``, and their comparison with one process."""

from __future__ import annotations

import dataclasses
import random
from collections import Counter, OrderedDict, deque, namedtuple
from collections.abc import Mapping
from contextlib import contextmanager
from unittest import mock

import hora.torch as hvd
import numpy
import pytest
import torch
from hora.torch.parallel_loading.fields import columns_of
from hora.torch.parallel_loading.source import PartSource
from hora.torch.parallel_loading.tasks import TaskSampler
from hora.torch.parts.containers import replace
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset, WeightedRandomSampler

Pair = namedtuple("Pair", "first second")

_LEAVES = {
    "float32": lambda i: torch.arange(6.0).view(2, 3) + i,
    "bfloat16": lambda i: torch.full((3,), i, dtype=torch.bfloat16),
    "bool": lambda i: torch.tensor([i % 2 == 0, i % 3 == 0]),
    "scalar tensor": torch.tensor,
    "empty": lambda _: torch.empty(0, 2),
    "transposed": lambda i: (torch.arange(6).view(2, 3) * i).t(),
    "array": lambda i: numpy.full((2, 2), i, numpy.uint8),
    "numpy scalar": numpy.float32,
    "int": lambda i: i,
    "float": lambda i: i / 7,
    "int or float": lambda i: i / 7 if i % 3 else i,
    "float32 or float64": lambda i: numpy.float32(i) if i % 2 else numpy.float64(i / 7),
    "str": lambda i: f"file {i}",
    "bytes": bytes,
}
_PLAIN_LEAVES = "float32", "bool", "scalar tensor", "int", "float", "int or float", "str"
_CONTAINERS = {
    "tuple": lambda items, _: tuple(items),
    "list": lambda items, _: items,
    "dict": lambda items, _: {f"key {j}": each for j, each in enumerate(items)},
    "unordered dict": lambda items, i: dict(list(enumerate(items))[:: 1 if i % 2 else -1]),
    "OrderedDict": lambda items, _: OrderedDict(zip("zyx", items, strict=False)),
    "namedtuple": lambda items, _: Pair(items[0], items[-1]),
    "deque": lambda items, _: deque(items),
}


def fork_workers(count):
    """Returns the options for workers that start quickly."""
    return {"num_workers": count, "multiprocessing_context": "fork"} if count else {}


def _random_structure(draw, depth, *, is_plain):
    if not depth or draw.random() < 0.3:
        return draw.choice(_PLAIN_LEAVES if is_plain else list(_LEAVES))
    items = [
        _random_structure(draw, depth - 1, is_plain=is_plain) for _ in range(draw.randint(1, 3))
    ]
    return draw.choice(list(_CONTAINERS)[: 3 if is_plain else None]), items


def _build(structure, index, device):
    if isinstance(structure, str):
        value = _LEAVES[structure](index)
        return value.to(device) if isinstance(value, torch.Tensor) else value
    return _CONTAINERS[structure[0]]([_build(x, index, device) for x in structure[1]], index)


class Structured(Dataset):
    """Samples without random numbers. ``loaded`` has the indices that this process has read."""

    def __init__(self, length, structure, device="cpu"):
        self.length, self.structure, self.device, self.loaded = length, structure, device, []

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.loaded.append(int(index))
        return torch.full((2,), float(index)), _build(self.structure, int(index), self.device)


class Batched(Structured):
    def __getitems__(self, indices):
        return [self[each] for each in indices]


class Noisy(Dataset):
    """Each sample has one number from each kind of generator."""

    def __init__(self, length=12):
        self.length = length
        own = random.Random(0), numpy.random.RandomState(0), numpy.random.default_rng(0)
        self.transforms = {"own": own, "torch": torch.Generator().manual_seed(0)}

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        numbers = [each.random() for each in (random, numpy.random, *self.transforms["own"])]
        for generator in None, self.transforms["torch"]:
            numbers.append(torch.rand((), dtype=torch.float64, generator=generator).item())
        return torch.tensor([*numbers, numpy.random.standard_normal()], dtype=torch.float64)


@dataclasses.dataclass
class Collected:
    samples: list


def assert_same(found, expected):
    """Also compares the types of the containers, and the order of their keys."""
    assert type(found) is type(expected)
    if isinstance(expected, Collected):
        assert_same(found.samples, expected.samples)
    elif isinstance(expected, (torch.Tensor, numpy.ndarray)):
        torch.testing.assert_close(found, expected, rtol=0, atol=0)
    elif isinstance(expected, Mapping):
        assert_same(list(found.items()), list(expected.items()))
    elif isinstance(expected, (list, tuple, deque)):
        for pair in zip(found, expected, strict=True):
            assert_same(*pair)
    else:
        assert found == expected


def completed(batch):
    """Returns a batch in which a divided call has gathered each divided field."""
    fields = [(x, y) for x, y in columns_of(batch) if isinstance(y, torch.Tensor)]
    gather = hvd.data_parallel(torch.clone)
    return replace(batch, [(x, gather(y)) for x, y in fields if type(y) is not torch.Tensor])


@contextmanager
def as_one_rank():
    """Yields a function that returns the batches which one rank loads, without a collective."""

    def read(loader):
        tasks, source = TaskSampler(loader), PartSource(loader.dataset, ())
        tasks.prepare_pass(loader.generator, has_workers=False)
        options = {"collate_fn": list, "generator": loader.generator}
        batches = DataLoader(_Tasks(source), batch_sampler=tasks, **options)
        return list(map(loader.collate_fn, batches))

    with mock.patch.multiple("hora.runtime", rank=lambda: 0, size=lambda: 1):
        yield read


class _Tasks:
    def __init__(self, source):
        self.__getitems__ = source.load


def _random_loader(seed, device, is_plain):
    draw = random.Random(seed)
    length, size = draw.randint(1, 14), draw.randint(1, 7)
    workers = draw.choice([0] * 10 + [1, 2]) if device == "cpu" else 0
    structure = _random_structure(draw, 2, is_plain=is_plain)
    samples = draw.choice([Structured, Batched])(length, structure, draw.choice(["cpu", device]))
    dataset = Subset(samples, range(length)[::-1]) if draw.random() < 0.2 else samples
    order = draw.sample(range(length), length)
    options = draw.choice(
        [
            {"batch_size": size, "drop_last": draw.random() < 0.3},
            {"batch_size": size, "shuffle": True},
            {"batch_size": size, "shuffle": True, "generator": torch.Generator().manual_seed(1)},
            {"batch_size": size, "sampler": WeightedRandomSampler(range(1, length + 1), 9)},
            {"batch_sampler": [order[i : i + 1 + i % size] for i in range(0, length, 3)]},
            {"batch_sampler": torch.tensor(order).split(size)},
        ]
    )
    divided = draw.choice([None, None, 0, [-2]])
    if divided is None and draw.random() < 0.5:
        options["collate_fn"] = Collected
    options |= fork_workers(workers) | {"persistent_workers": workers and draw.random() < 0.5}
    return DataLoader(dataset, **options, pin_memory=device != samples.device), divided, samples


def check_seed(seed, device="cpu", *, is_plain=False):
    """Compares two epochs of a random loader, and the script's next random number."""
    results = []
    for is_parallel in False, True:
        hvd.set_seed(seed)
        loader, divided, samples = _random_loader(seed, device, is_plain)
        loader = hvd.parallel_loader(loader, divided) if is_parallel else loader
        batches = [completed(batch) for _ in range(2) for batch in loader]
        results.append((len(loader), batches, torch.rand(1), random.random(), numpy.random.rand()))
        loaded = hvd.allgather_object(samples.loaded) if is_parallel else [samples.loaded]
        results[-1] += (sorted(Counter(x for each in loaded for x in each).items()),)
    try:
        assert_same(*reversed(results))
    except AssertionError as error:
        raise AssertionError(f"seed {seed}: {error}") from error


def check_noise(workers=0):
    """Compares random samples with those of one rank without workers."""
    hvd.set_seed(0)
    with as_one_rank() as read:
        loader = DataLoader(Noisy(), 5, shuffle=True)
        expected = read(loader) + read(loader)
    hvd.set_seed(0)
    loader = hvd.parallel_loader(DataLoader(Noisy(), 5, shuffle=True, **fork_workers(workers)))
    assert_same([*loader, *loader], expected)
    numbers = torch.cat(expected)
    assert len(numbers.unique()) == numbers.numel()


def check_training(seed, device="cpu"):
    """Trains on divided fields with a random division of the rows, and compares the weights."""
    draw = random.Random(seed)
    lengths = torch.tensor([draw.randint(1, 40) for _ in range(draw.randint(1, 20))])
    masks = torch.arange(40) < lengths[:, None]
    pixels = torch.randint(256, (len(masks), 40, 2), generator=torch.Generator().manual_seed(seed))
    samples = [
        {"x": x, "mask": y, "y": i / 9} for i, (x, y) in enumerate(zip(pixels, masks, strict=True))
    ]
    options = draw.choice(
        [
            {},
            {"shares": [draw.choice([0.2, 1, 3]) for _ in range(hvd.size())]},
            {"mask": "mask", "padded": ["x"]},
            {"mask": lambda _, mask: mask != 0, "padded": ["x", "mask"], "pieces": 1},
        ]
    )
    size, divided, weights = draw.randint(1, 9), draw.choice(["x", ["x", "mask"]]), []
    for is_parallel in False, True:
        hvd.set_seed(seed)
        model = _Pooling(2, 1).double().to(device)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        loader = DataLoader(samples, size, shuffle=True, pin_memory=device != "cpu")
        if is_parallel:
            optimizer = hvd.wrap_optimizer(optimizer, model)
            model, loader = (
                hvd.data_parallel(model, **options),
                hvd.parallel_loader(loader, divided),
            )
        for batch in loader:
            x, mask, y = (batch[key].to(device, non_blocking=True) for key in ("x", "mask", "y"))
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x.double() / 255, mask), y).backward()
            optimizer.step()
        weights.append(model.state_dict())
    torch.testing.assert_close(*weights, rtol=0, atol=1e-12)


class _Pooling(nn.Linear):
    def forward(self, x, mask):
        return (super().forward(x).squeeze(-1) * mask).sum(1) / mask.sum(1)


class Damaged(Dataset):
    def __init__(self, *damaged):
        self.damaged = damaged

    def __len__(self):
        return 12

    def __getitem__(self, index):
        if index in self.damaged:
            raise FileNotFoundError(f"sample {index} is missing")
        return index


def check_damaged_sample(index, workers=0):
    """All ranks raise at the batch of the sample, and get the following batches."""
    batches = iter(hvd.parallel_loader(DataLoader(Damaged(index), 4, **fork_workers(workers))))
    for first in 0, 4, 8:
        if first <= index < first + 4:
            with pytest.raises(FileNotFoundError, match=f"sample {index} is missing"):
                next(batches)
        else:
            assert next(batches).tolist() == list(range(first, first + 4))
    assert next(batches, None) is None
