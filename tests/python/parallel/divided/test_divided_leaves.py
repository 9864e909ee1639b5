"""The leaves and graphs of divided calls: which are shared, how they are averaged, and freed."""

from __future__ import annotations

import copy
import gc
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from support.training import divided_cases, steady_steps
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
]


def undivided(function):
    return function


def gradients(model):
    return [each.grad for each in model.parameters()]


def wrapped(hvd, model):
    return hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)


def hidden(value):
    """Returns a function that returns ``value``, which no search for names can find."""
    return iter(lambda: value, object()).__next__


# --- sparse gradients ----------------------------------------------------------------------------


@pytest.mark.parametrize("use", divided_cases.TABLE_USES)
@pytest.mark.parametrize("optimizer", ["plain", "wrapped", "overlap", "other parameter"])
def test_sparse_table_that_only_some_ranks_use(hvd, use, optimizer):
    def wrap(inner, model):
        if optimizer == "other parameter":
            head = hvd.wrap_optimizer(torch.optim.SGD(model.head.parameters(), lr=0), model)
            inner.register_step_pre_hook(lambda *_: head.step())
        elif optimizer != "plain":
            return hvd.wrap_optimizer(inner, model, overlap=optimizer == "overlap")
        return inner

    divided_cases.check_rare_feature(use, wrap, "cpu")


@pytest.mark.parametrize("path", ["leaf", "other parameter", "autograd.grad"])
def test_sparse_gradient_keeps_its_rows_of_zeros(hvd, path):
    def gradient(model, divide):
        rows = divide(lambda indices: model[1](model[0](indices)))(torch.tensor([1, 4, 6, 2, 4]))
        loss = (rows * torch.tensor([1, 1, 0, 0, -1])[:, None]).sum()
        if path == "autograd.grad":
            return torch.autograd.grad(loss, model[0].weight)[0].coalesce()
        loss.backward()
        return model[0].weight.grad.coalesce()

    single = nn.Sequential(nn.Embedding(9, 2, sparse=True), nn.Linear(2, 2))
    model = copy.deepcopy(single)
    if path == "other parameter":
        _optimizer = hvd.wrap_optimizer(torch.optim.SGD(model[1].parameters()), model)
    found = gradient(model, hvd.data_parallel)
    assert found.indices().tolist() == [[1, 2, 4, 6]]
    assert_close(found, gradient(single, undivided))


@pytest.mark.parametrize("path", ["leaf", "other parameter"])
def test_gradient_of_16_bits_keeps_its_dtype_and_memory(hvd, path):
    model = nn.ParameterList([torch.ones(2, dtype=torch.float16), torch.ones(())])
    if path == "other parameter":
        _optimizer = hvd.wrap_optimizer(torch.optim.SGD([model[1]]), model)
    model[0].grad = gradient = torch.zeros(2, dtype=torch.float16)
    rows = torch.full((hvd.size(), 2), 49152 / hvd.size(), dtype=torch.float16)
    hvd.data_parallel(lambda x: (x * model[0]).float() * model[1])(rows).sum().backward()
    assert model[0].grad is gradient
    assert_close(gradient, rows.sum(0))


# --- leaves from before the call -----------------------------------------------------------------


def project(poses, indices):
    return torch.stack([poses[index] * (index + 1) for index in indices.tolist()])


@pytest.mark.parametrize("kind", [torch.Tensor.requires_grad_, nn.Parameter])
@pytest.mark.parametrize("create", [torch.randn, torch.zeros])
def test_hidden_leaves_of_single_rows_raise_and_the_remedies(hvd, kind, create):
    indices = torch.arange(2 * hvd.size())
    poses = [kind(create(3)) for _ in indices]
    get = hidden(poses)
    call = hvd.data_parallel(lambda rows: project(get(), rows))
    with pytest.raises(hvd.MismatchError, match=r"shape \[3\].*average the gradient.*a module"):
        call(indices).sum().backward()

    module = nn.ParameterList(each.detach() for each in poses)
    hvd.data_parallel(project)(module, indices).sum().backward()
    assert_close(torch.stack(gradients(module)), (indices + 1.0)[:, None].expand(-1, 3))

    def with_own_leaves(rows):
        return project([each.detach().requires_grad_() for each in get()], rows)

    hvd.data_parallel(with_own_leaves)(indices).sum().backward()


def test_hidden_plain_tensor_that_all_ranks_reach(hvd):
    scale, inputs = torch.randn(3, requires_grad=True), torch.randn(7, 3)
    get = hidden(scale)
    hvd.data_parallel(lambda x: x * get())(inputs).sum().backward()
    assert_close(scale.grad, inputs.sum(0))


# --- leaves that the call creates ----------------------------------------------------------------


def with_initial_state(model, x, _):
    return model(x + nn.Parameter(torch.zeros(len(x), 3)))


def with_kept_state(model, x, kept):
    kept.append(nn.Parameter(x.clone()))
    return model(kept[-1])


def with_collections(model, x, kept):
    for generation in range(3):
        kept.append(x.clone().requires_grad_())
        gc.collect(generation if generation < 2 else 0)
    return model(sum(kept[-3:]))


def with_perturbation(model, x, _):
    delta = nn.Parameter(torch.zeros_like(x))
    optimizer = torch.optim.SGD([delta], lr=0.1, maximize=True)
    (delta.grad,) = torch.autograd.grad(model(x + delta).square().sum(), delta)
    optimizer.step()
    return model(x + delta)


def with_checkpoint(model, x, kept):
    def rest(features):
        kept.extend([features, nn.Parameter(x.clone())])
        return model[1:](features + kept[-1])

    return checkpoint(rest, model[0](x), use_reentrant=True)


@pytest.mark.parametrize(
    "forward",
    [with_initial_state, with_kept_state, with_collections, with_perturbation, with_checkpoint],
)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_leaf_that_the_call_creates_belongs_to_the_part(hvd, forward, is_wrapped):
    single = nn.Sequential(nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 1))
    model, callbacks, get = copy.deepcopy(single), len(gc.callbacks), hidden([])
    _optimizer = wrapped(hvd, model) if is_wrapped else None
    call = hvd.data_parallel(lambda x: forward(model, x, get()))
    for rows in 2 * hvd.size(), 2 * hvd.size() + 1:
        inputs = torch.randn(rows, 3)
        call(inputs).square().mean().backward()
        forward(single, inputs, []).square().mean().backward()
        assert_close(gradients(model), gradients(single))
    assert len(gc.callbacks) == callbacks


@pytest.mark.parametrize("source", ["Samples", "parallel_loader"])
def test_rows_that_need_a_gradient_only_inside_the_call(hvd, source):
    def forces(model, rows):
        items = [each.requires_grad_() for each in (rows if source == "Samples" else [rows])]
        slopes = torch.autograd.grad(
            [model(x).tanh().sum() for x in items], items, create_graph=True
        )
        return torch.stack(slopes) if source == "Samples" else slopes[0]

    single, inputs = nn.Linear(3, 2), torch.randn(2 * hvd.size(), 3)
    model, rows = copy.deepcopy(single), hvd.Samples(each.clone() for each in inputs)
    forces(single, copy.deepcopy(rows if source == "Samples" else inputs)).square().sum().backward()
    if source == "parallel_loader":
        ((rows,),) = hvd.parallel_loader(DataLoader(TensorDataset(inputs), len(inputs)))
    hvd.data_parallel(partial(forces, model))(rows).square().sum().backward()
    assert_close(gradients(model), gradients(single))


# --- graphs of other threads ---------------------------------------------------------------------


def on_new_thread(function, *arguments, **options):
    """A new thread numbers its nodes from 0."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments, **options).result()


@pytest.mark.parametrize("is_created", ["by autograd", "in a forward pass"])
@pytest.mark.parametrize("leaks", [False, True])
def test_nodes_of_another_thread_are_not_taken_for_those_of_a_call(hvd, leaks, is_created):
    def penalized(model, divide):
        call, points = divide(model), inputs.clone().requires_grad_()
        if is_created == "by autograd":
            grad = partial(on_new_thread, torch.autograd.grad, create_graph=True)
            (slope,) = grad(model(points).sum(), points)
        else:
            slope = on_new_thread(model, points)
        kept = SimpleNamespace()
        with model[2].register_forward_hook(lambda _, __, output: setattr(kept, "rows", output)):
            loss = call(inputs).square().mean()
        if is_created == "by autograd":  # this pass reaches no result of the call
            slope.abs().mean().backward(retain_graph=True)
        (loss + slope.square().mean() + (kept.rows.sum() if leaks else 0)).backward()

    layers = (each for _ in range(3) for each in (nn.Linear(3, 3), nn.SiLU()))
    single, inputs = nn.Sequential(*layers), torch.randn(7, 3)
    model = copy.deepcopy(single)
    if leaks:
        with pytest.raises(hvd.UsageError, match="a tensor from inside a divided call"):
            on_new_thread(penalized, model, hvd.data_parallel)
    else:
        on_new_thread(penalized, model, hvd.data_parallel)
        on_new_thread(penalized, single, undivided)
        assert_close(gradients(model), gradients(single))


# --- memory and time -----------------------------------------------------------------------------


@pytest.mark.parametrize("ending", divided_cases.ENDINGS)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_no_tensor_outlives_the_script(hvd, ending, is_wrapped):
    assert not divided_cases.tensors_that_outlive_the_script(ending, is_wrapped, "cpu")


@pytest.mark.once
def test_python_code_of_a_step_does_not_grow_with_the_graph(hvd):
    def lines_of(repetitions):
        def forward(x):
            for _ in range(repetitions):
                x = model(x).tanh()
            return x, hvd.batch_mean(x.mean(), len(x))

        call, inputs = hvd.data_parallel(forward), torch.randn(7, 3)
        for _ in range(2):
            with steady_steps.traced() as lines:
                sum(each.sum() for each in call(inputs)).backward()
        return sum(count for name, count in lines.items() if name.startswith("reach.py"))

    model = nn.Linear(3, 3)
    _optimizer = wrapped(hvd, model)
    assert 0 < lines_of(1) == lines_of(50)
