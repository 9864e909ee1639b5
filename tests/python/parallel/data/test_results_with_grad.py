"""With ``with_grad=True``, any loss of the whole batch gives the gradient of one process."""

from __future__ import annotations

import copy
import math
from collections import deque
from functools import partial

import pytest
import torch
from support.training import whole_batch_losses
from torch import nn
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("tests/gpu repeats the random loops"),
    pytest.mark.torch_version,
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
    pytest.mark.filterwarnings("ignore:wrap_loader. the batch size"),
]

CALLS = {
    "gather": lambda loader, rows: loader.gather(rows, with_grad=True).sum(),
    "sum": lambda loader, rows: loader.sum(rows.sum(), with_grad=True),
    "mean": lambda loader, rows: loader.mean(rows.mean(), with_grad=True),
}


class Trainer:
    def __init__(self, hvd, wrap="wrap_optimizer"):
        torch.manual_seed(0)
        self.model = nn.Linear(1, 1).double()
        self.original = copy.deepcopy(self.model)
        second = self.model if wrap == "wrap_optimizer" else self.model.named_parameters()
        self.optimizer = getattr(hvd, wrap)(torch.optim.SGD(self.model.parameters(), lr=0), second)

    def assert_same_gradient(self):
        torch.testing.assert_close(self.model.weight.grad, self.original.weight.grad)


def whole(size):
    return torch.arange(1.0, size + 1, dtype=torch.double)[:, None]


def loader_of(hvd, sizes, *trainers):
    loader = DataLoader(whole(max(sizes)), batch_sampler=list(map(range, sizes)))
    return hvd.wrap_loader(loader, *(each.optimizer for each in trainers))


@pytest.mark.depends_on_size
def test_random_losses_have_the_gradients_of_one_process(hvd):
    for seed in range(60):
        whole_batch_losses.check_seed(seed)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:.*not a leaf Tensor")  # Dynamo reads .grad at a graph break
def test_compiled_step_has_the_gradients_of_one_process(hvd):
    for seed in 0, 7:
        torch.compiler.reset()
        whole_batch_losses.check_seed(
            seed, compile_step=partial(torch.compile, backend="aot_eager")
        )


@pytest.mark.extended
@pytest.mark.skipif(torch.__version__ < "2.10", reason="collectives break the graph there")
def test_calls_without_a_gradient_compile_into_one_graph(hvd):
    loader = loader_of(hvd, [2 * hvd.size()])

    @torch.compile(fullgraph=True, backend="aot_eager")
    def results(rows):
        return loader.sum(rows.sum()), loader.mean(rows.mean()), *loader.gather(rows, -rows)

    rows = whole(2 * hvd.size())
    for part in loader:
        torch.testing.assert_close(results(part), (rows.sum(), rows.mean(), rows, -rows))


@pytest.mark.parametrize("wrap", ["wrap_optimizer", "DistributedOptimizer"])
def test_result_is_the_loss_of_the_whole_batch_also_without_autograd(hvd, wrap):
    trainer, sizes = Trainer(hvd, wrap), [2 * hvd.size(), hvd.size() + 1, 1]
    loader = loader_of(hvd, sizes, trainer)
    for size, part in zip(sizes, loader, strict=True):
        for name, call in CALLS.items():
            trainer.optimizer.zero_grad()
            trainer.original.zero_grad()
            expected = getattr(trainer.original(whole(size)), name.replace("gather", "sum"))()
            torch.testing.assert_close(loss := call(loader, trainer.model(part)), expected)
            for each in loss, expected:
                each.square().backward()
            trainer.optimizer.step()
            trainer.assert_same_gradient()
            for mode in torch.no_grad, torch.inference_mode:
                with mode():
                    assert call(loader, trainer.model(part)).item() == pytest.approx(loss.item())


def test_fields_of_one_call_have_their_own_backward_passes(hvd):
    first, second = Trainer(hvd), Trainer(hvd)
    loader = loader_of(hvd, [hvd.size() + 1], first, second)
    for part in loader:
        fields = loader.gather(first.model(part), second.model(part).float(), with_grad=True)
        for trainer, rows in zip((first, second), fields, strict=True):
            rows.mul_(2).std().backward()
            trainer.original(whole(hvd.size() + 1)).to(rows).mul(2).std().backward()
            trainer.assert_same_gradient()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("empty", ["division of each term", "number"])
def test_rank_with_the_count_0_contributes_nothing(hvd, empty):
    def mean_of(model, rows):
        if empty == "number" and not (rows > 1).any():
            return 0
        return (model(rows) * (rows > 1) / (rows > 1).sum()).sum().square().sqrt()

    trainer = Trainer(hvd)
    loader = loader_of(hvd, [2], trainer)
    for part in loader:
        loss = loader.mean(mean_of(trainer.model, part), (part > 1).sum(), with_grad=True)
        loss *= 3
        loss.backward()
        trainer.optimizer.step()
    expected = 3 * mean_of(trainer.original, whole(2))
    expected.backward()
    assert loss.item() == pytest.approx(expected.item())
    trainer.assert_same_gradient()


def test_batch_without_any_term_has_the_mean_nan_and_no_gradient(hvd):
    trainer = Trainer(hvd)
    loader = loader_of(hvd, [hvd.size()], trainer)
    for part in loader:
        loss = loader.mean(trainer.model(part)[:0].mean(), 0, with_grad=True)
        loss.backward()
    assert math.isnan(loss.item()) and trainer.model.weight.grad.item() == 0


def test_autograd_grad_under_no_sync_does_not_communicate(hvd, engine):
    loader = loader_of(hvd, [hvd.size() + 1], trainer := Trainer(hvd))
    for part in loader:
        for call in CALLS.values():
            loss = call(loader, trainer.model(part))
            before = len(engine.calls)
            with trainer.optimizer.no_sync():
                torch.autograd.grad(loss, trainer.model.weight)
            assert len(engine.calls) == before


@pytest.mark.ranks(2)
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("fault", "remedy"),
    [
        ("no optimizer", r"no optimizer\. Pass the optimizer"),
        ("omitted optimizer", "reaches an optimizer that lacks them.* further argument"),
        ("set_weight", r"Remove that call.*loader\.mean\(loss, count"),
        ("next batch", r"Call backward\(\) before you take the next batch"),
        ("end of the loader", r"Call backward\(\) before you take the next batch"),
        ("create_graph", "gradient penalty from this rank's own outputs"),
    ],
)
def test_only_training_raises_if_the_rank_weights_cannot_cancel(hvd, call, fault, remedy):
    first, other = Trainer(hvd), Trainer(hvd)
    sizes = [hvd.size() + 1, hvd.size()][: 1 + (fault == "next batch")]
    loader = loader_of(hvd, sizes, *[first] * (fault != "no optimizer"))
    batches = iter(loader)
    outputs = first.model(next(batches))
    loss = CALLS[call](loader, other.model(outputs) if fault == "omitted optimizer" else outputs)
    if fault == "set_weight":
        first.optimizer.set_weight(1)
    elif fault in ("next batch", "end of the loader"):
        next(batches, None)
    gradient = partial(torch.autograd.grad, loss, first.model.weight, create_graph=True)
    backward = gradient if fault == "create_graph" else loss.backward
    with pytest.raises(hvd.UsageError, match=rf"loader\.{call}\(with_grad=True\).*{remedy}"):
        backward()
    assert first.model.weight.grad is None


@pytest.mark.ranks(2)
def test_optimizer_of_parameters_after_the_call_needs_no_rank_weights(hvd):
    body, head, size = Trainer(hvd), Trainer(hvd), hvd.size() + 1
    loader = loader_of(hvd, [size], body)
    for part in loader:
        head.model(loader.gather(body.model(part), with_grad=True)).std().backward()
    head.original(body.original(whole(size))).std().backward()
    body.assert_same_gradient()
    head.assert_same_gradient()


@pytest.mark.ranks(2)
def test_error_of_padded_rows_names_the_remedies_that_keep_the_gradient(hvd):
    loader = loader_of(hvd, [hvd.size()])
    part = next(iter(loader))
    message = r"fields\[1\] has .* shape \[1\] .* rank 0, but .*list\(fields\[1\]\).*loader\.mean"
    with pytest.raises(hvd.MismatchError, match=message):
        loader.gather(part.long(), part.expand(1, 1 + hvd.rank()), with_grad=True)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("wrap", ["wrap_optimizer", "DistributedOptimizer"])
def test_autograd_grad_gives_the_gradient_of_one_process_which_may_be_assigned(hvd, wrap):
    trainer, sizes = Trainer(hvd, wrap), [2 * hvd.size(), hvd.size() + 1, 1]
    loader = loader_of(hvd, sizes, trainer)
    parameters, unused = list(trainer.model.parameters()), nn.Parameter(torch.ones(1))
    for size, part in zip(sizes, loader, strict=True):
        for name, call in CALLS.items():
            total = getattr(trainer.original(whole(size)), name.replace("gather", "sum"))()
            expected = torch.autograd.grad(total.square(), list(trainer.original.parameters()))
            loss = call(loader, trainer.model(part)).square()
            with pytest.raises(RuntimeError, match="allow_unused=True"):
                torch.autograd.grad(loss, unused, retain_graph=True)
            *found, nothing = torch.autograd.grad(loss, [*parameters, unused], allow_unused=True)
            torch.testing.assert_close(found, list(expected))
            assert nothing is None
            for parameter, gradient in zip(parameters, found, strict=True):
                parameter.grad = gradient
            trainer.optimizer.step()
            torch.testing.assert_close([each.grad for each in parameters], list(expected))


class Slotted:
    __slots__ = ("rows",)

    def __init__(self, rows):
        self.rows = deque([rows])


@pytest.mark.depends_on_size
def test_with_grad_alone_decides_on_the_gradient_of_tensors_inside_objects(hvd):
    trainer, sizes = Trainer(hvd), [hvd.size() + 1, 1]
    loader = loader_of(hvd, sizes, trainer)
    for size, part in zip(sizes, loader, strict=True):
        own = list(map(Slotted, trainer.model(part)))
        assert not any(each.rows[0].requires_grad for each in loader.gather(own))
        rows = [each.rows[0] for each in loader.gather(own, with_grad=True)]
        torch.cat(rows).cumsum(0).square().sum().backward()
        trainer.original(whole(size)).cumsum(0).square().sum().backward()
        trainer.assert_same_gradient()


SELECTIONS = {
    "tensor": lambda loader, rows: loader.gather(rows, with_grad=True),
    "list": lambda loader, rows: torch.stack(loader.gather(list(rows), with_grad=True)),
    "vector": lambda loader, rows: loader.sum(rows.sum(0).repeat(2), with_grad=True) / 2,
}


@pytest.mark.ranks(2)
@pytest.mark.parametrize("kind", SELECTIONS)
def test_result_has_a_gradient_on_a_rank_without_selected_rows(hvd, kind):
    trainer = Trainer(hvd)
    loader = loader_of(hvd, [2 * hvd.size()], trainer)
    for part in loader:
        rows = trainer.model(part) if part.max() <= 2 else part[:0]
        SELECTIONS[kind](loader, rows).sum().square().backward()
        trainer.optimizer.step()
    trainer.original(whole(2)).sum().square().backward()
    trainer.assert_same_gradient()
