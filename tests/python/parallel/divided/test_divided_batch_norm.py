"""``SyncBatchNorm`` inside and outside divided calls gives the results of one process."""

from __future__ import annotations

import copy
import gc
import itertools
import pickle
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils import data
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("loaders yield CPU tensors"),
    pytest.mark.ranks(2),
    pytest.mark.torch_version,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]


class ActivatedNorm(nn.BatchNorm1d):
    def forward(self, input):
        return super().forward(input).sin()


def network(kind=nn.BatchNorm1d):
    return nn.Sequential(nn.Linear(4, 3), kind(3), nn.Tanh(), nn.Linear(3, 1)).double()


def rows(count):
    return torch.randn(count, 4).double()


class Pair:
    """A converted model, and the original as the reference."""

    def __init__(self, hvd, model=None):
        self.model = model or network()
        self.original = copy.deepcopy(self.model)
        hvd.convert_sync_batchnorm(self.model)
        self.optimizer = hvd.wrap_optimizer(torch.optim.SGD(self.model.parameters(), 0), self.model)

    def check(self, call, own, whole=None):
        """Compares a backward pass through ``call(own)`` with that of the whole batch."""
        self.optimizer.zero_grad()
        self.original.zero_grad()
        call(own).square().mean().backward()
        self.original(own if whole is None else whole).square().mean().backward()
        found, expected = ([x.grad for x in y.parameters()] for y in (self.model, self.original))
        torch.testing.assert_close(found, expected)
        self.check_statistics()
        self.optimizer.step()

    def check_statistics(self):
        torch.testing.assert_close(list(self.model.buffers()), list(self.original.buffers()))


@pytest.fixture(autouse=True)
def _without_earlier_iterations():
    gc.collect()  # the traceback of an earlier test may hold the iterator of a loader


@pytest.mark.parametrize("kind", [nn.BatchNorm1d, ActivatedNorm])
@pytest.mark.parametrize("divided", ["module", "function"])
def test_layer_counts_each_row_once_outside_a_call(hvd, divided, kind):
    pair = Pair(hvd, network(kind))
    if divided == "module":
        call = hvd.data_parallel(pair.model)
    else:
        call = hvd.data_parallel(lambda x: pair.model(x))  # noqa: PLW0108 - not a module
        pair.check(call, rows(5))
    for each in pair.model, call, pair.model:
        pair.check(each, rows(5))


@pytest.mark.parametrize("origin", ["converted first", "converted later", "copy", "pickle"])
def test_one_rank_calls_the_undivided_module_alone(hvd, origin):
    original, inputs = network(), rows(5)
    model = copy.deepcopy(original)
    if origin == "converted later":
        model = hvd.convert_sync_batchnorm(hvd.data_parallel(model))
    else:
        model = hvd.data_parallel(hvd.convert_sync_batchnorm(model))
    if origin == "copy":
        model = copy.deepcopy(model)
    elif origin == "pickle":
        model = pickle.loads(pickle.dumps(model))
    if hvd.rank() == 0:
        torch.testing.assert_close(model.module(inputs), original(inputs))
    torch.testing.assert_close(model(inputs), original(inputs))


def test_deep_copy_of_the_undivided_module_is_plain_like_its_original(hvd):
    original, inputs = network(), rows(5)
    model = hvd.data_parallel(hvd.convert_sync_batchnorm(copy.deepcopy(original)))
    teacher = copy.deepcopy(model.module)
    torch.testing.assert_close(teacher(inputs), original(inputs))
    torch.testing.assert_close(teacher.state_dict(), original.state_dict())


def test_pickle_of_the_undivided_module_synchronizes(hvd):
    original, inputs = network(), rows(3 * hvd.size())
    model = hvd.data_parallel(hvd.convert_sync_batchnorm(copy.deepcopy(original)))
    model(inputs)
    loaded = pickle.loads(pickle.dumps(model.module))
    own = slice(hvd.rank(), None, hvd.size())
    torch.testing.assert_close(loaded(inputs[own]), original(inputs)[own])


@pytest.mark.once
def test_compiled_layer_follows_the_calls(hvd):
    pair = Pair(hvd)
    compiled = torch.compile(pair.model, backend="eager")
    divided = hvd.data_parallel(compiled)
    for each in compiled, divided, compiled, divided:
        pair.check(each, rows(6))


@pytest.mark.parametrize("is_reentrant", [False, True])
@pytest.mark.parametrize("place", ["inside", "around", "outside"])
def test_recomputation_belongs_to_its_call(hvd, place, is_reentrant):
    pair = Pair(hvd, network(partial(nn.BatchNorm1d, track_running_stats=False)))
    first, rest = pair.model[0], hvd.data_parallel(pair.model[1:])
    recomputed = partial(checkpoint, use_reentrant=is_reentrant)
    call = {
        "inside": hvd.data_parallel(lambda x: recomputed(rest.module, first(x))),
        "around": lambda x: recomputed(rest, first(x)),
        "outside": lambda x: recomputed(rest.module, first(x)),
    }[place]
    for count in 7, 2:
        pair.check(call, rows(count))


def test_recomputation_synchronizes_if_its_forward_pass_has(hvd):
    pair = Pair(hvd, network(partial(nn.BatchNorm1d, track_running_stats=False)))
    whole = rows(3 * hvd.size())

    def call(part):
        outputs = checkpoint(pair.model, part, use_reentrant=False)
        hvd.data_parallel(pair.model)(whole)
        return outputs

    pair.check(call, whole.chunk(hvd.size())[hvd.rank()], whole)


def prefetched(loader):
    batches = map(torch.clone, loader)
    current = next(batches)
    for following in batches:
        yield current
        current = following
    yield current


READERS = {
    "loop": iter,
    "prefetcher": prefetched,
    "list of copies": lambda loader: list(map(torch.clone, loader)),
    "cycle": itertools.cycle,
    "first batch": lambda loader: [next(iter(loader))],
}
LOADERS = {
    "wrap_loader": lambda hvd, x, pair: hvd.wrap_loader(
        DataLoader(x, 2 * hvd.size()), pair.optimizer
    ),
    "sampler of hora": lambda hvd, x, _: DataLoader(
        x, 2, sampler=hvd.DistributedSampler(x, shuffle=False)
    ),
    "sampler of PyTorch": lambda hvd, x, _: DataLoader(
        x, 2, sampler=data.DistributedSampler(x, hvd.size(), hvd.rank(), shuffle=False)
    ),
    "DistributedDataLoader": lambda hvd, x, _: hvd.DistributedDataLoader(x, 2, shuffle=False),
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("kind", LOADERS)
def test_layer_of_a_divided_module_synchronizes_on_parts(hvd, kind, reader):
    pair, samples = Pair(hvd), rows(6 * hvd.size())
    divided, loader = hvd.data_parallel(pair.model), LOADERS[kind](hvd, samples, pair)
    for part in itertools.islice(READERS[reader](loader), 6):
        pair.check(pair.model, part, hvd.allgather(part))
        with torch.no_grad():
            torch.testing.assert_close(divided.eval()(samples), pair.original.eval()(samples))
        pair.model.train()
        pair.original.train()
    if reader not in ("loop", "cycle"):  # the script may still have parts
        pair.check(divided, samples)
    pair.check(pair.model, samples)


def test_layer_synchronizes_on_balanced_batches(hvd):
    pair, samples = Pair(hvd), rows(4 * hvd.size())
    hvd.data_parallel(pair.model)
    for part in hvd.DistributedDataLoader(samples, 2, balance=True):
        pair.model(part)
        pair.original(hvd.allgather(part))
    pair.check_statistics()


@pytest.mark.parametrize("kind", ["hora", "PyTorch"])
def test_layer_synchronizes_on_the_indices_of_a_sampler_without_a_loader(hvd, kind):
    pair, samples = Pair(hvd), rows(3 * hvd.size())
    hvd.data_parallel(pair.model)
    sampler_class = hvd.DistributedSampler if kind == "hora" else data.DistributedSampler
    sampler = sampler_class(samples, hvd.size(), hvd.rank())
    pair.check(pair.model, samples[list(sampler)], samples)
    del sampler
    pair.check(pair.model, samples)


def test_whole_batches_after_a_validation_on_parts_count_once(hvd):
    pair, samples = Pair(hvd), rows(4 * hvd.size())
    hvd.data_parallel(pair.model)
    validation = hvd.wrap_loader(DataLoader(samples, hvd.size()))
    with torch.no_grad():
        kept = list(validation)
    for whole in DataLoader(samples, len(kept)):
        pair.check(pair.model, whole)


@pytest.mark.parametrize("found_by", ["class", "earlier reference"])
def test_frozen_layer_stays_frozen(hvd, found_by):
    model = network()
    layers = [model[1]]
    pair = Pair(hvd, model)
    if found_by == "class":
        layers = [each for each in model.modules() if isinstance(each, nn.BatchNorm1d)]
    for each in *layers, pair.original[1]:
        each.eval()
    pair.check(hvd.data_parallel(model), rows(5))


@pytest.mark.parametrize("kind", [nn.BatchNorm1d, ActivatedNorm])
def test_layer_without_running_statistics_evaluates_like_one_process(hvd, kind):
    pair = Pair(hvd, network(partial(kind, track_running_stats=False)).eval())
    samples = rows(2 * hvd.size() + 1)
    pair.check(hvd.data_parallel(pair.model), samples)
    with torch.no_grad():
        if hvd.rank() == 0:
            torch.testing.assert_close(pair.model(samples), pair.original(samples))
        loader = hvd.wrap_loader(DataLoader(samples, len(samples)))
        for part in loader:
            torch.testing.assert_close(loader.gather(pair.model(part)), pair.original(samples))


def test_one_rank_evaluates_alone_in_a_training_loop(hvd):
    pair = Pair(hvd, network(partial(nn.BatchNorm1d, track_running_stats=False)).eval())
    for part in hvd.wrap_loader(DataLoader(rows(3 * hvd.size()), 3 * hvd.size())):
        with torch.no_grad():
            if hvd.rank() == 0:
                torch.testing.assert_close(pair.model(part), pair.original(part))


class PositiveRowsNorm(nn.BatchNorm1d):
    """Normalizes only some rows, like the second stage of a detector."""

    def forward(self, input):
        is_selected = input[:, 0] > 100
        return input.index_put([is_selected], super().forward(input[is_selected]))


@pytest.mark.parametrize("count", [1, 5], ids=["repeated row", "own rows"])
def test_layer_that_gets_no_rows_on_any_rank_keeps_its_statistics(hvd, count):
    pair = Pair(hvd, network(PositiveRowsNorm))
    pair.check(hvd.data_parallel(pair.model), rows(count))


def penalty_of(model, inputs):
    (slopes,) = torch.autograd.grad(model(inputs).sum(), inputs, create_graph=True)
    return (slopes.norm(dim=1) - 1).square().mean()


@pytest.mark.parametrize("uses_grad", [False, True], ids=["backward", "grad"])
@pytest.mark.parametrize("is_last", [False, True], ids=["hidden layer", "last layer"])
def test_second_derivative_in_a_call_raises(hvd, uses_grad, is_last):
    pair = Pair(hvd, network()[:2] if is_last else None)
    penalty = penalty_of(hvd.data_parallel(pair.model), rows(2 * hvd.size()).requires_grad_())
    with pytest.raises(hvd.UsageError, match=r"SyncBatchNorm: .* second derivative"):
        torch.autograd.grad(penalty, pair.model[0].weight) if uses_grad else penalty.backward()


@pytest.mark.ranks(3)
def test_second_derivative_also_raises_on_a_rank_without_rows(hvd):
    pair = Pair(hvd)
    model = hvd.data_parallel(pair.model)
    penalty = penalty_of(model, rows(2).requires_grad_())
    with pytest.raises(hvd.UsageError, match=r"SyncBatchNorm: .* second derivative"):
        penalty.backward()
    pair.model.load_state_dict(pair.original.state_dict())
    pair.check(model, rows(5))


def test_statistics_are_equal_again_after_one_rank_has_trained_the_layer(hvd):
    pair, inputs = Pair(hvd), rows(5)
    model = hvd.data_parallel(pair.model)
    if hvd.rank() == 0:
        model.module(inputs)
    model(inputs)
    with torch.no_grad():
        torch.testing.assert_close(model.eval()(inputs), model.module(inputs))


def test_first_derivative_with_create_graph_is_exact(hvd):
    pair, inputs = Pair(hvd), rows(7).requires_grad_()
    found = penalty_of(hvd.data_parallel(pair.model), inputs)
    torch.testing.assert_close(found, penalty_of(pair.original, inputs))


@pytest.mark.parametrize("remedy", ["model.module", "GroupNorm", "LayerNorm"])
def test_remedies_for_a_second_derivative_are_exact(hvd, remedy):
    kinds = {"GroupNorm": partial(nn.GroupNorm, 1), "LayerNorm": nn.LayerNorm}
    pair, inputs = Pair(hvd, network(kinds.get(remedy, nn.BatchNorm1d))), rows(7).requires_grad_()
    model = hvd.data_parallel(pair.model)
    penalized = model.module if remedy == "model.module" else model
    (model(inputs).square().mean() + penalty_of(penalized, inputs)).backward()
    (pair.original(inputs).square().mean() + penalty_of(pair.original, inputs)).backward()
    found, expected = ([x.grad for x in y.parameters()] for y in (model, pair.original))
    torch.testing.assert_close(found, expected)
    pair.check_statistics()
