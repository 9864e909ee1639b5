"""A backward pass through a divided call gives the gradients of one process, or raises."""

from __future__ import annotations

import copy
import gc
import types
from functools import partial

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
]


@pytest.fixture(autouse=True)
def without_earlier_optimizers():
    gc.collect()


def wrapped(hvd, model):
    return hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)


def network():
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 3))


def gradients(model):
    return [each.grad for each in model.parameters()]


def assert_like_one_process(hvd, model, script):
    """``script(model, divide)`` makes backward passes, and may return further values."""
    single = copy.deepcopy(model)
    expected = script(single, lambda function, **_: function)
    assert_close(script(model, hvd.data_parallel), expected)
    assert_close(gradients(model), gradients(single))
    assert_close(model.state_dict(), single.state_dict())


@pytest.mark.parametrize("update", ["optimizer", "by hand"])
@pytest.mark.parametrize("rows", [1, 7])
def test_training_without_a_wrapped_optimizer(hvd, update, rows):
    def script(model, divide):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for step in batches:
            model.zero_grad()
            for inputs in step:
                divide(model)(inputs).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            if update == "optimizer":
                optimizer.step()
            for each in model.parameters() if update == "by hand" else ():
                each.data -= each.grad

    batches = torch.randn(3, 2, rows, 3)
    assert_like_one_process(hvd, network(), script)


@pytest.mark.filterwarnings("error")
def test_plain_optimizer_after_a_wrapped_one_is_gone(hvd):
    def script(model, divide):
        if divide is hvd.data_parallel:
            wrapped(hvd, model)
            gc.collect()
        divide(model)(inputs).square().mean().backward()
        torch.optim.SGD(model.parameters(), lr=0.1).step()

    inputs = torch.randn(7, 3)
    assert_like_one_process(hvd, network(), script)


def test_copy_and_teacher_beside_a_wrapped_optimizer(hvd):
    def script(model, divide):
        _optimizer = wrapped(hvd, model) if divide is hvd.data_parallel else None
        teacher = copy.deepcopy(model)
        divide(lambda x: model(x) * teacher(x.flip(1)))(inputs).sum().backward()
        return gradients(teacher)

    inputs = torch.randn(7, 3)
    assert_like_one_process(hvd, network(), script)


def test_parameters_of_a_wrapped_model_in_a_pass_that_misses_its_optimizer(hvd):
    def script(model, divide):
        plain = torch.optim.SGD(model[2].parameters())
        _optimizer = hvd.wrap_optimizer(plain, model) if divide is hvd.data_parallel else None
        divide(model[0])(inputs).square().sum().backward()

    inputs = torch.randn(7, 3)
    assert_like_one_process(hvd, network(), script)


def test_plain_tensors_that_the_function_reads_or_creates(hvd):
    def script(model, divide):
        scale, shift = (torch.ones(3, requires_grad=True) for _ in range(2))

        def forces(rows):
            positions = rows.clone().requires_grad_()
            energy = model(positions * scale).square().sum()
            result = torch.autograd.grad(energy, positions, create_graph=True)[0]
            return result * shift

        divide(forces)(inputs).square().sum().backward()
        return scale.grad, shift.grad

    inputs = -torch.rand(7, 3)
    assert_like_one_process(hvd, network(), script)


def routed(experts, inputs):
    """Uses only the experts that the rows select."""
    return torch.stack([experts[int(row[0])](row) for row in inputs])


@pytest.mark.parametrize("holder", ["closure", "argument", "attribute", "partial"])
def test_leaves_that_only_some_ranks_reach(hvd, holder):
    def script(experts, divide):
        trainer = types.SimpleNamespace(experts=list(experts))
        call = {
            "closure": divide(lambda rows: routed(experts, rows)),
            "argument": partial(divide(routed), experts),
            "attribute": divide(lambda rows: routed(trainer.experts, rows)),
            "partial": divide(partial(routed, experts)),
        }[holder]
        for rows in inputs, inputs.flip(0):
            call(rows).square().sum().backward()

    expert = nn.Linear(2, 2)  # equal values must not make two parameters look like one
    inputs = torch.tensor([[0.0, 1], [0, 2], [0, 3], [1, 4], [1, 5], [1, 6]])
    assert_like_one_process(hvd, nn.ModuleList(copy.deepcopy(expert) for _ in range(3)), script)


def test_plain_tensor_that_only_some_ranks_reach(hvd):
    first, second = (torch.ones((), requires_grad=True) for _ in range(2))
    call = hvd.data_parallel(
        lambda x: torch.stack([y * (second if y else first) + first for y in x])
    )
    call(torch.tensor([0.0] * 9 + [5.0])).sum().backward()
    assert_close((first.grad, second.grad), (torch.tensor(10.0), torch.tensor(5.0)))


class Unregistered(nn.Module):
    """Holds equal weights in plain attributes, so ``parameters()`` omits them."""

    def __init__(self, kind):
        super().__init__()
        tensors = [torch.ones(2, 2, requires_grad=True) for _ in range(3)]
        self.kind = kind
        if kind == "attributes":
            self.expert0, self.expert1, self.expert2 = tensors
        elif kind == "list of tensors":
            self.experts = tensors
        elif kind == "dict of parameters":
            self.experts = dict(enumerate(map(nn.Parameter, tensors)))
        else:
            layer = nn.Linear(2, 2, bias=False)
            self.experts = [copy.deepcopy(layer) for _ in range(3)]

    def weight_of(self, index):
        if self.kind == "attributes":
            return getattr(self, f"expert{index}")
        return getattr(self.experts[index], "weight", self.experts[index])

    def forward(self, inputs):
        return torch.stack([self.weight_of(int(row[0])) @ row for row in inputs])


@pytest.mark.parametrize(
    "kind", ["attributes", "list of tensors", "dict of parameters", "list of modules"]
)
def test_unregistered_leaves_of_a_module_that_only_some_ranks_reach(hvd, kind):
    def script(model, divide):
        divide(model)(inputs).square().sum().backward()
        return [model[0].weight_of(index).grad for index in range(3)]

    inputs = torch.tensor([[0.0, 1], [0, 2], [0, 3], [1, 4], [1, 5], [1, 6]])
    assert_like_one_process(hvd, nn.Sequential(Unregistered(kind)), script)


@pytest.mark.parametrize("remedy", ["argument", "wrap_optimizer", "frozen"])
def test_leaves_that_cannot_be_matched_and_the_remedies(hvd, remedy):
    class Registry:
        experts = nn.ModuleList(nn.Linear(2, 2) for _ in range(2))

    single = copy.deepcopy(Registry.experts)
    inputs = torch.tensor([[0.0, 1]] * 9 + [[1, 2]], requires_grad=True)
    call = hvd.data_parallel(lambda x: routed(vars(Registry)["experts"], x))
    with pytest.raises(hvd.MismatchError, match=r"shape \[2.*cannot find.*as an argument"):
        call(inputs).sum().backward()
    Registry.experts.zero_grad()
    if remedy == "argument":
        call = partial(hvd.data_parallel(routed), Registry.experts)
    _optimizer = wrapped(hvd, Registry.experts) if remedy == "wrap_optimizer" else None
    for each in (Registry.experts, single) if remedy == "frozen" else ():
        each.requires_grad_(False)
    call(inputs).sum().backward()
    routed(single, inputs).sum().backward()
    assert_close(gradients(Registry.experts), gradients(single))


def test_equal_parameters_that_the_search_misses_are_not_taken_for_one(hvd):
    expert = nn.Linear(2, 2)

    class Registry:
        experts = nn.ModuleList(copy.deepcopy(expert) for _ in range(hvd.size()))

    inputs = torch.tensor([[float(rank), 1] for rank in range(hvd.size())])
    with pytest.raises(hvd.MismatchError, match=r"cannot find.*as an argument"):
        hvd.data_parallel(lambda x: routed(vars(Registry)["experts"], x))(inputs).sum().backward()


def test_parameters_that_the_search_misses_and_all_ranks_reach(hvd):
    holder, inputs = type("Holder", (), {"model": network()}), torch.randn(7, 3)
    parameters = list(holder.model.parameters())
    expected = torch.autograd.grad(holder.model(inputs).square().sum(), parameters)
    hvd.data_parallel(lambda x: holder.model(x).square())(inputs).sum().backward()
    assert_close(gradients(holder.model), expected)


@pytest.mark.parametrize("place", ["inside", "around", "around, captured"])
def test_leaves_in_a_reentrant_checkpoint(hvd, place):
    def script(model, divide):
        scale, kept = torch.ones(4, requires_grad=True), []
        again = partial(checkpoint, use_reentrant=True)

        def rest(hidden):
            kept.append(hidden)  # as a layer does that stores its attention weights
            return model[2](hidden * scale)

        if place == "inside":
            result = divide(lambda x: again(rest, model[0](x)))(inputs)
        elif place == "around":
            result = again(divide(rest), divide(model[0])(inputs))
        else:
            result = again(lambda y: divide(lambda x: rest(x * y.sum(0)))(y), model[0](inputs))
        result.square().mean().backward()
        return scale.grad

    inputs = torch.randn(7, 3)
    assert_like_one_process(hvd, network(), script)


def test_sparse_gradients_stay_sparse(hvd):
    model = nn.Embedding(9, 2, sparse=True)
    single, indices = copy.deepcopy(model), torch.tensor([1, 1, 4, 8, 2])
    hvd.data_parallel(model)(indices).square().sum().backward()
    single(indices).square().sum().backward()
    assert_close(model.weight.grad.coalesce(), single.weight.grad.coalesce())


@pytest.mark.filterwarnings("ignore:Using backward")
def test_backward_with_inputs_and_with_create_graph(hvd):
    def script(model, divide):
        first = model[0].weight
        divide(model)(inputs).square().sum().backward(inputs=[first], create_graph=True)
        gradient, first.grad = first.grad, None  # the cycle would keep the call alive for ever
        return torch.autograd.grad(gradient.square().sum(), model[2].weight)

    inputs = torch.randn(7, 3)
    assert_like_one_process(hvd, network(), script)


@pytest.mark.parametrize("last", ["pass", "step"])
def test_no_sync_defers_the_average(hvd, engine, last):
    model, other, inputs = network(), network(), torch.randn(7, 3)
    single, optimizer = copy.deepcopy(other), wrapped(hvd, model)
    loss = hvd.data_parallel(lambda x: model(x) + other(x))(inputs).sum()
    with optimizer.no_sync():
        before = len(engine.calls)
        loss.backward()
        assert len(engine.calls) == before
    with pytest.raises(hvd.UsageError, match=r"this SGD has stepped.*outside no_sync"):
        torch.optim.SGD(other.parameters(), lr=0).step()
    if last == "pass":
        hvd.data_parallel(model)(inputs).sum().backward()
    else:
        optimizer.step()
    single(inputs).sum().backward()
    assert_close(gradients(other), gradients(single))


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_pass_of_a_wrapped_optimizer_has_no_collective_of_the_call(hvd, engine, is_reentrant):
    model, inputs = network(), torch.randn(7, 3)
    optimizer, counts = wrapped(hvd, model), []

    def forward(x):
        return checkpoint(model[1:], model[0](x), use_reentrant=is_reentrant)

    for call in forward, forward, hvd.data_parallel(forward):
        loss = call(inputs).sum()
        before = len(engine.calls)
        loss.backward()
        counts.append(len(engine.calls) - before)
        optimizer.step()
        optimizer.zero_grad()
    assert counts[1] == counts[2]


def test_optimizer_that_averages_over_some_ranks_only(hvd):
    sets = [hvd.add_process_set([rank]) for rank in range(hvd.size())]
    model = nn.Linear(2, 2)
    plain = torch.optim.SGD(model.parameters())
    _optimizer = hvd.wrap_optimizer(plain, model, process_set=sets[hvd.rank()])
    with pytest.raises(hvd.UsageError, match=r"smaller process set\. Remove process_set"):
        hvd.data_parallel(model)(torch.ones(4, 2)).sum().backward()
    for each in sets:
        hvd.remove_process_set(each)


def test_grad_inside_no_sync_as_for_an_adaptive_loss_weight(hvd):
    model, inputs = network(), torch.randn(7, 3)
    optimizer = wrapped(hvd, model)
    expected = torch.autograd.grad(model(inputs).abs().mean(), model[2].weight)
    with optimizer.no_sync():
        loss = hvd.data_parallel(model)(inputs).abs().mean()
        assert_close(torch.autograd.grad(loss, model[2].weight), expected)


def test_grad_on_one_rank_and_its_remedy(hvd):
    def log_on_one_rank(forward):
        loss = model(inputs).sum()
        if hvd.rank() == 1:
            loss = loss if forward is None else forward(inputs).sum()
            assert_close(torch.autograd.grad(loss, model[0].bias), expected)
        model(inputs)

    model, inputs = hvd.data_parallel(network()), torch.randn(7, 3)
    expected = torch.autograd.grad(model.module(inputs).sum(), model[0].bias)
    with pytest.raises(
        hvd.MismatchError, match=r"rank 1 called torch.autograd.grad.*model\.module"
    ):
        log_on_one_rank(None)
    log_on_one_rank(model.module)


def by_grad(features, loss):
    return torch.autograd.grad(loss, features)[0]


def by_retain_grad(features, loss):
    features.retain_grad()
    loss.backward()
    return features.grad


def by_hook(features, loss):
    seen = []
    features.register_hook(seen.append)
    del features
    loss.backward()
    return seen[0]


@pytest.mark.parametrize("ask", [by_grad, by_retain_grad, by_hook])
@pytest.mark.parametrize(
    "options", [{}, {"mask": lambda x: [1, 3] * 3, "padded": ["x"], "pieces": 2}]
)
def test_gradient_of_a_result_from_which_another_is_computed(hvd, ask, options):
    def both(x):
        features = body(x[:, :1])
        return features, head(features)

    def staged(divide):
        features = divide(body)(inputs[:, :1])
        return ask(features, divide(head)(features).square().sum())

    body, head, inputs = nn.Linear(1, 3), nn.Linear(3, 2), torch.randn(6, 3)
    call = hvd.data_parallel(both, **options)
    for weight in 0, 1:
        features, logits = call(inputs)
        loss = logits.square().sum() + features.sum() if weight else logits.sum()
        with pytest.raises(hvd.UsageError, match=r"gradient of result\[0\].*two stages"):
            ask(features, loss)
    assert_close(staged(hvd.data_parallel), staged(lambda each: each))
    for index in 0, 1:  # no path is missing from these gradients
        losses = [
            (x[index], x[0].square().sum() + x[index].sum()) for x in (call(inputs), both(inputs))
        ]
        assert_close(ask(*losses[0]), ask(*losses[1]))


def test_several_results_without_a_request_for_their_gradients(hvd):
    def script(model, divide):
        features, logits = divide(lambda x: (y := model[0](x), model[2](y)))(inputs)
        (features.square().sum() + logits.sum()).backward()

    inputs = torch.randn(7, 3)
    assert_like_one_process(hvd, network(), script)


@pytest.mark.parametrize("kind", ["weights", "mean", "sum"])
def test_remedies_for_a_term_that_a_layer_keeps(hvd, kind):
    def script(model, divide):
        def forward(x):
            outputs = model(x)
            if kind == "weights":
                return outputs, model[0].weight.square().sum()
            if kind == "mean":
                return outputs, hvd.batch_mean(outputs.exp().mean(), len(x))
            return outputs, hvd.batch_sum(outputs.exp().sum())

        outputs, term = divide(forward)(inputs)
        (outputs.square().mean() + term).backward()
        return term

    inputs = torch.randn(7, 3)
    assert_like_one_process(hvd, network(), script)


def test_wrapped_loader_whose_parts_meet_the_result_of_a_call(hvd):
    model, prompts = nn.ModuleList([network(), network()]), torch.randn(5, 3)
    single, images = copy.deepcopy(model), torch.randn(2 * hvd.size(), 3)
    optimizer = wrapped(hvd, model)
    for (part,) in hvd.wrap_loader(DataLoader(TensorDataset(images), len(images)), optimizer):
        (model[0](part) @ hvd.data_parallel(model[1])(prompts).T).square().mean().backward()
        (single[0](images) @ single[1](prompts).T).square().mean().backward()
        assert_close(gradients(model), gradients(single))
        optimizer.step()


@pytest.mark.parametrize("source", ["wrap_loader", "set_weight"])
def test_unequal_rank_weights_and_the_remedy(hvd, source):
    model, inputs = hvd.data_parallel(network()), torch.randn(2 * hvd.size() + 1, 3)
    single, optimizer = copy.deepcopy(model.module), wrapped(hvd, model)
    single(inputs).square().mean().backward()
    loader = DataLoader(TensorDataset(inputs), len(inputs))
    if source == "wrap_loader":
        loader = hvd.wrap_loader(loader, optimizer)
    else:
        optimizer.set_weight(1 + hvd.rank())
    for (rows,) in loader:
        with pytest.raises(hvd.UsageError, match=r"needs equal rank weights.*model\.module"):
            model(inputs).square().mean().backward()
        model.module(rows).square().mean().backward()
        assert_close(gradients(model), gradients(single))
        optimizer.step()


def test_unequal_rank_weights_after_the_call_raise(hvd):
    model = hvd.data_parallel(network())
    optimizer = wrapped(hvd, model)
    loss = model(torch.randn(7, 3)).square().mean()
    optimizer.set_weight(1 + hvd.rank())
    with pytest.raises(hvd.UsageError, match="needs equal rank weights"):
        loss.backward()


@pytest.fixture
def only_explicit_collections():
    gc.disable()
    yield
    gc.enable()
    gc.collect()


def drop_weighted_optimizer(hvd, source):
    """Leaves an optimizer with unequal rank weights in a reference cycle."""
    model = network()
    garbage = [model, optimizer := wrapped(hvd, model)]
    if source == "wrap_loader":
        rows = TensorDataset(torch.randn(2 * hvd.size() + 1, 3))
        garbage.append(batches := iter(hvd.wrap_loader(DataLoader(rows, len(rows)), optimizer)))
        next(batches)
    else:
        optimizer.set_weight(1 + hvd.rank())
    garbage.append(garbage)


@pytest.mark.usefixtures("only_explicit_collections")
@pytest.mark.parametrize("source", ["wrap_loader", "set_weight"])
@pytest.mark.parametrize("collection", ["before the call", "after the call", "never"])
@pytest.mark.parametrize("use", ["backward", "equal weights", "autograd.grad"])
def test_dropped_optimizer_that_only_one_rank_has_collected(hvd, source, collection, use):
    drop_weighted_optimizer(hvd, source)
    model, inputs = hvd.data_parallel(network()), torch.randn(7, 3)
    single, optimizer = copy.deepcopy(model.module), wrapped(hvd, model)
    single(inputs).square().mean().backward()
    if use == "equal weights":
        optimizer.set_weight(3)
    if collection == "before the call" and hvd.rank() == 1:
        gc.collect()
    loss = model(inputs).square().mean()
    if collection == "after the call" and hvd.rank() == 1:
        gc.collect()
    if use == "autograd.grad":
        assert_close(list(torch.autograd.grad(loss, list(model.parameters()))), gradients(single))
    else:
        loss.backward()
        assert_close(gradients(model), gradients(single))
        optimizer.step()
