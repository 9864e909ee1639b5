"""``parallel_loader`` keeps the features of a ``DataLoader``, and names the remedy of an error."""

from __future__ import annotations

import copy
import io
import multiprocessing
import pickle
import random
from concurrent.futures import ThreadPoolExecutor

import numpy
import pytest
import torch
from support.training.parallel_loading import (
    Damaged,
    Noisy,
    as_one_rank,
    assert_same,
    fork_workers,
)
from torch.utils.data import (
    ChainDataset,
    DataLoader,
    Dataset,
    DistributedSampler,
    Subset,
    TensorDataset,
    get_worker_info,
)

pytestmark = [pytest.mark.once, pytest.mark.torch_version, pytest.mark.torch_api]


def values(loader):
    return [batch.tolist() for batch in loader]


def are_distinct(batches):
    numbers = torch.cat(list(batches))
    return len(numbers.unique()) == numbers.numel()


class Shifted(Dataset):
    shift = 0

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return index + self.shift


class Boxes(torch.Tensor):
    pass


class Recording(Shifted):
    def __init__(self, is_random):
        self.is_random, self.calls = is_random, []

    def __getitems__(self, indices):
        self.calls.append(list(indices))
        return [each + (random.random() if self.is_random else 0.0) for each in indices]


# --- the features of a DataLoader ----------------------------------------------------------------


def test_attributes_and_methods_are_those_of_the_original(hvd):
    class Described(DataLoader):
        def describe(self):
            return f"{len(self.dataset)} samples"

    original = Described(range(10), 4, drop_last=True)
    loader = hvd.parallel_loader(original)
    assert isinstance(loader, DataLoader)
    assert (len(loader), len(iter(loader)), loader.describe()) == (2, 2, "10 samples")
    for name in "dataset", "batch_size", "sampler", "batch_sampler", "collate_fn", "drop_last":
        assert getattr(loader, name) is getattr(original, name)
    assert not hasattr(loader, "state_dict")


def test_assigned_attributes_apply_to_the_next_pass(hvd):
    loader = hvd.parallel_loader(DataLoader(range(4), 4))
    assert values(loader) == [[0, 1, 2, 3]]
    loader.collate_fn = sum
    assert list(loader) == [6]


def test_copy_and_second_call_yield_the_same_batches(hvd):
    loader = hvd.parallel_loader(DataLoader(range(5), 3))
    for other in copy.deepcopy(loader), pickle.loads(pickle.dumps(loader)):
        assert values(other) == values(hvd.parallel_loader(other)) == [[0, 1, 2], [3, 4]]


@pytest.mark.parametrize("options", [{}, fork_workers(1) | {"persistent_workers": True}])
def test_break_and_zip_give_the_batches_of_the_original(hvd, options):
    def read(wrap):
        hvd.set_seed(0)
        first, second = (wrap(DataLoader(range(n), 3, shuffle=True, **options)) for n in (20, 7))
        batches = [next(iter(first)), *zip(first, second, strict=False)]
        for batch in first:
            batches.append(batch)
            break
        return [*batches, *first]

    assert_same(read(hvd.parallel_loader), read(lambda loader: loader))


@pytest.mark.parametrize("workers", [0, 1])
def test_changes_to_the_dataset_apply_to_the_next_epoch(hvd, workers):
    dataset = Subset(Shifted(), [0, 1])
    loader = hvd.parallel_loader(DataLoader(dataset, 4, **fork_workers(workers)))
    assert values(loader) == [[0, 1]]
    dataset.indices, dataset.dataset.shift = [3, 2, 1], 10
    assert values(loader) == [[13, 12, 11]]


def test_worker_init_fn_gets_the_scripts_dataset(hvd):
    def initialize(worker):
        get_worker_info().dataset.shift = 10 * (worker + 1)

    loader = DataLoader(Shifted(), 2, worker_init_fn=initialize, in_order=False, **fork_workers(2))
    assert values(hvd.parallel_loader(loader)) == [[10, 11], [22, 23]]


@pytest.mark.cpu_bound
def test_spawned_persistent_workers_load_their_parts(hvd):
    options = {"num_workers": 1, "multiprocessing_context": "spawn", "persistent_workers": True}
    loader = hvd.parallel_loader(DataLoader(range(5), 3, worker_init_fn=abs, **options))
    assert values(loader) == values(loader) == [[0, 1, 2], [3, 4]]


def test_keys_may_be_strings_and_a_batch_may_be_empty(hvd):
    batches = [["a", "c", "b"], [], ("b",)]
    loader = DataLoader({"a": 1, "b": 2, "c": 3}, batch_sampler=batches, collate_fn=list)
    assert list(hvd.parallel_loader(loader)) == [[1, 3, 2], [], [2]]


def test_collate_fn_pads_the_whole_batch(hvd):
    samples = [torch.ones(length) for length in (1, 2, 5, 3)]
    loader = DataLoader(samples, 4, collate_fn=torch.nn.utils.rnn.pad_sequence, **fork_workers(1))
    assert_same(list(hvd.parallel_loader(loader)), list(loader))


def test_samples_keep_sparse_tensors_and_subclasses(hvd):
    samples = [(each.as_subclass(Boxes), each.to_sparse(), each) for each in torch.eye(4)]
    assert_same(list(hvd.parallel_loader(DataLoader(samples, 4, collate_fn=list))), [samples])


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("pixels", [6, 5000])
def test_each_tensor_of_a_sample_has_its_own_memory(hvd, workers, pixels):
    samples = [(torch.rand(pixels), torch.rand(2, 4)) for _ in range(4)]
    (batch,) = hvd.parallel_loader(DataLoader(samples, 4, collate_fn=list, **fork_workers(workers)))
    assert_same(batch, samples)
    weight = torch.ones((), requires_grad=True)
    loss = sum((weight * image).sum() for image, _ in batch)
    for _, boxes in batch:
        assert boxes.untyped_storage().nbytes() == boxes.nbytes
        boxes.mul_(2)
    loss.backward()


def test_type_registered_with_default_collate_is_collated_as_a_whole(hvd, monkeypatch):
    def collate(batch, **_):
        return {"longest": torch.tensor(max(map(len, batch)))}

    monkeypatch.setitem(torch.utils.data._utils.collate.default_collate_fn_map, set, collate)
    loader = DataLoader([(i, set(range(i))) for i in range(4)], 4)
    assert_same(list(hvd.parallel_loader(loader)), list(loader))


def test_getitems_is_called_once_per_part(hvd):
    dataset = Recording(is_random=False)
    assert values(hvd.parallel_loader(DataLoader(dataset, 4))) == [[0, 1, 2, 3]]
    assert dataset.calls == [torch.arange(4).tensor_split(hvd.size())[hvd.rank()].tolist()]


# --- random numbers ------------------------------------------------------------------------------


def test_random_getitems_gets_single_keys_with_their_own_seeds(hvd):
    hvd.set_seed(0)
    with as_one_rank() as read:
        expected = read(DataLoader(Recording(is_random=True), 4))
    hvd.set_seed(0)
    dataset = Recording(is_random=True)
    loader = hvd.parallel_loader(DataLoader(dataset, 4))
    assert_same(list(loader), expected)
    dataset.calls.clear()
    assert are_distinct(each.frac() for each in (*expected, *loader))
    assert set(map(len, dataset.calls)) == {1}


def test_epochs_of_persistent_workers_differ(hvd):
    loader = hvd.parallel_loader(DataLoader(Noisy(), 6, persistent_workers=True, **fork_workers(1)))
    assert are_distinct(batch for _ in range(3) for batch in loader)


def test_samples_do_not_change_the_scripts_generators(hvd):
    dataset, numbers = Noisy(), []
    for loader in DataLoader(range(12), 6), hvd.parallel_loader(DataLoader(dataset, 6)):
        hvd.set_seed(0)
        numpy.random.standard_normal()  # the generator keeps a second normal number
        list(loader)
        numbers.append((torch.rand(1).item(), random.random(), numpy.random.standard_normal()))
    assert numbers[0] == numbers[1]
    assert dataset.transforms["own"][0].random() == random.Random(0).random()


def test_generators_with_equal_states_draw_equal_numbers(hvd):
    class Paired(Shifted):
        def __init__(self):
            self.of_image, self.of_mask = random.Random(3), random.Random(3)

        def __getitem__(self, index):
            return self.of_image.random(), self.of_mask.random()

    ((images, masks),) = hvd.parallel_loader(DataLoader(Paired(), 4))
    assert torch.equal(images, masks)
    assert are_distinct([images])


class Coin:
    """Draws a second number only if it fires."""

    def __init__(self, has_strength):
        self.generator, self.has_strength = numpy.random.default_rng(7), has_strength

    def __call__(self):
        fires = bool(self.generator.random() < 0.5)
        if fires and self.has_strength:
            self.generator.random()
        return fires


class Coins(Dataset):
    def __init__(self, *damaged):
        self.coins, self.damaged = [Coin(False), Coin(True), Coin(False), Coin(True)], damaged

    def __len__(self):
        return 96

    def __getitem__(self, index):
        first = self.coins[0]()
        if index in self.damaged:
            raise OSError
        return torch.tensor([first, *(each() for each in self.coins[1:])])


@pytest.mark.parametrize("workers", [0, 2])
def test_only_generators_that_stay_equal_share_a_seed(hvd, workers):
    options = {"batch_size": 5, "sampler": range(1, 96)}
    hvd.set_seed(0)
    with as_one_rank() as read:
        expected = read(DataLoader(Coins(0), **options))
    hvd.set_seed(0)
    batches = list(hvd.parallel_loader(DataLoader(Coins(0), **options, **fork_workers(workers))))
    assert_same(batches, expected)
    fired = torch.cat(batches)
    assert torch.equal(fired[:, :2], fired[:, 2:])
    assert len(fired.unique(dim=0)) == 4


def test_only_generators_of_collate_fn_that_stay_equal_share_a_seed(hvd):
    coins = Coins()
    loader = DataLoader(range(96), 2, collate_fn=lambda _: coins[0])
    fired = torch.stack(list(hvd.parallel_loader(loader)))
    assert torch.equal(fired[:, :2], fired[:, 2:])
    assert len(fired.unique(dim=0)) == 4


NOISE = numpy.random.default_rng(0)


@pytest.mark.parametrize("workers", [0, 2])
def test_global_variables_and_class_attributes_get_a_seed_per_sample(hvd, workers):
    class Named(Shifted):
        generator = random.Random(0)

        def __getitem__(self, index):
            return torch.tensor([NOISE.random(), self.generator.random()])

    before = NOISE.bit_generator.state
    loader = hvd.parallel_loader(DataLoader(Named(), 2, **fork_workers(workers)))
    assert are_distinct([*loader, *loader])
    assert NOISE.bit_generator.state == before


def test_workers_of_all_ranks_have_different_seeds(hvd):
    class Seeded(Shifted):
        def __getitem__(self, index):
            return self.seeds

    def initialize(_):
        info = get_worker_info()
        assert torch.initial_seed() == info.seed
        info.dataset.seeds = [info.seed, random.getrandbits(60), numpy.random.randint(1 << 60)]

    options = {"sampler": range(2 * hvd.size()), "worker_init_fn": initialize, **fork_workers(2)}
    batches = hvd.parallel_loader(DataLoader(Seeded(), hvd.size(), **options))
    assert are_distinct(column for batch in batches for column in batch)


def test_generator_from_worker_init_fn_gets_a_seed_per_sample(hvd):
    class Initialized(Shifted):
        def __getitem__(self, index):
            return self.generator.random()

    def initialize(_):
        get_worker_info().dataset.generator = random.Random(0)

    loader = DataLoader(Initialized(), 4, worker_init_fn=initialize, **fork_workers(1))
    assert are_distinct(hvd.parallel_loader(loader))


def test_random_collate_fn_gives_all_ranks_the_same_batch(hvd):
    generator = numpy.random.default_rng(hvd.rank())
    torch.manual_seed(hvd.rank())
    loader = DataLoader(range(4), 2, collate_fn=lambda _: torch.rand(2) + generator.random())
    batches = list(hvd.parallel_loader(loader))
    assert are_distinct(batches)
    assert hvd.allgather_object(values(batches)) == [values(batches)] * hvd.size()


@pytest.mark.parametrize("workers", [0, 1])
def test_wrap_loader_gives_the_datasets_generators_other_numbers_on_each_rank(hvd, workers):
    dataset = Noisy()
    loader = hvd.wrap_loader(DataLoader(dataset, 6, **fork_workers(workers)))
    own = torch.cat(list(loader))[:, [2, 3, 4, 6]]
    assert are_distinct([hvd.allgather(own)])
    assert len(set(hvd.allgather_object(dataset.transforms["own"][0].random()))) == 1


# --- StatefulDataLoader --------------------------------------------------------------------------


@pytest.fixture
def stateful():
    return pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader


def saved(state):
    torch.save(state, stream := io.BytesIO())
    return torch.load(io.BytesIO(stream.getvalue()))


@pytest.mark.parametrize("taken", [0, 1, 4])
@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 5, "shuffle": True},
        {"batch_sampler": [[3, 1], [0, 5, 2], [4]]},
        {"batch_size": 5, "shuffle": True, "persistent_workers": True, **fork_workers(1)},
    ],
)
def test_stateful_loader_resumes_with_the_same_random_samples(hvd, stateful, options, taken):
    loader, resumed = (hvd.parallel_loader(stateful(Noisy(), **options)) for _ in range(2))
    batches = iter(loader)
    for _ in range(taken):
        next(batches, None)
    resumed.load_state_dict(saved(loader.state_dict()))
    hvd.set_seed(1)
    expected = list(batches) or list(loader)
    hvd.set_seed(1)
    assert_same(list(resumed), expected)


@pytest.mark.parametrize(
    "options", [{"batch_size": 2, "shuffle": True}, {"batch_sampler": [[3], [0, 5], [4]]}]
)
def test_stateful_loader_resumes_at_a_state_of_the_original(hvd, stateful, options):
    original = stateful(range(6), **options)
    next(batches := iter(original))
    loader = hvd.parallel_loader(stateful(range(6), **options))
    loader.load_state_dict(original.state_dict())
    assert values(loader) == values(batches)


def test_stateful_loader_counts_a_damaged_batch_on_all_ranks(hvd, stateful):
    loader, resumed = (
        hvd.parallel_loader(stateful(Damaged(3), 4, **fork_workers(1))) for _ in range(2)
    )
    with pytest.raises(FileNotFoundError):
        next(iter(loader))
    resumed.load_state_dict(loader.state_dict())
    assert values(resumed) == [[4, 5, 6, 7], [8, 9, 10, 11]]


# --- errors --------------------------------------------------------------------------------------


class OwnIteration(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


@pytest.mark.parametrize(
    ("build", "divided", "message"),
    [
        (lambda _: [1], None, "loader is a list, not a DataLoader"),
        (lambda _: DataLoader(ChainDataset([])), None, "IterableDataset.*without parallel_loader"),
        (lambda _: DataLoader([1], None), None, "batch_size=None.*Give it a batch_size"),
        (lambda _: OwnIteration([1]), None, "its own __iter__.*Pass a plain DataLoader"),
        (lambda hvd: hvd.wrap_loader(DataLoader([1])), None, "WrappedLoader already gives"),
        (lambda _: DataLoader([1], sampler=DistributedSampler([1], 2, 0)), None, "Remove that"),
        (
            lambda _: DataLoader([1], collate_fn=list),
            0,
            "default collate_fn.* list.*Remove divided",
        ),
        (lambda _: DataLoader([1]), True, "divided is True. Pass the index or the key"),
    ],
)
def test_unsupported_loader_raises_with_the_remedy(hvd, build, divided, message):
    with pytest.raises(hvd.UsageError, match=message):
        hvd.parallel_loader(build(hvd), divided)


def test_error_of_a_worker_names_the_rank_and_has_its_traceback(hvd):
    loader = hvd.parallel_loader(DataLoader(Damaged(11), 12, **fork_workers(1)))
    with pytest.raises(FileNotFoundError) as caught:
        list(loader)
    (note,) = caught.value.__notes__
    assert f"has raised on rank {hvd.size() - 1}" in note
    assert "in __getitem__" in note


def test_batch_is_kept_after_a_timeout_on_one_rank(hvd):
    may_load = multiprocessing.get_context("fork").Event()

    class Blocking(Shifted):
        def __getitem__(self, index):
            assert index != 3 or may_load.wait(60)
            return index

    timeout = 0.1 if hvd.rank() == min(3, hvd.size() - 1) else 0
    loader = DataLoader(Blocking(), 4, timeout=timeout, **fork_workers(1))
    batches = iter(hvd.parallel_loader(loader))
    with pytest.raises(RuntimeError, match="DataLoader timed out"):
        next(batches)
    batches._parts._timeout = 0
    may_load.set()
    assert values(batches) == [[0, 1, 2, 3]]


def test_samples_of_different_shapes_raise_as_in_the_original(hvd):
    samples = [torch.ones(2), torch.ones(2), torch.ones(3), torch.ones(3)]
    with pytest.raises(RuntimeError, match="stack expects each tensor to be equal size"):
        list(hvd.parallel_loader(DataLoader(samples, 4)))


@pytest.mark.parametrize("options", [{}, fork_workers(1), {"collate_fn": torch.stack}])
def test_getitems_that_draws_one_size_per_batch_is_named(hvd, options):
    class Resizing(Shifted):
        def __getitems__(self, indices):
            return [torch.ones(random.randint(1, 1000))] * len(indices)

    with pytest.raises(RuntimeError, match="equal size") as caught:
        list(hvd.parallel_loader(DataLoader(Resizing(), 4, **options)))
    assert "__getitems__ draws random numbers" in caught.value.__notes__[-1]


def test_collate_fn_may_draw_one_size_per_batch(hvd):
    def resize(samples):
        return torch.stack(samples)[:, : random.randint(1, 1000)]

    loader = hvd.parallel_loader(DataLoader(torch.ones(8, 1000), 4, collate_fn=resize))
    sizes = [each.shape[1] for each in loader]
    assert sizes[0] != sizes[1]
    assert hvd.allgather_object(sizes) == [sizes] * hvd.size()


@pytest.mark.parametrize("collate_fn", [None, list])
def test_sample_with_a_gradient_raises(hvd, collate_fn):
    dataset = TensorDataset(torch.ones(4, requires_grad=True))
    with pytest.raises(hvd.UsageError, match=r"requires a gradient.*detach"):
        list(hvd.parallel_loader(DataLoader(dataset, 4, collate_fn=collate_fn)))


def test_sample_that_cannot_be_sent_raises_on_all_ranks(hvd):
    loader = DataLoader([1, 2, 3, (each for each in "")], 4, collate_fn=list)
    with pytest.raises(hvd.UsageError, match=r"cannot send a sample.*generator"):
        list(hvd.parallel_loader(loader))


def test_getitems_that_collates_raises(hvd):
    class Collating(Shifted):
        __getitems__ = staticmethod(torch.tensor)

    with pytest.raises(hvd.UsageError, match=r"returned a Tensor.*one sample per index"):
        list(hvd.parallel_loader(DataLoader(Collating(), 4, collate_fn=torch.clone)))


def test_iterator_and_field_from_another_number_of_ranks_raise(hvd):
    loader = hvd.parallel_loader(DataLoader(range(4), 4, **fork_workers(1)), divided=0)
    with as_one_rank():
        prefetched, (field,) = iter(loader), loader
    with pytest.raises(hvd.UsageError, match=r"ranks have changed.*call iter\(loader\) inside"):
        next(prefetched)
    with pytest.raises(hvd.UsageError, match=r"loaded by 1 ranks.*Take a new batch"):
        hvd.data_parallel(torch.clone)(field)
    assert values(map(hvd.data_parallel(torch.clone), loader)) == [[0, 1, 2, 3]]


def test_other_thread_cannot_take_a_batch(hvd):
    batches = iter(hvd.parallel_loader(DataLoader(range(4), 4)))
    with ThreadPoolExecutor() as pool, pytest.raises(hvd.UsageError, match="background thread"):
        pool.submit(next, batches).result()
    assert values(batches) == [[0, 1, 2, 3]]


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda _: DataLoader(range(50), 10, shuffle=True), "other indices on rank 1"),
        (lambda rank: DataLoader(range(50), 4 + rank), "4 samples on rank 0, but 5 on rank 1"),
        (lambda rank: DataLoader(range(8 + rank), 4), "dataset has 8 samples on rank 0, but 9"),
        (lambda rank: DataLoader(range(8), 4, sampler=range(4 + rank)), "has ended on rank 0"),
    ],
)
def test_different_batches_raise_on_all_ranks(hvd, build, message):
    torch.manual_seed(hvd.rank())
    with pytest.raises(hvd.MismatchError, match=f"{message}.*hvd.set_seed"):
        list(hvd.parallel_loader(build(hvd.rank())))


def test_loader_that_only_rank_0_reads_raises_and_its_original_works(hvd):
    original = DataLoader(range(4), 4)
    training, validation = map(hvd.parallel_loader, (DataLoader(range(8), 4), original))
    with pytest.raises(hvd.MismatchError, match="use the loader that you passed"):
        list(training if hvd.rank() else validation)
    if hvd.rank() == 0:
        assert values(original) == [[0, 1, 2, 3]]
    assert values(training) == [[0, 1, 2, 3], [4, 5, 6, 7]]


@pytest.mark.parametrize("length", [3, 8, 10])
@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("order", ["sequential", "shuffled", "own generator"])
def test_default_samplers_draw_the_original_numbers_at_each_batch(hvd, order, drop_last, length):
    def trace(wrap):
        torch.manual_seed(0)
        generator = torch.Generator().manual_seed(1) if order == "own generator" else None
        options = {"drop_last": drop_last, "generator": generator}
        loader = wrap(DataLoader(range(length), 4, order != "sequential", **options))
        return [
            (batch.tolist(), torch.rand(1).item(), torch.rand(1, generator=generator).item())
            for _ in range(3)
            for batch in loader
        ], torch.rand(1, generator=generator).item()

    assert trace(hvd.parallel_loader) == trace(lambda loader: loader)


def test_replaced_iter_of_a_default_sampler_is_called(hvd, monkeypatch):
    monkeypatch.setattr(torch.utils.data.RandomSampler, "__iter__", lambda _: iter([3, 2, 1, 0]))
    assert values(hvd.parallel_loader(DataLoader(range(4), 2, shuffle=True))) == [[3, 2], [1, 0]]
