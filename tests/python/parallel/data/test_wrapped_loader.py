"""A wrapped loader divides the batches of the original, which serves as the reference."""

from __future__ import annotations

import copy
import cProfile
import gc
import io
import itertools
import multiprocessing
import pstats
import random
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from unittest import mock

import numpy
import pytest
import torch
from hora.torch.elastic.state import loader_passes
from hora.torch.loader import batch_stream
from hora.torch.loader.draw_check import DrawCheck
from hora.torch.loader.messages import serialize
from torch import nn
from torch.utils import data
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.cpu_only("loaders yield CPU tensors"), pytest.mark.torch_version]

SAMPLES = range(101)
FORK = {"num_workers": 1, "multiprocessing_context": "fork"}


class Buckets:
    """A batch sampler without a length, which draws in ``iter`` and has batches of many sizes."""

    def __iter__(self):
        order = torch.randperm(len(SAMPLES))
        return iter(order.tensor_split(sorted(random.sample(range(1, 100), 40))))


class RefilledList:
    """A batch sampler with its own generator, which yields the same list every time."""

    def __init__(self):
        self.generator = numpy.random.default_rng(3)

    def __iter__(self):
        batch = []
        for index in self.generator.permutation(len(SAMPLES)):
            batch.append(index)
            if len(batch) == 5:
                yield batch
                batch.clear()


class CountsEpochs(data.Sampler):
    epoch: int

    def __init__(self):
        self.epoch = 0

    def __iter__(self):
        self.epoch += 1
        return iter(random.Random(self.epoch).sample(SAMPLES, len(SAMPLES)))


class Indices(data.Dataset):
    def __getitem__(self, index):
        return index


class Collating(DataLoader):
    """A subclass that only supplies ``collate_fn``, as that of PyTorch Geometric does."""

    def __init__(self):
        super().__init__(SAMPLES, 7, shuffle=True, collate_fn=self.collate)

    def collate(self, samples):
        return -torch.tensor(samples)


def seeded(seed=5):
    return torch.Generator().manual_seed(seed)


NAMED = {f"key {index}": index for index in SAMPLES}
LOADERS = {
    "sequential": lambda: DataLoader(SAMPLES, 2),
    "shuffled": lambda: DataLoader(SAMPLES, 7, shuffle=True),
    "own generator": lambda: DataLoader(SAMPLES, 7, shuffle=True, generator=seeded()),
    "own generator, drop_last": lambda: DataLoader(
        SAMPLES, 3, shuffle=True, generator=seeded(), drop_last=True
    ),
    "weighted": lambda: DataLoader(SAMPLES, 5, sampler=data.WeightedRandomSampler(SAMPLES, 90)),
    "views as keys": lambda: DataLoader(
        SAMPLES, 5, sampler=data.SubsetRandomSampler(torch.arange(50))
    ),
    "NumPy integers as keys": lambda: DataLoader(
        SAMPLES, 5, sampler=data.SubsetRandomSampler(numpy.arange(50))
    ),
    "strings as keys": lambda: DataLoader(NAMED, 5, sampler=data.SubsetRandomSampler(list(NAMED))),
    "no length": lambda: DataLoader(SAMPLES, batch_sampler=Buckets()),
    "refilled list": lambda: DataLoader(SAMPLES, batch_sampler=RefilledList()),
    "epoch attribute": lambda: DataLoader(SAMPLES, 5, sampler=CountsEpochs()),
    "lists as keys": lambda: DataLoader(
        torch.arange(101), None, sampler=data.BatchSampler(data.RandomSampler(SAMPLES), 9, False)
    ),
    "no batches": lambda: DataLoader(torch.arange(60).view(20, 3), None, shuffle=True),
    "subclass": Collating,
    "workers": lambda: DataLoader(SAMPLES, batch_sampler=Buckets(), **FORK),
    "persistent workers": lambda: DataLoader(
        SAMPLES, batch_sampler=Buckets(), persistent_workers=True, **FORK
    ),
}


def seed_all(seed=0):
    torch.manual_seed(seed)
    random.seed(seed)
    numpy.random.seed(seed)


def next_draws():
    return torch.rand(1).item(), random.random(), numpy.random.random()


def read(loader, count=None):
    """Returns the whole batches of one pass."""
    gather = getattr(loader, "gather", lambda rows: rows)
    return [gather(batch).tolist() for batch in itertools.islice(loader, count)]


def without_hora():
    """Returns a context in which an earlier ``TorchState`` does not affect persistent workers."""
    return mock.patch.object(loader_passes, "preserving_random_state", nullcontext)


def saved(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.fixture(autouse=True)
def no_earlier_warning(monkeypatch):
    monkeypatch.setattr(DrawCheck, "_has_warned", False)


@contextmanager
def warnings_of_all_ranks(hvd, ignored="wrap_loader: the batch size"):
    messages = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        if ignored:  # the batch sizes of the tests do not grow with the number of ranks
            warnings.filterwarnings("ignore", ignored)
        yield messages
    own = [str(each.message) for each in caught if each.category is RuntimeWarning]
    messages += itertools.chain(*hvd.allgather_object(own))


# --- batches -------------------------------------------------------------------------------------


@pytest.mark.depends_on_size
@pytest.mark.parametrize("kind", LOADERS)
def test_batches_and_generators_are_those_of_the_original(hvd, kind):
    def script(convert):
        seed_all()
        loader = convert(LOADERS[kind]())
        return read(loader, 1), read(loader), read(loader), next_draws()

    with without_hora():
        expected = script(lambda loader: loader)
    with warnings_of_all_ranks(hvd) as messages:
        assert script(hvd.wrap_loader) == expected
    assert not messages


def test_batches_are_those_of_rank_0_if_the_seeds_differ(hvd):
    seed_all(0)
    expected = read(LOADERS["no length"]())
    seed_all(hvd.rank())
    assert read(hvd.wrap_loader(LOADERS["no length"]())) == expected


@pytest.mark.parametrize("kind", ["strings as keys", "views as keys", "no length", "refilled list"])
def test_keys_need_no_pickle(hvd, kind, monkeypatch):
    seed_all()
    expected = read(LOADERS[kind]())
    monkeypatch.setenv("HORA_NO_PICKLE", "1")
    seed_all()
    assert read(hvd.wrap_loader(LOADERS[kind]())) == expected


def test_zipped_and_new_loaders_have_the_orders_of_the_original(hvd):
    def script(convert):
        seed_all()
        generator = seeded()
        found = []
        for options in ({}, {}, {"generator": generator}, {"generator": generator}):
            pair = [convert(DataLoader(range(60), 6, shuffle=True, **options)) for _ in range(2)]
            for batches in zip(*pair, strict=False):
                for loader, batch in zip(pair, batches, strict=True):
                    found.append(getattr(loader, "gather", torch.clone)(batch).tolist())
        return found

    expected = script(lambda loader: loader)
    with warnings_of_all_ranks(hvd) as messages:
        assert script(hvd.wrap_loader) == expected
    assert not messages


@pytest.mark.depends_on_size
def test_each_rank_loads_only_its_contiguous_part(hvd):
    loaded = []
    loader = hvd.wrap_loader(DataLoader(range(10), 9, collate_fn=loaded.append))
    sizes = [loader.part_size for _ in loader]
    assert loaded == [numpy.array_split(range(9), hvd.size())[hvd.rank()].tolist(), [9]]
    assert sizes == [len(loaded[0]), hvd.rank() == 0]


def test_attributes_are_those_of_the_original(hvd):
    original = Collating()
    loader = hvd.wrap_loader(hvd.wrap_loader(original))
    assert isinstance(loader, DataLoader) and len(loader) == len(iter(loader)) == 15
    for name in ("dataset", "batch_size", "sampler", "batch_sampler", "drop_last", "collate"):
        assert getattr(loader, name) == getattr(original, name)
    assert len(next(iter(original))) == 7
    assert len(read(loader, 3)) == 3 and len(read(copy.deepcopy(loader))) == 15


def test_endless_sampler_is_read_a_bounded_distance_ahead_and_no_step_waits(hvd, engine):
    sampler = itertools.count()
    loader = hvd.wrap_loader(DataLoader(range(10**6), 4, sampler=sampler))
    waits = []
    for _ in itertools.islice(loader, 160):
        waits.append((len(engine.calls), len(engine.waited)))
    assert next(sampler) <= (160 + 32) * 4
    assert (
        len(engine.calls) <= 160 // 16 + 3 + 5
    )  # the last term is for the check of random numbers
    for (submitted, _), (_, waited) in itertools.pairwise(waits):
        assert waited <= submitted  # a step waits only for messages of earlier steps


@pytest.mark.filterwarnings("error:wrap_loader. loader.gather")
def test_batch_that_fails_to_load_can_be_skipped(hvd):
    loader = hvd.wrap_loader(DataLoader({0: 0, 1: 1, 2: 2, 3: 3}, batch_sampler=[[9], [0, 1, 2]]))
    batches = iter(loader)
    with pytest.raises(KeyError):
        next(batches)
    assert loader.gather(next(batches)).tolist() == [0, 1, 2]


def test_retry_after_a_timeout_gets_the_parts_of_the_same_batch(hvd):
    is_released = multiprocessing.get_context("fork").Event()

    def collate(samples):
        is_released.wait()
        return torch.tensor(samples)

    size = hvd.size()
    original = DataLoader(range(2 * size + 1), 2 * size, collate_fn=collate, timeout=0.05, **FORK)
    loader = hvd.wrap_loader(original)
    batches = iter(loader)
    with pytest.raises(RuntimeError, match="timed out"):
        next(batches)
    is_released.set()
    batches._batches._timeout = 0
    assert [loader.part_size for _ in batches] == [2, hvd.rank() == 0]


@pytest.mark.ranks(2)
@pytest.mark.parametrize("workers", [0, 1])
def test_batches_that_fail_on_one_rank_leave_the_ranks_in_step(hvd, engine, workers):
    size = 2 * hvd.size()
    samples = {index: index for index in range(40 * size) if index not in (2, 5 * size + 2)}
    options = {"sampler": range(40 * size), **(FORK if workers else {})}
    batches = iter(hvd.wrap_loader(DataLoader(samples, size, **options)))
    submitted = []
    for _ in range(40):
        with suppress(KeyError):
            next(batches)
        submitted.append(len(engine.calls))
    assert hvd.allgather_object(submitted) == [submitted] * hvd.size()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("depths", [(40, 2), (2, 40), (0, 24), (24, 0)], ids=str)
def test_messages_do_not_depend_on_the_workers_of_a_rank(hvd, engine, depths):
    def make(depth):
        seed_all()
        options = {"prefetch_factor": depth, "persistent_workers": True, **FORK} if depth else {}
        return DataLoader(range(280), 4, shuffle=True, generator=seeded(), **options)

    original = make(depths[0])
    with without_hora():
        expected = [read(original), read(original)]
    loader = hvd.wrap_loader(make(depths[hvd.rank() % 2]))
    for epoch in expected:
        before = len(engine.calls)
        batches = iter(loader)
        assert len(engine.calls) == before  # the script may call a collective before next()
        steps = [(loader.gather(batch).tolist(), len(engine.calls)) for batch in batches]
        assert [batch for batch, _ in steps] == epoch
        assert hvd.allgather_object(steps) == [steps] * hvd.size()


def test_workers_load_as_far_ahead_as_those_of_the_original(hvd):
    batches = iter(hvd.wrap_loader(DataLoader(range(400), 4, prefetch_factor=40, **FORK)))
    next(batches)
    assert batches._batches._send_idx == 41


def test_earlier_iterator_of_persistent_workers_reads_the_latest_pass(hvd):
    loader = hvd.wrap_loader(DataLoader(range(8), 4, persistent_workers=True, **FORK))
    earlier, _ = iter(loader), iter(loader)
    assert [loader.gather(batch).tolist() for batch in earlier] == [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.parametrize(
    "indices",
    [numpy.arange(512), numpy.arange(512, dtype="uint16"), torch.arange(512)],
    ids=["int64", "uint16", "tensor"],
)
def test_scalar_indices_keep_their_type_and_are_sent_like_a_list(hvd, indices):
    def read_samples(sampler):
        loader = DataLoader(Indices(), 256, sampler=sampler, collate_fn=list)
        with mock.patch.object(batch_stream, "Exchange", wraps=batch_stream.Exchange) as exchange:
            samples = list(itertools.chain(*hvd.wrap_loader(loader)))
        return samples, sum(len(serialize(call.args[1])) for call in exchange.call_args_list)

    (found, size), (expected, list_size) = read_samples(indices), read_samples(range(512))
    assert found == expected and size < list_size + 300
    assert {(type(each), each.dtype) for each in found} == {(type(indices[0]), indices.dtype)}


@pytest.mark.ranks(2)
@pytest.mark.parametrize("kind", ["small", "small batch sampler", "no batches", "short last batch"])
def test_batch_size_below_the_number_of_ranks_causes_one_warning(hvd, kind):
    size = hvd.size()
    options = {
        "small": {"batch_size": size - 1},
        "small batch sampler": {"batch_sampler": [[0], [1]]},
        "no batches": {"batch_size": None},
        "short last batch": {"batch_size": size},
    }[kind]
    with warnings_of_all_ranks(hvd, ignored=None) as messages:
        loader = hvd.wrap_loader(DataLoader(range(size + 1), **options))
        list(loader), list(loader)
    assert len(messages) == (kind != "short last batch")
    assert all(f"Use a batch size of at least {size}" in message for message in messages)


# --- weights and metrics -------------------------------------------------------------------------


def train(hvd, is_converted, *, passes=1, counts_tokens=False):
    """Returns the weights of two models. Sample i has 1 + i % 3 tokens."""
    torch.manual_seed(0)
    tokens = torch.randn(22, 3, 2, dtype=torch.double)
    mask = torch.arange(3) <= torch.arange(22)[:, None] % 3
    loader = DataLoader(data.TensorDataset(tokens, mask), 7, shuffle=True)
    models = [nn.Linear(2, 2).double() for _ in range(2)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in models]
    if is_converted:
        optimizers = list(map(hvd.wrap_optimizer, optimizers, models))
        loader = hvd.wrap_loader(loader, *optimizers)
    for _ in range(2):
        for step, (inputs, is_token) in enumerate(loader, 1):
            for optimizer in optimizers if is_converted and counts_tokens else ():
                optimizer.set_weight(is_token.sum())
            errors = models[1](models[0](inputs)).square()
            (errors[is_token] if counts_tokens else errors).mean().backward()
            for optimizer in optimizers if step % passes == 0 else ():
                optimizer.step()
                optimizer.zero_grad()
        for optimizer in optimizers:  # for the passes that remain
            optimizer.step()
            optimizer.zero_grad()
    return nn.utils.parameters_to_vector(nn.ModuleList(models).parameters())


@pytest.mark.depends_on_size
@pytest.mark.parametrize("options", [{}, {"passes": 3}, {"counts_tokens": True}], ids=str)
def test_training_on_unequal_parts_equals_one_process(hvd, options):
    torch.testing.assert_close(train(hvd, True, **options), train(hvd, False, **options))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("wrap", ["wrap_optimizer", "DistributedOptimizer"])
def test_only_unequal_parts_leave_the_fastest_path(hvd, wrap):
    torch.manual_seed(0)
    model = nn.Linear(1, 1, bias=False)
    second = model if wrap == "wrap_optimizer" else model.named_parameters()
    optimizer = getattr(hvd, wrap)(torch.optim.SGD(model.parameters(), lr=0), second)
    size = hvd.size()
    batches = [list(range(count)) for count in (size, size + 1, 2 * size, 1)]
    loader = DataLoader(torch.arange(1.0, 99)[:, None], batch_sampler=batches)
    paths = []
    for batch, inputs in zip(batches, hvd.wrap_loader(loader, optimizer), strict=True):
        optimizer.zero_grad()
        model(inputs).mean().backward()
        optimizer.step()
        assert model.weight.grad.item() == pytest.approx((len(batch) + 1) / 2)
        paths.append(optimizer._reducer._tracked.are_direct)
    assert paths == [True, False, True, False]
    assert optimizer._reducer.weight is None  # the pass has ended


def test_weight_of_the_script_stays_for_later_batches(hvd):
    model = nn.Linear(1, 1)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    optimizer.set_weight(0.5)
    loader = hvd.wrap_loader(DataLoader(range(2 * hvd.size() + 1), hvd.size() + 1), optimizer)
    assert [optimizer._reducer.weight for _ in loader] == [0.5, 0.5]


class Trainer:
    def __init__(self, hvd):
        self.model = nn.Linear(1, 1)
        self.optimizer = hvd.wrap_optimizer(torch.optim.SGD(self.model.parameters()), self.model)

    def step(self):
        self.optimizer.zero_grad()
        self.model(torch.ones(1)).sum().backward()
        self.optimizer.step()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("is_replaced", [False, True])
def test_step_without_the_weights_causes_a_warning(hvd, is_replaced):
    old, new = Trainer(hvd), Trainer(hvd)
    loader = DataLoader(range(hvd.size() + 1), 9)
    loader = hvd.wrap_loader(loader, optimizer=old.optimizer if is_replaced else None)
    reference = weakref.ref(old.optimizer)
    del old
    gc.collect()
    assert reference() is None
    with pytest.warns(RuntimeWarning, match="Pass the optimizer"):
        _ = [new.step() for _ in loader]
    with warnings_of_all_ranks(hvd) as messages:
        _ = [new.step() for _ in hvd.wrap_loader(loader, new.optimizer)]
    assert not messages


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    "second", ["omitted", "passed", "own loader", "cycled loader", "own weight", "no step"]
)
def test_second_optimizer_without_the_weights_causes_a_warning(hvd, second):
    first, other = Trainer(hvd), Trainer(hvd)
    size = hvd.size()
    optimizers = [first.optimizer] + [other.optimizer] * (second == "passed")
    batches = hvd.wrap_loader(DataLoader(range(size + 1), 9), *optimizers)
    if second == "own loader":
        own = hvd.wrap_loader(DataLoader(range(size), size), other.optimizer)
        batches = zip(batches, own, strict=True)
    elif second == "cycled loader":
        list(hvd.wrap_loader(DataLoader(range(size), size), other.optimizer))
    elif second == "own weight":
        other.optimizer.set_weight(1)
    with warnings_of_all_ranks(hvd) as messages:
        for _ in batches:
            first.step()
            other.model(torch.ones(1)).sum().backward() if second == "no step" else other.step()
    assert bool(messages) == (second == "omitted")
    for message in messages:  # each case has its remedy
        assert "pass each as a further argument" in message
        assert "trains on other data: call its set_weight()" in message


def prefetched(batches, depth=1):
    """Yields each batch after it has taken ``depth`` further ones."""
    queue = []
    for batch in batches:
        queue.append(batch)
        if len(queue) > depth:
            yield queue.pop(0)
    yield from queue


def endless_copies(loader):
    return (batch.clone() for _ in itertools.count() for batch in loader)


def in_thread(loader):
    """Takes each batch in another thread, which could also have read ahead."""
    batches = iter(loader)
    with ThreadPoolExecutor(1) as pool:
        while (batch := pool.submit(next, batches, None).result()) is not None:
            yield batch


READERS = {
    "prefetcher": prefetched,
    "deep prefetcher": lambda loader: prefetched(loader, 2),
    "copying prefetcher": lambda loader: prefetched(map(torch.clone, loader)),
    "prefetcher that never reaches the end": lambda loader: prefetched(itertools.islice(loader, 3)),
    "endless prefetcher": lambda loader: itertools.islice(prefetched(endless_copies(loader), 2), 4),
    "window": lambda loader: list(itertools.islice(endless_copies(loader), 3)),
    "thread": in_thread,
    "cycle": lambda loader: itertools.islice(itertools.cycle(loader), 6),
    "list": list,
    "list of copies": lambda loader: list(map(torch.clone, loader)),
}
# The iteration of these readers still runs at the last use.
RUNNING_READERS = "endless prefetcher", "thread"
USES = {
    "step": lambda loader, trainer, batch: trainer.step(),
    "gather": lambda loader, trainer, batch: loader.gather(batch),
    "sum": lambda loader, trainer, batch: loader.sum(len(batch)),
    "mean": lambda loader, trainer, batch: loader.mean(batch.float().mean()),
    "part_size": lambda loader, trainer, batch: loader.part_size,
}


def warnings_of_use(hvd, reader, use, sizes):
    trainer = Trainer(hvd)
    loader = DataLoader(SAMPLES, batch_sampler=list(map(range, sizes)))
    loader = hvd.wrap_loader(loader, trainer.optimizer)
    with warnings_of_all_ranks(hvd) as messages:
        for batch in reader(loader):
            use(loader, trainer, batch)
    return messages


@pytest.mark.ranks(2)
@pytest.mark.parametrize("reader", READERS)
def test_use_of_an_earlier_batch_causes_a_warning_if_the_result_may_be_wrong(hvd, reader):
    size = hvd.size()
    for last, wrong in (1, USES), (size + 1, ["step", "mean", "part_size"]), (size, []):
        for name, use in USES.items():
            sizes = [2 * size, 2 * size, last]
            if last == 1 and name in ("sum", "gather") and reader not in RUNNING_READERS:
                with pytest.raises(hvd.UsageError, match=f"loader.{name}: the loop has ended"):
                    warnings_of_use(hvd, READERS[reader], use, sizes)
                continue
            messages = warnings_of_use(hvd, READERS[reader], use, sizes)
            assert bool(messages) == (name in wrong), (last, name)
            assert all(f"multiple of {size}" in x and "hvd.data_parallel" in x for x in messages)


@pytest.mark.ranks(2)
def test_prefetcher_with_one_unequal_division_warns_only_about_the_last_step(hvd):
    sizes = [hvd.size() + 1] * 3
    found = {name: len(warnings_of_use(hvd, prefetched, use, sizes)) for name, use in USES.items()}
    assert found == dict.fromkeys(USES, 0) | {"step": 1}


@pytest.mark.ranks(2)
def test_prefetcher_with_the_weight_of_the_script_warns_only_about_repeated_samples(hvd):
    def step(loader, trainer, batch):
        trainer.optimizer.set_weight(len(batch))
        trainer.step()

    size = hvd.size()
    assert not warnings_of_use(hvd, prefetched, step, [size, size, size + 1])
    assert len(warnings_of_use(hvd, prefetched, step, [size, size, 1])) == 1


@pytest.mark.ranks(2)
@pytest.mark.parametrize("use", USES)
def test_loops_that_use_the_latest_batch_cause_no_warning(hvd, use):
    def after_statistics(loader):
        list(loader)
        return loader

    def endless(loader):
        return itertools.islice(endless_copies(loader), 10)

    for reader in iter, after_statistics, endless:
        assert not warnings_of_use(hvd, reader, USES[use], [hvd.size()] * 3 + [1])


@pytest.mark.ranks(2)
def test_use_of_only_some_batches_causes_a_warning_if_it_may_be_a_total(hvd):
    def with_gaps(loader):
        return (batch for index, batch in enumerate(loader) if index % 3 == 0)

    size = hvd.size()
    for last, wrong in (1, ["sum", "gather"]), (size + 1, []):
        for name, use in USES.items():
            messages = warnings_of_use(hvd, with_gaps, use, [size] * 3 + [last])
            assert len(messages) == (name in wrong), (last, name)
            assert all("add up the results" in message for message in messages)


@pytest.mark.ranks(2)
def test_window_that_spans_two_epochs_causes_a_warning(hvd):
    def windows(loader):
        batches = endless_copies(loader)
        for _ in range(2):
            yield from list(itertools.islice(batches, 2))

    assert len(warnings_of_use(hvd, windows, USES["step"], [hvd.size(), hvd.size(), 1])) == 1


@pytest.mark.ranks(2)
def test_window_that_counts_each_batch_at_once_causes_a_warning(hvd):
    def counting(loader):
        batches = iter(loader)
        yield from [batch for batch in itertools.islice(batches, 2) if loader.sum(len(batch))]

    assert len(warnings_of_use(hvd, counting, USES["step"], [hvd.size(), 1])) == 1


@pytest.mark.ranks(2)
@pytest.mark.parametrize("reader", ["plain", "prefetcher", "cycle"])
def test_accumulation_of_distributed_optimizer_warns_only_about_other_batches(hvd, reader):
    model, size = nn.Linear(1, 1), hvd.size()
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()))
    loader = hvd.wrap_loader(DataLoader(torch.ones(2 * size + 1, 1), size), optimizer)
    with warnings_of_all_ranks(hvd) as messages:
        for step, inputs in enumerate(READERS.get(reader, iter)(loader), 1):
            with optimizer.no_sync():
                model(inputs).mean().backward()
            if step % 2 == 0:
                optimizer.step()
                optimizer.zero_grad()
        optimizer.step()
    assert len(messages) == (reader != "plain")


@pytest.mark.ranks(2)
@pytest.mark.parametrize("place", ["after the epoch", "inside the epoch", "zipped"])
@pytest.mark.parametrize("has_repeats", [True, False])
def test_call_on_another_loader_causes_a_warning_if_it_may_lose_rows(hvd, place, has_repeats):
    size = hvd.size()
    first = hvd.wrap_loader(DataLoader(range(1 if has_repeats else size + 1), size + 1))
    second = hvd.wrap_loader(DataLoader(range(size), size))
    with warnings_of_all_ranks(hvd) as messages:
        if place == "zipped":
            _ = [first.gather(rows) for rows, _ in zip(first, second, strict=True)]
        else:
            for _ in list(first) if place == "after the epoch" else first:
                _ = [first.gather(rows) for rows in second]
    assert len(messages) == (has_repeats and place != "zipped")
    assert all("the loader that has yielded the batch" in message for message in messages)


@pytest.mark.ranks(2)
def test_training_after_a_break_with_a_repeated_sample_causes_a_warning(hvd):
    def with_other_data(loader):
        return itertools.chain(itertools.islice(loader, 2), [None])

    assert len(warnings_of_use(hvd, with_other_data, USES["step"], [hvd.size(), 1])) == 1


@pytest.mark.ranks(2)
@pytest.mark.parametrize("trains", [True, False], ids=["training", "validation"])
@pytest.mark.parametrize("call", ["mean", "sum", "gather"])
def test_call_after_the_loop_raises_if_it_may_lose_a_total(hvd, trains, call):
    trainer, size = Trainer(hvd), hvd.size()
    for last in 1, size + 1:
        loader = DataLoader(range(2 * size + last), 2 * size)
        loader = hvd.wrap_loader(loader, trainer.optimizer)
        with warnings_of_all_ranks(hvd) as messages:
            batches = [batch for batch in loader if not (trains and trainer.step())]
            raises = pytest.raises(hvd.UsageError, match="Call it inside the loop for each batch")
            with raises if last == 1 and call != "mean" else nullcontext():
                USES[call](loader, trainer, batches[-1])
        assert not messages


@pytest.mark.ranks(2)
def test_remedy_for_a_call_after_the_loop_gives_all_rows(hvd):
    samples = torch.arange(4 * hvd.size() + 1)
    loader = hvd.wrap_loader(DataLoader(samples, 2 * hvd.size()))
    with warnings_of_all_ranks(hvd) as messages:
        results = [(loader.gather(part), loader.sum(len(part))) for part in loader]
    rows, counts = zip(*results, strict=True)
    assert torch.cat(rows).equal(samples) and sum(counts) == len(samples) and not messages


@pytest.mark.ranks(2)
def test_training_on_other_data_after_the_loop_causes_no_warning(hvd):
    trainer = Trainer(hvd)
    loader = hvd.wrap_loader(DataLoader(range(2 * hvd.size() + 1), hvd.size()), trainer.optimizer)
    with warnings_of_all_ranks(hvd) as messages:
        _ = [trainer.step() for _ in itertools.chain(loader, range(4))]
        with torch.no_grad():
            list(loader)
        _ = [trainer.step() for _ in range(4)]
    assert not messages


def test_work_per_batch_does_not_depend_on_the_size_of_the_samples(hvd):
    def calls_per_batch(length):
        rows = [{"tokens": list(range(length))}] * 16
        batches = iter(hvd.wrap_loader(DataLoader(rows, 4, collate_fn=list)))
        next(batches)
        with cProfile.Profile() as profile:
            next(batches)
        list(batches)
        return pstats.Stats(profile).total_calls

    assert calls_per_batch(2048) < 2 * calls_per_batch(2)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("has_short_batch", [False, True])
def test_cycle_in_a_zip_causes_a_warning_if_the_weights_differ(hvd, has_short_batch):
    trainer, size = Trainer(hvd), hvd.size()
    short, long = (
        hvd.wrap_loader(DataLoader(range(length), size), trainer.optimizer)
        for length in (2 * size, 4 * size + has_short_batch)
    )
    with warnings_of_all_ranks(hvd) as messages:
        for _ in zip(itertools.cycle(short), long):
            trainer.step()
    assert bool(messages) == has_short_batch
    assert all("different proportions" in message for message in messages)


@pytest.mark.ranks(2)
def test_last_step_of_an_accumulation_and_a_saliency_map_after_the_loop_cause_no_warning(hvd):
    trainer = Trainer(hvd)
    loader = hvd.wrap_loader(DataLoader(range(hvd.size() + 1), hvd.size()), trainer.optimizer)
    with warnings_of_all_ranks(hvd) as messages:
        for _ in range(2):
            trainer.optimizer.zero_grad()
            for _ in loader:
                trainer.model(torch.ones(1)).sum().backward()
            trainer.optimizer.step()
            trainer.model(torch.ones(1)).sum().backward()
    assert not messages


@pytest.mark.ranks(2)
@pytest.mark.parametrize("are_equal", [True, False])
def test_zipped_loaders_that_need_different_weights_cause_a_warning(hvd, are_equal):
    trainer = Trainer(hvd)
    sizes = hvd.size() + 1, hvd.size() + 1 if are_equal else hvd.size()
    loaders = [hvd.wrap_loader(DataLoader(range(2 * n), n), trainer.optimizer) for n in sizes]
    with warnings_of_all_ranks(hvd) as messages:
        _ = [trainer.step() for _ in zip(*loaders, strict=False)]
    assert bool(messages) != are_equal and all("different proportions" in m for m in messages)


@pytest.mark.ranks(2)
def test_constant_loss_before_a_change_of_the_weights_causes_a_warning(hvd):
    trainer = Trainer(hvd)
    batches = [range(hvd.size() + 1), range(2 * hvd.size() + 1)]
    loader = hvd.wrap_loader(DataLoader(SAMPLES, batch_sampler=batches), trainer.optimizer)
    with warnings_of_all_ranks(hvd) as messages:
        for step, _ in enumerate(loader):
            is_constant = (hvd.rank(), step) == (0, 0)
            number = torch.ones(1, requires_grad=True)
            (number if is_constant else trainer.model(number)).sum().backward()
            if step == 1:
                trainer.optimizer.step()
    assert len(messages) == 1 and "optimizer.synchronize()" in messages[0]


@pytest.mark.depends_on_size
def test_accumulation_without_communication_raises_no_error(hvd):
    model = nn.Linear(1, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.wrap_optimizer(inner, model, backward_passes_per_step=3)
    loader = hvd.wrap_loader(DataLoader(torch.ones(21, 1), 5), optimizer)
    before = model.bias.item()
    for step, inputs in enumerate(loader, 1):
        model(inputs).mean().backward()
        if step in (3, 5):
            optimizer.step()
            optimizer.zero_grad()
    assert hvd.allgather(model.bias.detach()).tolist() == [pytest.approx(before - 0.5)] * hvd.size()


@pytest.mark.depends_on_size
def test_gathered_rows_and_averaged_metrics_are_exact(hvd):
    loader = hvd.wrap_loader(DataLoader([(index, f"file {index}") for index in range(11)], 5))
    with pytest.raises(hvd.UsageError, match="Call it inside the loop"):
        loader.gather([])
    averages = hvd.MetricAverager("mean")
    squeezed, repeated, arrays, names = [], [], [], []
    for numbers, files in loader:
        squeezed += loader.gather(numbers.squeeze()).tolist()
        repeated += loader.gather(numbers.repeat_interleave(numbers % 3)).tolist()
        arrays += loader.gather(numbers.numpy()).tolist()
        names += loader.gather(files)
        averages.update(mean=numbers.double().mean(), count=loader.part_size)
    assert squeezed == arrays == list(range(11))
    assert repeated == [index for index in range(11) for _ in range(index % 3)]
    assert names == [f"file {index}" for index in range(11)]
    assert averages.compute() == {"mean": pytest.approx(5)}


@pytest.mark.ranks(2)
def test_error_of_padded_rows_names_the_remedy(hvd):
    loader = hvd.wrap_loader(DataLoader(range(hvd.size()), hvd.size()))
    rows = next(iter(loader)).expand(1, 1 + hvd.rank())
    with pytest.raises(hvd.MismatchError, match=r"gather rows\.tolist\(\)"):
        loader.gather(rows)
    assert loader.gather(rows.tolist()) == [[rank] * (1 + rank) for rank in range(hvd.size())]


@pytest.mark.ranks(3)
def test_loader_divides_among_the_process_set_of_its_optimizer(hvd):
    process_set = hvd.add_process_set([1, 2])
    model = nn.Linear(1, 1)
    inner = torch.optim.SGD(model.parameters())
    optimizer = hvd.wrap_optimizer(inner, model, process_set=process_set)
    loader = hvd.wrap_loader(DataLoader(range(4), 4), optimizer)
    if process_set.included():
        assert next(iter(loader)).tolist() == [[0, 1], [2, 3]][process_set.rank()]
    else:
        with pytest.raises(hvd.UsageError, match=r"only if process_set.included\(\)"):
            iter(loader)
    hvd.remove_process_set(process_set)


# --- resuming ------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", LOADERS)
def test_resumed_loader_continues_like_the_original(hvd, kind):
    seed_all()
    original = LOADERS[kind]()
    with without_hora():
        expected = [read(original) for _ in range(3)]
    draws = next_draws()
    seed_all()
    loader = hvd.wrap_loader(LOADERS[kind]())
    found = [read(loader), read(loader, 4)]
    with warnings_of_all_ranks(hvd) as messages:
        for count in (len(expected[1]) - 5, None):  # the second state is that of a resumed pass
            state, loader = saved(loader.state_dict()), hvd.wrap_loader(LOADERS[kind]())
            loader.load_state_dict(state)
            assert loader.state_dict() == state
            found[1] += read(loader, count)
        found.append(read(loader))
    assert (found, next_draws(), messages) == (expected, draws, [])


@pytest.mark.parametrize("kind", ["shuffled", "own generator"])
def test_state_after_the_last_batch_depends_on_whether_the_loop_has_ended(hvd, kind):
    loader = hvd.wrap_loader(LOADERS[kind]())
    inside = [loader.state_dict() for _ in zip(range(len(loader)), loader, strict=False)][-1]
    loader.load_state_dict(loader.state_dict())
    assert len(read(loader)) == len(loader)
    loader.load_state_dict(inside)
    with warnings_of_all_ranks(hvd) as messages:
        assert read(loader) == []
    assert len(messages) == 1 and "this iteration is empty" in messages[0]


def test_passes_without_training_do_not_change_the_position(hvd):
    trainer = Trainer(hvd)
    batches = [list(range(first, first + 5)) for first in range(0, 20, 5)] + [[20]]
    loader = hvd.wrap_loader(DataLoader(SAMPLES, batch_sampler=batches), trainer.optimizer)
    kept = iter(loader)
    next(kept)
    states = []
    for _ in loader:
        trainer.step()
        before = loader.part_size, trainer.optimizer._reducer.weight
        assert read(loader) == batches  # an evaluation
        assert (loader.part_size, trainer.optimizer._reducer.weight) == before
        states.append(loader.state_dict())
        read(loader, 2)
    next(iter(loader))
    for state, expected in (loader.state_dict(), batches), (states[2], batches[3:]):
        loader.load_state_dict(state)
        assert read(loader, 1) == expected[:1]
        assert read(loader) == expected


def test_state_from_after_a_break_resumes_with_a_warning(hvd):
    trainer = Trainer(hvd)
    loader = hvd.wrap_loader(DataLoader(range(12), 4), trainer.optimizer)
    for _ in loader:
        trainer.step()
        break
    loader.load_state_dict(loader.state_dict())
    with warnings_of_all_ranks(hvd) as messages:
        assert read(loader) == [[4, 5, 6, 7], [8, 9, 10, 11]]
    assert len(messages) == 1 and "save before the break" in messages[0]


def test_order_that_cannot_be_restored_causes_a_warning(hvd):
    class Unseeded(data.Sampler):
        def __iter__(self):
            return iter(random.SystemRandom().sample(SAMPLES, 100))

    loader = hvd.wrap_loader(DataLoader(SAMPLES, 10, sampler=Unseeded()))
    read(loader, 3)
    loader.load_state_dict(loader.state_dict())
    with warnings_of_all_ranks(hvd) as messages:
        assert len(read(loader)) == 7
    assert len(messages) == 1 and "cannot restore the sampler's order" in messages[0]


@pytest.mark.parametrize("kind", ["shuffled", "own generator", "no length", "persistent workers"])
def test_torch_state_returns_to_the_batches_of_the_original(hvd, kind):
    seed_all()
    original = LOADERS[kind]()
    with without_hora():
        expected = [read(original, 2), read(original), read(original)]
    seed_all()
    loader = hvd.wrap_loader(LOADERS[kind]())
    state = hvd.elastic.TorchState(loader=loader)
    read(loader)
    state.restore()
    assert read(loader, 2) == expected[0]
    state.commit()  # after a break
    read(loader, 3)
    state.restore()
    batches = iter(loader)
    state.commit()  # before the first batch
    next(batches)
    state.restore()
    assert loader.gather(next(batches)).tolist() == expected[1][0]
    state.commit()
    next(batches)
    state.restore()
    assert [loader.gather(batch).tolist() for batch in batches] == expected[1][1:]
    assert read(loader) == expected[2]


@pytest.mark.parametrize(("count", "is_inside"), [(3, True), (15, True), (3, False), (15, False)])
def test_interrupt_for_a_new_rank_resumes_only_a_running_pass(hvd, monkeypatch, count, is_inside):
    interrupt = mock.Mock(side_effect=hvd.HostsUpdatedInterrupt)
    monkeypatch.setattr(hvd.elastic.ObjectState, "check_host_updates", interrupt)
    loader = hvd.wrap_loader(LOADERS["shuffled"]())
    state = hvd.elastic.TorchState(loader=loader)
    try:
        for step, _ in enumerate(itertools.islice(loader, count), 1):
            if is_inside and step == count:
                state.check_host_updates()
        state.check_host_updates()
    except hvd.HostsUpdatedInterrupt:
        state.save()  # as hvd.elastic.run does
    state.restore()
    assert len(read(loader)) == (15 - count if is_inside else 15)


def test_state_of_another_loader_is_rejected(hvd):
    with pytest.raises(hvd.UsageError, match="not that of a wrapped loader"):
        hvd.wrap_loader(DataLoader(SAMPLES)).load_state_dict({"epoch": 1, "seed": 0})


# --- what must agree, and what must differ -------------------------------------------------------


class Noise(data.Dataset):
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.tensor(next_draws(), dtype=torch.double)


@pytest.mark.parametrize("initialize", [None, seed_all])
def test_workers_draw_other_numbers_on_each_rank(hvd, initialize):
    seed_all()
    loader = hvd.wrap_loader(DataLoader(Noise(), 4, worker_init_fn=initialize, **FORK))
    with warnings_of_all_ranks(hvd) as messages:
        assert [len(set(column)) for column in numpy.concatenate(read(loader)).T] == [16] * 3
    assert not messages


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("draw", "call"),
    [(torch.rand, "torch.manual_seed"), (numpy.random.rand, "numpy.random.seed")],
    ids=["torch", "numpy"],
)
@pytest.mark.parametrize("unused", [0, 1, 13])
def test_steps_that_draw_the_same_numbers_cause_one_warning(hvd, draw, call, unused):
    seed_all()
    with warnings_of_all_ranks(hvd) as messages:
        loader = hvd.wrap_loader(DataLoader(SAMPLES, 8, shuffle=True))
        read(loader, unused)
        for batch in itertools.chain(loader, loader):
            draw(len(batch))
    assert len(messages) == 1 and messages[0].endswith(f"add {call}(1 + hvd.rank())")


@pytest.mark.ranks(2)
def test_warning_about_the_same_numbers_exempts_a_choice_among_gathered_rows(hvd):
    seed_all()
    loader = hvd.wrap_loader(DataLoader(SAMPLES, 8))
    with warnings_of_all_ranks(hvd) as messages:
        for batch in loader:
            numpy.random.choice(loader.gather(batch, with_grad=True))
    assert len(messages) == 1 and "same random choices among the results of loader" in messages[0]


@pytest.mark.ranks(2)
def test_dataset_that_draws_the_same_numbers_causes_the_warning(hvd):
    seed_all()
    loader = hvd.wrap_loader(DataLoader(Noise(), 16))
    with warnings_of_all_ranks(hvd) as messages:
        for _ in range(4):
            read(loader)
    assert len(messages) == 1 and "random.seed(1 + hvd.rank()) and torch" in messages[0]


@pytest.mark.parametrize("case", ["other seeds", "evaluation", "one draw", "sampler"])
def test_other_draws_cause_no_warning(hvd, case):
    seed_all(hvd.rank() if case == "other seeds" else 0)
    endless = (torch.randint(100, (4,)) for _ in itertools.count())
    options = {"batch_sampler": endless} if case == "sampler" else {"batch_size": 4}
    loader = hvd.wrap_loader(DataLoader(SAMPLES, **options))
    with warnings_of_all_ranks(hvd) as messages, torch.set_grad_enabled(case != "evaluation"):
        for step, _ in enumerate(itertools.islice(loader, 20)):
            if case != "sampler" and (case != "one draw" or step == 0):
                torch.rand(1)
    assert not messages


@pytest.mark.ranks(2)
@pytest.mark.parametrize("kind", ["length", "subset", "tensors"])
def test_different_datasets_cause_a_warning_in_the_first_pass(hvd, kind):
    dataset = {
        "length": range(20 + hvd.rank()),
        "subset": data.Subset(SAMPLES, range(hvd.rank(), 20 + hvd.rank())),
        "tensors": data.TensorDataset(torch.arange(20) + hvd.rank()),
    }[kind]
    loader = hvd.wrap_loader(DataLoader(dataset, 10))
    with warnings_of_all_ranks(hvd) as messages:
        list(loader), list(loader)
    assert messages and len(messages) <= hvd.size() and all("0 and 1" in m for m in messages)


class Stream(data.IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


class OwnIteration(DataLoader):
    def __iter__(self):
        return reversed(list(super().__iter__()))


@pytest.mark.once
def test_loaders_that_cannot_be_divided_are_rejected_with_the_remedy(hvd):
    shards = data.DistributedSampler(SAMPLES, 2, 0)
    model = nn.Linear(1, 1)
    for loader, remedy in [
        ([1, 2], "Pass the torch.utils.data.DataLoader itself"),
        (DataLoader(Stream()), "hvd.data_parallel.*Sharded streams"),
        (OwnIteration(SAMPLES), "OwnIteration has its own __iter__.* Pass a plain DataLoader"),
        (hvd.DistributedDataLoader(SAMPLES), "Use it without wrap_loader"),
        (DataLoader(SAMPLES, sampler=shards), "Remove that sampler"),
        (DataLoader(SAMPLES, batch_sampler=data.BatchSampler(shards, 2, False)), "Remove that"),
        (DataLoader(SAMPLES, sampler=hvd.elastic.ElasticSampler(SAMPLES)), "Remove that"),
        (DataLoader(SAMPLES, batch_sampler=hvd.elastic.Shards(model, SAMPLES, 8, 1)), "Remove"),
    ]:
        with pytest.raises(hvd.UsageError, match=remedy):
            hvd.wrap_loader(loader)
    plain = torch.optim.SGD(model.parameters())
    with pytest.raises(hvd.UsageError, match=r"Pass the result of hvd\.wrap_optimizer"):
        hvd.wrap_loader(DataLoader(SAMPLES), plain)
    with pytest.raises(hvd.UsageError, match="Use op=Average"):
        hvd.wrap_loader(DataLoader(SAMPLES), hvd.DistributedOptimizer(plain, op=hvd.Sum))
