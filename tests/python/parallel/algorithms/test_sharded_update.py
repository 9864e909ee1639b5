"""Tests of ShardedUpdate against a plain optimizer that trains on the data of all ranks.

test_conformance.py covers what ShardedUpdate has in common with the other algorithms.
"""

from __future__ import annotations

import copy
import ctypes
import gc
import io
import itertools
import multiprocessing
import pickle
import re
import sys
import threading
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import hora.torch as hvd
import numpy
import pytest
import torch
from hora import _core
from hora.errors import DivergenceWarning
from support.jobs.waiting import wait_until
from support.operations.rank_values import same_bits
from torch import nn, optim

pytestmark = [
    pytest.mark.cpu_only("ShardedUpdate rejects CUDA parameters"),
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]


class CountingLars(optim.Optimizer):
    """Uses norms of whole parameters, keeps a Python number, and replaces its state tensor."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                state = self.state[parameter]
                state["count"] = state.get("count", 0) + 1
                state["sum"] = state.get("sum", 0) + parameter.grad
                trust = (1 + parameter.norm()) / (1 + state["sum"].norm())
                parameter.sub_(state["sum"] * trust, alpha=group["lr"] / state["count"])


# A large epsilon keeps optimizers from amplifying the rounding of gradients that are almost zero.
ADAMW = partial(optim.AdamW, lr=0.01, eps=1e-3)
OPTIMIZERS = {
    "Adadelta": optim.Adadelta,
    "Adafactor": optim.Adafactor,
    "Adagrad": partial(optim.Adagrad, initial_accumulator_value=0.1, lr_decay=0.1),
    "Adam, amsgrad": partial(optim.Adam, lr=0.01, eps=1e-3, amsgrad=True, foreach=True),
    "Adamax": partial(optim.Adamax, eps=1e-3),
    "AdamW": ADAMW,
    "AdamW, fused": partial(ADAMW, fused=True),
    "ASGD": partial(optim.ASGD, t0=1),
    "NAdam": partial(optim.NAdam, eps=1e-3),
    "RAdam": optim.RAdam,
    "RMSprop": partial(optim.RMSprop, lr=1e-3, eps=1e-3, momentum=0.5, centered=True),
    "Rprop": optim.Rprop,
    "SGD": partial(optim.SGD, lr=0.1),
    "SGD, momentum": partial(optim.SGD, lr=0.1, momentum=0.9, dampening=0.1, weight_decay=0.1),
    "CountingLars": CountingLars,
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr("hora.torch.algorithms.sharded.shard_layout._CHUNK", 128)
    monkeypatch.setattr("hora.torch.algorithms.sharded.shard_layout._CHUNKS_PER_BATCH", 2)
    # The matrices of a Network are mapped, and its vectors are copied.
    monkeypatch.setattr("hora.torch.algorithms.sharded.shared_tensor._MIN_MAPPED_BYTES", 256)


class Network(nn.Module):
    """Has tied, scalar and non-contiguous parameters, and one that only rank 0 uses."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(7, 30)
        self.second = nn.Linear(30, 30)
        self.tied = nn.Linear(30, 30)
        self.tied.weight = self.second.weight
        self.transposed = nn.Parameter(torch.randn(5, 30).T / 5)
        self.gain = nn.Parameter(torch.tensor(1.0))
        self.rare = nn.Parameter(torch.ones(5))

    def forward(self, rank, step):
        inputs = torch.randn(4, 7, generator=torch.Generator().manual_seed(100 * step + rank))
        hidden = self.tied(self.second(self.first(inputs).tanh()).tanh())
        outputs = hidden @ self.transposed * self.gain + (self.rare if rank == 0 else 0)
        return (outputs - inputs[:, :5]).square().mean()


class Training:
    """A network with two parameter groups and a scheduler; sharded, or plain on all the data."""

    def __init__(self, make=ADAMW, *, is_sharded=True, ranks=None, algorithm=None, **options):
        self.model = Network()
        self.steps = 0
        parameters = list(self.model.parameters())
        self.inner = make([{"params": parameters[:4]}, {"params": parameters[4:], "lr": 0.005}])
        self.optimizer = self.inner
        self.ranks = ranks or range(hvd.size())
        if is_sharded:
            named = self.model.named_parameters()
            algorithm = algorithm or hvd.ShardedUpdate()
            options.setdefault("independent_parameters", make is CountingLars)
            self.optimizer = hvd.DistributedOptimizer(
                self.inner, named, algorithm=algorithm, **options
            )
            self.ranks = [hvd.rank()]
        self.scheduler = optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)

    def backward(self):
        loss = sum(self.model(rank, self.steps) for rank in self.ranks) / len(self.ranks)
        loss.backward()
        self.steps += 1
        return loss

    def run(self, steps, passes=1, *, before_step=None, set_to_none=True):
        for _ in range(steps):
            self.optimizer.zero_grad(set_to_none)
            for _ in range(passes):
                self.backward()
            with ExitStack() as stack:
                if before_step and self.optimizer is not self.inner:
                    self.optimizer.synchronize()
                    stack.enter_context(self.optimizer.skip_synchronize())
                if before_step:
                    before_step(self)
                self.optimizer.step()
            self.scheduler.step()
        return self

    def continue_from(self, other):
        self.model.load_state_dict(other.model.state_dict())
        self.optimizer.load_state_dict(copy.deepcopy(other.optimizer.state_dict()))
        self.steps = other.steps
        return self


def clip(training):
    assert nn.utils.clip_grad_norm_(training.model.parameters(), 0.1) > 0.1


def pair(*args, **options):
    """Returns a sharded training and its reference."""
    return Training(*args, **options), Training(*args, is_sharded=False)


def assert_matches(training, reference):
    close = partial(torch.testing.assert_close, rtol=0, atol=1e-6)
    close(training.model.state_dict(), reference.model.state_dict())
    close(training.optimizer.state_dict(), reference.optimizer.state_dict(), rtol=1e-4)
    values = torch.cat([each.detach().flatten() for each in training.model.parameters()])
    assert same_bits(hvd.broadcast(values, 0), values)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("make", OPTIMIZERS.values(), ids=OPTIMIZERS)
def test_optimizer_matches_one_process(make):
    training, reference = pair(make)
    assert_matches(training.run(4), reference.run(4))


@pytest.mark.depends_on_size
@pytest.mark.skipif(not hasattr(optim, "Muon"), reason="this PyTorch has no Muon")
def test_muon_updates_whole_matrices():
    def train(algorithm):
        torch.manual_seed(0)
        model = nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(3)))
        optimizer = hvd.DistributedOptimizer(optim.Muon(model.parameters()), algorithm=algorithm)
        for step in range(3):
            for parameter in model.parameters():  # sums of these are exact
                values = torch.arange(256.0) * (3 + step + hvd.rank()) % 17 - 8
                parameter.grad = values.view(16, 16)
            optimizer.step()
        return model.state_dict(), optimizer.state_dict()

    actual, expected = train(hvd.ShardedUpdate()), train(hvd.AllReduce())
    torch.testing.assert_close(actual[0], expected[0], rtol=0, atol=1e-6)
    torch.testing.assert_close(actual[1]["state"], expected[1]["state"])


@pytest.mark.parametrize("make", [optim.SparseAdam, optim.Adagrad, optim.LBFGS])
def test_sparse_gradients_and_lbfgs_match_allreduce(make):
    def train(algorithm):
        torch.manual_seed(0)
        table = nn.Embedding(40, 5, sparse=make is not optim.LBFGS)
        dense = [nn.Parameter(torch.ones(200))] if make is not optim.SparseAdam else []
        inner = make([table.weight, *dense], lr=0.1)
        optimizer = hvd.DistributedOptimizer(inner, algorithm=algorithm)

        def closure():
            optimizer.zero_grad()
            rows = table(torch.tensor([0, 1 + hvd.rank()]))
            loss = sum(each.square().sum() for each in (rows, *dense))
            loss.backward()
            return loss

        return [optimizer.step(closure) for _ in range(3)], table.weight, dense

    with torch.sparse.check_sparse_tensor_invariants():
        torch.testing.assert_close(train(hvd.ShardedUpdate()), train(hvd.AllReduce()))


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", ["AdamW", "Adafactor"])
def test_each_element_is_updated_by_one_rank_of_each_host(name, monkeypatch):
    training = Training(OPTIMIZERS[name]).run(1)
    counts = []
    init_group = type(training.inner)._init_group

    def counting_init_group(optimizer, group, *lists):
        counts.extend(parameter.numel() for parameter in group["params"])
        return init_group(optimizer, group, *lists)

    if hvd.local_size() > 1:
        monkeypatch.setattr(type(training.inner), "_init_group", counting_init_group)
        training.run(1)
        total = sum(parameter.numel() for parameter in training.model.parameters())
        assert sum(hvd.allgather_object(sum(counts))) == total * hvd.cross_size()
        assert sum(counts) <= (total / hvd.local_size() + 150 if name == "AdamW" else 900)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
def test_number_of_threads_does_not_change_the_result(dtype, monkeypatch):
    monkeypatch.setattr("hora.torch.algorithms.sharded.shared_gradients._NONTEMPORAL_MIN_BYTES", 0)

    def train(threads):
        monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
        weights = [nn.Parameter(torch.zeros(size, dtype=dtype)) for size in (1001, 3)]
        optimizer = hvd.DistributedOptimizer(optim.SGD(weights, 1), algorithm=hvd.ShardedUpdate())
        generator = torch.Generator().manual_seed(hvd.rank())
        for _ in range(2):
            versions = [weight._version for weight in weights]
            for weight in weights:
                weight.grad = torch.randn(weight.shape, dtype=dtype, generator=generator)
            optimizer.step()
            assert all(weight._version > old for weight, old in zip(weights, versions, strict=True))
        return torch.cat(weights).detach()

    assert same_bits(train(threads=1), train(threads=2))


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.parametrize("clips", [False, True])
def test_one_host_sends_no_gradients_and_several_send_them_once(clips):
    training = Training().run(2)
    before = hvd.metrics()["submitted_bytes"]
    training.run(1, before_step=clip if clips else None)
    sent = hvd.metrics()["submitted_bytes"] - before
    gradients = sum(parameter.nbytes for parameter in training.model.parameters())
    assert 0 < sent - (gradients if hvd.cross_size() > 1 else 0) < 1000 < gradients


@pytest.mark.ranks(2)
def test_overlap_may_differ_between_ranks():
    training, reference = pair(overlap=hvd.rank() == 0)
    assert_matches(training.run(3), reference.run(3))


def test_accumulation_matches_one_process():
    training, reference = pair(backward_passes_per_step=3)
    for passes in (3, 2, 3):  # step() also reduces an incomplete accumulation
        assert_matches(training.run(1, passes), reference.run(1, passes))


@pytest.mark.depends_on_size
def test_frozen_unused_and_added_parameters_match_one_process():
    trainings = pair()
    for training in trainings:
        training.model.first.requires_grad_(False)
        training.run(2).model.first.requires_grad_(True)
        training.run(2).model.second.requires_grad_(False)
        training.run(2).model.second.requires_grad_(True)
        training.model.extra = nn.Parameter(torch.ones(100))
        training.optimizer.add_param_group({"params": [training.model.extra]})
        for _ in range(2):
            training.optimizer.zero_grad()
            training.backward()
            if training is trainings[1]:  # DistributedOptimizer fills in missing gradients
                training.model.extra.grad = torch.zeros(100)
            training.optimizer.step()
    assert_matches(*trainings)


@pytest.mark.depends_on_size
def test_clipping_with_grad_scaler_matches_one_process():
    trainings = pair(OPTIMIZERS["AdamW, fused"])
    for training in trainings:
        optimizer = training.optimizer
        scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        for step in range(5):
            optimizer.zero_grad()
            losses = [training.model(rank, step) for rank in training.ranks]
            factor = torch.inf if step == 2 and 0 in training.ranks else 1 / len(losses)
            scaler.scale(sum(losses) * factor).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(training.model.parameters(), 0.1)
            scaler.step(optimizer)
            scaler.update()
    assert_matches(*trainings)


def test_closure_and_step_hooks_run_once_and_see_averaged_gradients():
    trainings = pair()
    seen = ([], [])
    for training, norms in zip(trainings, seen, strict=True):
        weight = training.model.first.weight

        def closure(training=training):
            training.optimizer.zero_grad()
            return training.backward()

        norms.append(training.optimizer.step(closure))
        training.inner.register_step_pre_hook(lambda *_, w=weight, n=norms: n.append(w.grad.norm()))
        training.inner.register_step_post_hook(lambda *_, w=weight, n=norms: n.append(w.norm()))
        training.run(1)
    torch.testing.assert_close(*seen)
    assert_matches(*trainings)


def test_one_rank_may_read_param_groups_before_the_step():
    training, reference = pair()
    for _ in range(2):
        training.optimizer.zero_grad()
        training.backward()
        if hvd.rank() == 0:
            assert training.optimizer.param_groups
        training.optimizer.step()
        training.scheduler.step()
    assert_matches(training, reference.run(2))


@pytest.mark.depends_on_size
@pytest.mark.parametrize("name", ["AdamW", "Adafactor", "CountingLars"])
def test_state_dict_moves_between_plain_and_sharded_optimizers(name):
    training, reference = pair(OPTIMIZERS[name])
    plain = Training(OPTIMIZERS[name], is_sharded=False).continue_from(training.run(2))
    assert_matches(plain.run(2), reference.run(4))
    assert_matches(training.continue_from(plain).run(2), reference.run(2))


@pytest.mark.parametrize("name", ["AdamW", "SGD", "CountingLars"])
def test_state_has_the_order_of_a_plain_optimizer(name):
    training, reference = (each.run(1).optimizer.state_dict() for each in pair(OPTIMIZERS[name]))
    assert list(training["state"]) == list(reference["state"])


@pytest.mark.ranks(3)
def test_state_dict_loads_with_another_number_of_ranks():
    training, reference = pair()
    process_set = hvd.add_process_set([0, 2])
    smaller = Training(process_set=process_set).continue_from(training.run(2))
    reference.run(2).ranks = [0, 2] if process_set.included() else [hvd.rank()]
    actual, expected = (each.run(2).model.state_dict() for each in (smaller, reference))
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-6)
    hvd.remove_process_set(process_set)


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda each: pickle.loads(pickle.dumps(each))])
def test_copy_has_its_own_state(copied):
    training, reference = pair()
    other = copied(training.run(2))
    assert_matches(other.run(2), reference.run(4))
    assert_matches(training.run(2), reference)


def test_wrapped_optimizer_can_continue_by_itself():
    training, reference = pair()
    training.run(2).ranks = reference.ranks
    training.optimizer = training.scheduler.optimizer = training.inner
    assert_matches(training.run(2), reference.run(4))


def test_script_can_reset_and_replace_the_state():
    trainings = pair()
    for training in trainings:
        training.run(2).optimizer.state.clear()
        for state in training.run(2).optimizer.state.values():
            state["exp_avg"] = state["exp_avg"] * 0.5
        training.run(2)
    assert_matches(*trainings)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_remaining_ranks_take_over_the_shares_of_ranks_that_join():
    training, reference = pair()
    training.run(2 + hvd.rank())
    reference.run(2)
    for first in range(1, hvd.size()):
        reference.ranks = range(first, hvd.size())
        reference.optimizer.zero_grad()
        reference.backward()
        reference.model.rare.grad = torch.zeros(5)  # only rank 0 uses it
        reference.optimizer.step()
        reference.scheduler.step()
    last = hvd.join()
    hvd.broadcast_parameters(training.model, last)
    hvd.broadcast_optimizer_state(training.optimizer, last)
    training.steps = reference.steps
    reference.ranks = range(hvd.size())
    assert_matches(training.run(2), reference.run(2))


# --- shared memory ---


@pytest.fixture(params=["mapped", "copied"])
def any_kernel(request, monkeypatch):
    """Also runs a test as if the kernel of rank 0 had no copy-on-write mappings."""
    if request.param == "copied" and hvd.rank() == 0:
        monkeypatch.setattr(_core, "supports_copy_on_write", lambda: False)


def gradients_of(training):
    return [parameter.grad for parameter in training.model.parameters()]


def tensors_of(training):
    """Returns aliases of the parameters and of the state."""
    parameters = list(training.model.parameters())
    states = [each for p in parameters for each in training.optimizer.state[p].values()]
    return [each.detach() for each in parameters + states]


assert_close = partial(torch.testing.assert_close, rtol=1e-4, atol=1e-6)

CHANGES = {
    "in place": lambda tensor: tensor.detach().mul_(0.9),
    "through data": lambda tensor: tensor.data.mul_(0.9),
    "through NumPy": lambda tensor: tensor.detach().numpy().__imul__(0.9),
    "last row": lambda tensor: tensor.data[-1].zero_(),
    "new data": lambda tensor: setattr(tensor, "data", tensor.data * 0.9),
}


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.usefixtures("any_kernel")
@pytest.mark.parametrize("name", ["AdamW", "CountingLars"])
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_change_on_every_rank_is_applied_once(change, name):
    trainings = pair(OPTIMIZERS[name])
    for training in trainings:
        training.run(2)
        for steps in (2, 1, 1, 1, 2):  # a tensor that changes in every step stays private
            for parameter in training.model.parameters():
                state = training.optimizer.state[parameter]
                for tensor in (parameter, state.get("exp_avg", state.get("sum"))):
                    if tensor.dim():
                        change(tensor)
            training.run(steps)
    assert_matches(*trainings)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_change_on_one_rank_is_not_visible_to_others():
    training, reference = (each.run(2) for each in pair())
    if hvd.rank() == 0:
        for tensor in tensors_of(training) + gradients_of(training):
            tensor.zero_()
    hvd.barrier()
    if hvd.rank() != 0:
        assert_close(tensors_of(training), tensors_of(reference))
        assert_close(gradients_of(training), gradients_of(reference))


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("any_kernel")
def test_aliases_follow_and_replaced_tensors_keep_their_values():
    results = []
    for training in pair():
        model = training.model
        early = model.first.weight.detach().numpy()
        training.run(2)
        aliases = tensors_of(training)
        model.rare.requires_grad_(False)  # the ranks move to new memory
        training.run(2)
        old_state = training.optimizer.state.pop(model.second.weight)
        old_weight, model.transposed.data = model.transposed.data, model.transposed.data * 2
        training.run(2)
        results.append([early, aliases, old_state, old_weight, tensors_of(training)])
    assert_close(*results)


@pytest.mark.ranks(2)
def test_parameter_can_change_its_shape():
    weight = nn.Parameter(torch.zeros(4, 100))
    optimizer = hvd.DistributedOptimizer(optim.SGD([weight], 1), algorithm=hvd.ShardedUpdate())
    for rows in (4, 6, 1):
        optimizer.zero_grad()
        weight.data = torch.zeros(rows, 100)  # as resize_token_embeddings of Transformers does
        (weight * hvd.rank()).sum().backward()
        optimizer.step()
        assert_close(weight.detach(), torch.full((rows, 100), -(hvd.size() - 1) / 2))


@pytest.mark.ranks(2)
def test_parameters_with_the_same_memory_are_both_updated():
    trainings = pair(OPTIMIZERS["SGD, momentum"])
    for training in trainings:
        training.run(2).model.tied.bias.data = training.model.second.bias.data
        training.run(2)
    assert_matches(*trainings)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", ["AdamW", "Adafactor"])
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("before_step", [None, clip])
def test_gradients_are_valid_after_the_step_and_can_be_kept(before_step, set_to_none, name):
    trainings = pair(OPTIMIZERS[name], backward_passes_per_step=2)
    kept = ([], [])
    for training, history in zip(trainings, kept, strict=True):
        for step in range(5):
            training.run(1, 2, before_step=before_step, set_to_none=set_to_none)
            keep = torch.Tensor.clone if step % 2 else torch.Tensor.detach
            history.append([keep(gradient) for gradient in gradients_of(training)])
    assert_close(*kept)
    assert_matches(*trainings)


@pytest.mark.ranks(2)
def test_flat_buffer_of_the_script_keeps_receiving_the_gradients():
    buffers = []
    for training in pair():
        weight = training.model.second.weight
        flat = torch.zeros(1000)
        weight.grad = flat[:900].view_as(weight)
        training.run(3, set_to_none=False)
        buffers.append(flat)
    assert_close(*buffers)


@pytest.mark.ranks(2)
def test_loading_a_checkpoint_into_shared_tensors_repeats_the_steps():
    training, reference = pair()
    saved = copy.deepcopy(training.run(2))
    expected = [each.clone() for each in tensors_of(training.run(2))]
    assert_matches(training.continue_from(saved).run(2), reference.run(4))
    assert all(map(same_bits, tensors_of(training), expected))


@pytest.mark.ranks(2)
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("forking_ranks", ["first", "all"])
def test_forked_worker_keeps_the_values_of_its_fork(forking_ranks):
    training, reference = (each.run(2) for each in pair())
    expected = [each.clone() for each in tensors_of(training) + gradients_of(training)]
    context = multiprocessing.get_context("fork")
    has_trained = context.Event()

    class Comparison(torch.utils.data.IterableDataset):
        def __iter__(self):
            has_trained.wait()
            tensors = tensors_of(training) + gradients_of(training)
            is_unchanged = all(map(torch.equal, tensors, expected))
            for tensor in tensors:
                tensor.zero_()
            yield is_unchanged

    options = {"batch_size": None, "num_workers": 1, "multiprocessing_context": context}
    results = [True]
    if forking_ranks == "all" or hvd.rank() == 0:
        results = iter(torch.utils.data.DataLoader(Comparison(), **options))
    try:
        training.run(3, set_to_none=False)
        hvd.barrier()
    finally:
        has_trained.set()
    assert list(results) == [True]
    assert_close(gradients_of(training), gradients_of(reference.run(3)))
    assert_matches(training.run(1), reference.run(1))


def mapped_bytes():
    """Returns this process's share of the physical memory of hora's memory file, with copies."""
    text = Path("/proc/self/smaps").read_text()
    return 1024 * sum(map(int, re.findall(r"/memfd:hora .*?^Pss: +(\d+)", text, re.M | re.S)))


def is_mapped(tensor):
    ranges = re.findall(r"^(\w+)-(\w+) .*/memfd:hora ", Path("/proc/self/maps").read_text(), re.M)
    return any(int(start, 16) <= tensor.data_ptr() < int(end, 16) for start, end in ranges)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.skipif(not _core.supports_copy_on_write(), reason="the kernel reports no page flags")
def test_host_stores_parameters_and_state_once(monkeypatch):
    monkeypatch.undo()
    if hvd.cross_size() > 1:
        pytest.skip("the sum covers the ranks of one host")

    def total_bytes():
        hvd.barrier()
        return sum(hvd.allgather_object(mapped_bytes()))

    gc.collect()
    before = total_bytes()
    model = nn.ParameterList(torch.ones(1 << 20) for _ in range(3))
    weight = model[0]
    frozen = model[1].requires_grad_(False)
    other = model[2].requires_grad_(False)
    inner = ADAMW([weight, frozen])
    algorithm = hvd.ShardedUpdate()
    optimizer = hvd.DistributedOptimizer(inner, model.named_parameters(), algorithm=algorithm)
    for step in range(5):
        optimizer.zero_grad()
        (weight * frozen * other).sum().backward()
        optimizer.step()
        if step == 1:
            model.load_state_dict({name: each * 2 for name, each in model.state_dict().items()})
            optimizer.load_state_dict(optimizer.state_dict())
    state = optimizer.state[weight]
    assert all(map(is_mapped, [*model, weight.grad, state["exp_avg"], state["exp_avg_sq"]]))
    assert total_bytes() - before <= (5.5 + hvd.size()) * weight.nbytes


def copied_bytes(path):
    """Returns the size of this process's private copies of a mapped file's pages."""
    pattern = rf"{re.escape(str(path))}$.*?^Anonymous: +(\d+)"
    sizes = re.findall(pattern, Path("/proc/self/smaps").read_text(), re.M | re.S)
    return 1024 * sum(map(int, sizes))


def through_torch_file(tensors, path):
    torch.save(tensors, path)
    return torch.load(path, mmap=True)


def through_safetensors_file(tensors, path):
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file(tensors, path)
    return safetensors.load_file(path)


def step_with_ones(parameters):
    optimizer = hvd.DistributedOptimizer(optim.SGD(parameters, 1), algorithm=hvd.ShardedUpdate())
    for parameter in parameters:
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.skipif(not _core.supports_copy_on_write(), reason="the kernel reports no page flags")
@pytest.mark.parametrize("reload", [through_torch_file, through_safetensors_file])
def test_parameters_in_a_mapped_checkpoint_are_shared(reload, tmp_path):
    if not hvd.is_homogeneous() or hvd.local_size() == 1:
        pytest.skip("a host has a single rank")
    path = tmp_path / "model"
    sizes = {"a": 10, "b": 1 << 20, "c": 10, "kept": 5000}
    tensors = reload({name: torch.ones(size) for name, size in sizes.items()}, path)
    for tensor in tensors.values():
        tensor.add_(2)  # copies the pages, as a broadcast does
    weight = nn.Parameter(tensors.pop("b"))
    aliased = nn.Parameter(tensors["kept"])
    step_with_ones([weight, aliased])
    assert is_mapped(weight)
    assert copied_bytes(path) < weight.nbytes / 10
    assert torch.cat([weight, tensors["kept"]]).unique().tolist() == [2]
    assert torch.cat([tensors["a"], tensors["c"]]).unique().tolist() == [3]


@pytest.mark.ranks(2)
def test_mapped_array_follows_its_parameter(tmp_path):
    numpy.save(tmp_path / "weight.npy", numpy.full(5000, 3.0))
    array = numpy.load(tmp_path / "weight.npy", mmap_mode="c")
    step_with_ones([nn.Parameter(torch.from_numpy(array))])
    assert (array == 2).all()


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_frozen_parameters_keep_the_values_of_their_rank():
    model = nn.ParameterList(
        [torch.ones(100), torch.ones(100), torch.full([100], hvd.rank() + 1.0)]
    )
    weight = model[0]
    equal = model[1].requires_grad_(False)
    own = model[2].requires_grad_(False)
    inner = optim.SGD([weight], 0.1)
    algorithm = hvd.ShardedUpdate()
    optimizer = hvd.DistributedOptimizer(inner, model.named_parameters(), algorithm=algorithm)
    for step in range(1, 6):
        weight.grad = torch.ones(100)
        optimizer.step()
        equal.add_(hvd.rank())
        hvd.barrier()
        assert (equal == 1 + step * hvd.rank()).all()
        assert (own == hvd.rank() + 1).all()


# --- aliases of the state ---


def saved_and_loaded(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()))


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("any_kernel")
@pytest.mark.parametrize("name", ["AdamW", "Adafactor", "CountingLars"])
def test_load_into_the_tensors_of_state_dict_matches_one_process(name):
    trainings = pair(OPTIMIZERS[name])
    for training in trainings:
        saved = copy.deepcopy(training.run(2).optimizer.state_dict())
        for index, state in training.run(2).optimizer.state_dict()["state"].items():
            for key, value in saved["state"][index].items():  # as torch.distributed.checkpoint does
                state[key] = state[key].copy_(value) if torch.is_tensor(value) else value
        training.run(2)
    assert_matches(*trainings)


ALIASES = {
    "view": lambda state: state["sum"].view(-1),
    "array": lambda state: torch.from_numpy(state["sum"].numpy()),
    "state in a flat buffer": lambda state: (
        state.update(sum=(flat := torch.ones(2, 30, 30))[1]) or flat
    ),
    "state in an array": lambda state: (
        state.update(sum=torch.from_numpy(array := numpy.ones((30, 30), "f")))
        or torch.from_numpy(array)
    ),
}


@pytest.mark.ranks(2)
@pytest.mark.parametrize("moment", ["before the first step", "after a step", "after a load"])
@pytest.mark.parametrize("make_alias", ALIASES.values(), ids=ALIASES)
def test_alias_of_the_state_follows_it_and_changes_it(make_alias, moment):
    trainings = pair(OPTIMIZERS["Adagrad"])
    aliases = []
    for training in trainings:
        optimizer = training.run(moment != "before the first step").optimizer
        if moment == "after a load":
            optimizer.load_state_dict(saved_and_loaded(optimizer.state_dict()))
        aliases.append(make_alias(optimizer.state[training.model.second.weight]))
        training.run(2)
        aliases[-1].mul_(0.5)
        training.run(2)
    assert_close(*aliases)
    assert_matches(*trainings)


@pytest.mark.ranks(2)
@pytest.mark.skipif(not _core.supports_copy_on_write(), reason="the kernel reports no page flags")
def test_state_from_a_checkpoint_is_shared():
    training = Training().run(1)
    checkpoint = saved_and_loaded(training.optimizer.state_dict())
    training.optimizer.load_state_dict(checkpoint)
    state = training.run(1).optimizer.state[training.model.second.weight]
    assert is_mapped(state["exp_avg"]) == (hvd.cross_size() < hvd.size())


@contextmanager
def warnings_of_all_ranks():
    """Yields a list that holds the category and the text of each warning after the block."""
    result = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield result
    own = [f"{each.category.__name__}: {each.message}" for each in caught]
    result += [message for messages in hvd.allgather_object(own) for message in messages]


def share_step(model, state):
    state[model.first.bias]["step"] = state[model.rare]["step"]


def share_entry(model, state):
    state[model.first.bias] = state[model.second.bias]


def share_part_of_a_moment(model, state):
    state[model.first.bias]["exp_avg"] = state[model.second.weight]["exp_avg"][-1]


def share_parameter_and_state(model, state):
    state[model.second.weight]["exp_avg"] = model.second.weight.data


def share_part_of_a_parameter(model, _):
    model.first.bias.data = model.second.weight.data[-1]


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    "share",
    [
        share_step,
        share_entry,
        share_part_of_a_moment,
        share_parameter_and_state,
        share_part_of_a_parameter,
    ],
)
def test_overlapping_tensors_fall_back_with_a_notice(share):
    trainings = pair()
    with warnings_of_all_ranks() as messages:
        for training in trainings:
            share(training.run(2).model, training.optimizer.state)
            training.run(3)
    assert_matches(*trainings)
    assert len(messages) == (hvd.cross_size() < hvd.size())
    pattern = (
        r"falls back to AllReduce\(\), because .*parameter '.*' shares memory with .*parameter '"
    )
    assert all(re.search(pattern, message) for message in messages)


# --- ranks that differ ---

DIFFERENCES = {
    "mapped parameter": lambda each: each.model.second.weight.data[0].zero_(),
    "copied parameter": lambda each: each.model.rare.data.zero_(),
    "state": lambda each: each.optimizer.state[each.model.second.weight]["exp_avg"].zero_(),
    "step count": lambda each: each.optimizer.state[each.model.rare]["step"].zero_(),
    "missing state": lambda each: each.optimizer.state.pop(each.model.second.weight),
}


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.parametrize("change", DIFFERENCES.values(), ids=DIFFERENCES)
def test_change_on_one_rank_has_the_result_and_the_warning_of_allreduce(change):
    def train(algorithm):
        training = Training(algorithm=algorithm).run(2)
        with warnings_of_all_ranks() as messages:
            if hvd.rank() == 1:
                change(training)
            diverged = [each.clone() for each in tensors_of(training.run(3))]
            hvd.broadcast_parameters(training.model, 1)
            hvd.broadcast_optimizer_state(training.optimizer, 1)
            training.run(3)
        return training, diverged, messages

    training, diverged, messages = train(hvd.ShardedUpdate())
    reference, expected, expected_messages = train(hvd.AllReduce())
    assert messages == expected_messages
    assert messages[0].startswith("DivergenceWarning")
    assert_close(diverged, expected)
    assert_matches(training, reference)
    if _core.supports_copy_on_write() and hvd.local_size() > 1:  # the update is sharded again
        assert is_mapped(training.model.second.weight)


@pytest.mark.ranks(2)
def test_intended_difference_falls_back_with_a_notice():
    results = []
    with warnings_of_all_ranks() as messages:
        for algorithm in (hvd.ShardedUpdate(), hvd.AllReduce()):
            training = Training(algorithm=algorithm, check_replicas=False)
            training.model.second.weight.data.mul_(1 + hvd.rank())
            results.append(tensors_of(training.run(3)))
    assert_close(*results)
    assert len(messages) == (hvd.cross_size() < hvd.size())
    assert all("differ between the ranks" in message for message in messages)


@pytest.mark.ranks(2)
def test_tensor_that_is_private_on_one_rank_is_not_a_difference():
    training, reference = pair(check_replicas=False)
    alias = training.model.second.weight.detach() if hvd.rank() == 0 else None
    with warnings_of_all_ranks() as messages:
        training.run(3)
    assert messages == []
    assert_matches(training, reference.run(3))
    assert alias is None or torch.equal(alias, training.model.second.weight)


# --- signal handlers and other threads ---


@contextmanager
def interrupted_by(handler):
    """Calls ``handler`` as a signal would, at the entry of every 7th Python function."""
    calls = itertools.count()
    previous = sys.getprofile()
    sys.setprofile(lambda _, event, __: event == "call" and next(calls) % 7 == 0 and handler())
    try:
        yield
    finally:
        sys.setprofile(previous)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", ["AdamW", "Adafactor", "CountingLars"])
@pytest.mark.parametrize("caller", ["signal handler", "thread"])
def test_optimizer_is_complete_at_any_point_of_a_step(caller, name):
    training, reference = (each.run(2) for each in pair(OPTIMIZERS[name]))
    optimizer = training.optimizer
    seen = set()

    def describe():
        states = optimizer.state_dict()["state"].items()
        shapes = [(i, key, getattr(v, "shape", ())) for i, own in states for key, v in own.items()]
        groups = [list(map(id, group["params"])) for group in optimizer.param_groups]
        return repr((shapes, groups, id(optimizer.state), list(map(id, optimizer.state))))

    expected = describe()
    with ThreadPoolExecutor(1) as pool:
        look = describe if caller == "signal handler" else lambda: pool.submit(describe).result()
        with interrupted_by(lambda: seen.add(look())) if hvd.rank() == 0 else ExitStack():
            training.run(1)
    assert seen <= {expected}
    assert seen or hvd.rank() != 0
    assert_matches(training.run(1), reference.run(2))


@contextmanager
def thread_in_native_call(*, is_sleeping):
    """Runs a thread that stays in one call without the GIL, as it does during an operator."""
    libc = ctypes.CDLL(None)
    spin_lock = ctypes.c_int()
    lock = threading.Lock()
    libc.pthread_spin_init(ctypes.byref(spin_lock), 0)
    acquire = lock.acquire
    release = lock.release
    if not is_sleeping:
        acquire = partial(libc.pthread_spin_lock, ctypes.byref(spin_lock))
        release = partial(libc.pthread_spin_unlock, ctypes.byref(spin_lock))
    acquire()
    thread = threading.Thread(target=acquire)
    thread.start()
    wait_until(lambda: sys._current_frames()[thread.ident].f_code.co_name == "run", "the call")
    try:
        yield
    finally:
        release()
        thread.join()


@pytest.fixture
def other_thread():
    with thread_in_native_call(is_sleeping=True):
        yield


@pytest.mark.ranks(2)
@pytest.mark.parametrize("is_sleeping", [True, False])
def test_replaced_storage_stays_readable_for_other_threads(monkeypatch, is_sleeping):
    grace_period = "hora.torch.algorithms.sharded.retired_storages._GRACE_PERIOD_S"
    training = Training()
    weight = training.model.second.weight
    storage = weakref.ref(weight.untyped_storage())
    with thread_in_native_call(is_sleeping=is_sleeping):
        monkeypatch.setattr(grace_period, 1000)
        training.run(1)
        assert storage() is not None
        monkeypatch.setattr(grace_period, 0)
        training.run(1)
        assert (storage() is None) == (is_sleeping and is_mapped(weight))
    training.run(1)
    assert (storage() is None) == is_mapped(weight)


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("other_thread")
@pytest.mark.parametrize("is_held", [True, False])
def test_replaced_storage_of_a_gradient_is_kept_only_if_the_gradient_is_held(is_held):
    gradients = []
    storages = []

    def hold(parameter):  # as a thread does while it computes a norm
        gradients.append(parameter.grad if is_held else None)
        storages.append(weakref.ref(parameter.grad.untyped_storage()))

    weight = nn.Parameter(torch.ones(1000))
    weight.register_post_accumulate_grad_hook(hold)  # runs before the optimizer's hook
    optimizer = hvd.DistributedOptimizer(optim.SGD([weight]), algorithm=hvd.ShardedUpdate())
    for _ in range(2):
        optimizer.zero_grad()
        weight.square().sum().backward()
        optimizer.step()
    assert (storages[-1]() is not None) == (is_held or not is_mapped(weight.grad))


# --- errors ---


def test_parameters_on_another_device_and_step_arguments_are_rejected():
    model = nn.Linear(2, 2, device="meta")
    with pytest.raises(hvd.UsageError, match="'weight' is on meta, but ranks can share only CPU"):
        hvd.DistributedOptimizer(
            ADAMW(model.parameters()), model.named_parameters(), algorithm=hvd.ShardedUpdate()
        )
    training = Training()
    with pytest.raises(hvd.UsageError, match=r"step\(scale\): ShardedUpdate passes no arguments"):
        training.optimizer.step(scale=2)


@pytest.mark.ranks(2)
class TestMisuse:
    def test_clipping_without_synchronize_warns(self):
        training = Training().run(2)
        training.optimizer.zero_grad()
        training.backward()
        nn.utils.clip_grad_norm_(training.model.parameters(), 0.1)
        with pytest.warns(RuntimeWarning, match=r"synchronize\(\)"):
            training.optimizer.step()

    @pytest.mark.parametrize(
        "options", [{"lr": 0.02}, {"betas": (0.5, 0.999)}, {"eps": 0.01, "weight_decay": 1e-3}]
    )
    def test_different_options_are_rejected(self, options):
        training = Training().run(1)
        if hvd.rank() == 1:
            training.optimizer.param_groups[0].update(options)
        with pytest.raises(hvd.MismatchError, match="such as lr, differ between the ranks"):
            training.run(1)

    def test_state_that_one_rank_loaded_warns(self):
        training = Training()
        other = Training().run(1)
        if hvd.rank() == 0:
            saved = other.optimizer.state_dict()["state"]
            training.optimizer.load_state_dict(training.optimizer.state_dict() | {"state": saved})
        with pytest.warns(DivergenceWarning, match="broadcast_optimizer_state"):
            training.run(1)

    def test_exception_in_one_step_reaches_all_ranks(self, monkeypatch):
        training = Training(CountingLars).run(1)
        if hvd.rank() == 1:
            monkeypatch.setattr(CountingLars, "step", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError if hvd.rank() == 1 else hvd.UsageError):
            training.run(1)

    def test_lack_of_memory_reaches_all_ranks(self, monkeypatch):
        def fail(*_):
            raise hvd.ResourceError("out of memory")

        training = Training()
        with monkeypatch.context() as patch:
            if hvd.rank() == 1:
                patch.setattr(
                    "hora.torch.algorithms.sharded.shared_tensor.HostMemory.reserve", fail
                )
            with pytest.raises(hvd.ResourceError, match=r"rank 1 cannot map \d+ bytes"):
                training.run(1)
        training.steps = 0
        assert_matches(training.run(2), Training(is_sharded=False).run(2))
