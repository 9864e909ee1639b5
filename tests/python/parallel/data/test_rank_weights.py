"""Each backward pass counts with the rank weights of its own batch."""

from __future__ import annotations

import copy
from contextlib import nullcontext

import pytest
import torch
from support.training import rank_weights
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("tests/gpu repeats the random loops"),
    pytest.mark.torch_version,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
    pytest.mark.filterwarnings("ignore:wrap_loader. the batch size"),
]


class Trainer:
    def __init__(self, hvd, sizes, model=None, wrap="wrap_optimizer", **options):
        torch.manual_seed(0)
        self.model = (model or nn.Linear(2, 2)).double()
        self.original = copy.deepcopy(self.model)
        hvd.convert_sync_batchnorm(self.model)
        second = self.model if wrap == "wrap_optimizer" else self.model.named_parameters()
        inner = torch.optim.SGD(self.model.parameters(), lr=0)
        self.optimizer = getattr(hvd, wrap)(inner, second, **options)
        self.batches = torch.randn(sum(sizes), 2).double().split(sizes)
        indices = [each.tolist() for each in torch.arange(sum(sizes)).split(sizes)]
        plain = DataLoader(torch.cat(self.batches), batch_sampler=indices)
        self.loader = hvd.wrap_loader(plain, self.optimizer)

    def assert_same_gradients(self, **tolerances):
        found, expected = ([x.grad for x in y.parameters()] for y in (self.model, self.original))
        torch.testing.assert_close(found, expected, **tolerances)


def loss_of(model, rows):
    return model(rows).square().mean()


def normalizing_model(affine=True):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3, affine=affine), nn.Softplus())


@pytest.mark.depends_on_size
def test_random_accumulations_have_the_gradients_of_one_process(hvd):
    for seed in range(30):
        rank_weights.check_seed(rank_weights.accumulate, seed)


@pytest.mark.depends_on_size
def test_sync_batch_norm_on_random_parts_equals_one_process(hvd):
    for seed in range(12):
        rank_weights.check_seed(rank_weights.normalize, seed)


@pytest.mark.ranks(2)
def test_sync_batch_norm_on_one_sample_has_finite_statistics_and_no_input_gradient(hvd):
    trainer = Trainer(hvd, [1], normalizing_model())
    for part in trainer.loader:
        loss_of(trainer.model, part).backward()
    assert trainer.model[1].running_var.tolist() == [pytest.approx(0.9)] * 3
    assert trainer.model[0].weight.grad.abs().max() < 1e-9


@pytest.mark.ranks(4)
def test_sync_batch_norm_of_ranks_that_all_repeat_a_sample_adds_no_gradient(hvd):
    pairs = [hvd.add_process_set([0, 1]), hvd.add_process_set(range(2, hvd.size()))]
    trainer = Trainer(hvd, [2], normalizing_model())
    trainer.model[1].process_set = next(each for each in pairs if each.included())
    for part in trainer.loader:
        loss_of(trainer.model, part).backward()
    loss_of(trainer.original, trainer.batches[0]).backward()
    trainer.assert_same_gradients()
    assert trainer.model[1].running_mean.isfinite().all()
    for each in pairs:
        hvd.remove_process_set(each)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("option", ["compression", "PowerSGD", "ShardedUpdate"])
def test_other_reductions_keep_the_passes_before_a_repeated_sample(hvd, option):
    options = {
        "compression": {"compression": hvd.Compression.fp16},
        "PowerSGD": {"algorithm": hvd.PowerSGD()},
        "ShardedUpdate": {"algorithm": hvd.ShardedUpdate()},
    }[option]
    trainer = Trainer(hvd, [2 * hvd.size() + 1, 1], wrap="DistributedOptimizer", **options)
    for whole, part in zip(trainer.batches, trainer.loader, strict=False):
        loss_of(trainer.original, whole).backward()
        with trainer.optimizer.no_sync():
            loss_of(trainer.model, part).backward()
    trainer.optimizer.synchronize()
    trainer.assert_same_gradients(rtol=5e-3, atol=5e-3)


@pytest.mark.ranks(2)
def test_pass_after_the_reduction_of_earlier_passes_omits_the_repeated_sample(hvd):
    trainer = Trainer(hvd, [hvd.size() + 1, 1])
    for index, (whole, part) in enumerate(zip(trainer.batches, trainer.loader, strict=True)):
        for _ in range(2):
            loss_of(trainer.original, whole).backward()
            with nullcontext() if index else trainer.optimizer.no_sync():
                loss_of(trainer.model, part).backward()
    trainer.assert_same_gradients()


@pytest.mark.ranks(2)
def test_constant_loss_inside_no_sync_keeps_an_earlier_average(hvd):
    size = hvd.size()
    trainer = Trainer(hvd, [size, size + 1, size])
    for index, (whole, part) in enumerate(zip(trainer.batches, trainer.loader, strict=True)):
        if index != 1:
            loss_of(trainer.original, whole).backward()
            loss_of(trainer.model, part).backward()
            continue
        constant = torch.zeros((), requires_grad=True)
        with trainer.optimizer.no_sync():
            (0 * loss_of(trainer.model, part) if hvd.rank() else constant).backward()
    trainer.assert_same_gradients()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("committed", [0, 1])
def test_restore_within_a_step_keeps_the_weights_of_its_passes(hvd, committed):
    trainer = Trainer(hvd, [hvd.size() + 1, 1, hvd.size()], backward_passes_per_step=3)
    state = hvd.elastic.TorchState(trainer.model, trainer.optimizer, loader=trainer.loader)
    for index, part in enumerate(trainer.loader):
        loss_of(trainer.model, part).backward()
        if index == committed:
            state.commit()
    state.restore()
    for part in trainer.loader:
        loss_of(trainer.model, part).backward()
    sum(loss_of(trainer.original, whole) for whole in trainer.batches).backward()
    trainer.assert_same_gradients()


@pytest.mark.ranks(2)
def test_backward_pass_in_two_stages_has_the_gradients_of_one_process(hvd):
    trainer = Trainer(hvd, [hvd.size() + 1, 2 * hvd.size() + 1], normalizing_model())
    for whole, part in zip(trainer.batches, trainer.loader, strict=True):
        loss_of(trainer.original, whole).backward()
        features = trainer.model[0](part)
        detached = features.detach().requires_grad_()
        with trainer.optimizer.no_sync():
            loss_of(trainer.model[1:], detached).backward()
            features.backward(detached.grad)
    trainer.optimizer.step()
    trainer.assert_same_gradients()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("affine", [True, False])
def test_one_loss_has_the_rank_weights_of_each_optimizer(hvd, affine):
    sizes = hvd.size() + 1, 2 * hvd.size() + 1
    pair = [Trainer(hvd, [size], normalizing_model(affine)) for size in sizes]
    for first, second in zip(pair[0].loader, pair[1].loader, strict=True):
        (loss_of(pair[0].model, first) + loss_of(pair[1].model, second)).backward()
    for trainer in pair:
        loss_of(trainer.original, trainer.batches[0]).backward()
        trainer.assert_same_gradients()


@pytest.mark.ranks(2)
def test_assigned_gradients_have_the_rank_weights_of_the_latest_batch(hvd):
    trainer = Trainer(hvd, [hvd.size() + 1, 1, hvd.size()])
    for whole, part in zip(trainer.batches, trainer.loader, strict=True):
        for model, rows in (trainer.original, whole), (trainer.model, part):
            gradients = torch.autograd.grad(loss_of(model, rows), list(model.parameters()))
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter.grad = gradient
        trainer.optimizer.step()
        trainer.assert_same_gradients()


@pytest.mark.ranks(2)
def test_weight_of_the_script_applies_to_all_passes_of_the_step(hvd):
    trainer = Trainer(hvd, [hvd.size() + 1, hvd.size()], backward_passes_per_step=2)
    trainer.optimizer.set_weight(hvd.rank() == 1)
    for part in trainer.loader:
        loss_of(trainer.model, part).backward()
        loss_of(trainer.original, hvd.broadcast(part[:1], 1)).backward()
    trainer.assert_same_gradients()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("kind", ["assigned", "set_weight"])
def test_rank_warns_if_a_repeated_sample_removes_its_gradients(hvd, kind):
    trainer = Trainer(hvd, [hvd.size(), 1], backward_passes_per_step=2)
    batches = iter(trainer.loader)
    part = next(batches)
    if kind == "assigned":
        trainer.model.bias.grad = part[0]
    else:
        trainer.optimizer.set_weight(1)
        loss_of(trainer.model, part).backward()
    message = f"no sample for rank {hvd.rank()}, so the next average omits"
    with pytest.warns(RuntimeWarning, match=message) if hvd.rank() else nullcontext():
        next(batches)


@pytest.mark.ranks(2)
def test_first_weight_of_the_script_warns_after_rescaled_passes(hvd):
    trainer = Trainer(hvd, [hvd.size(), hvd.size() + 1], backward_passes_per_step=2)
    batches = iter(trainer.loader)
    loss_of(trainer.model, next(batches)).backward()
    next(batches)
    with pytest.warns(RuntimeWarning, match="before the step's first backward pass"):
        trainer.optimizer.set_weight(1)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("is_held", [True, False])
def test_sync_batch_norm_keeps_other_data_of_a_rank_that_repeats_a_sample(hvd, is_held):
    trainer = Trainer(hvd, [1], nn.Sequential(nn.BatchNorm1d(2)) if is_held else None)
    norm = nn.Sequential(nn.BatchNorm1d(2).double())
    converted = hvd.convert_sync_batchnorm(copy.deepcopy(norm))
    converted = trainer.model if is_held else converted
    other = torch.randn(hvd.size(), 4, 2).double()
    for _ in trainer.loader:
        expected = norm(other.flatten(0, 1)).view_as(other)[hvd.rank()]
        warns = pytest.warns(RuntimeWarning, match="has got 4 rows, and counts them")
        with warns if hvd.rank() else nullcontext(), torch.no_grad():
            torch.testing.assert_close(converted(other[hvd.rank()]), expected)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("affine", [True, False])
@pytest.mark.parametrize("validation_rows", [1, 2])
@pytest.mark.parametrize("place", ["before the loop", "in the step"])
def test_reentrant_checkpoint_beside_a_kept_validation_iterator_is_exact(
    hvd, place, validation_rows, affine
):
    torch.manual_seed(0)
    layers = nn.Linear(2, 6), nn.Unflatten(1, (3, 2)), nn.BatchNorm1d(3, affine=affine), nn.Tanh()
    trainer = Trainer(hvd, [hvd.size() + 1, hvd.size() - 1], nn.Sequential(*layers))
    size = validation_rows * hvd.size()
    validation = iter(hvd.wrap_loader(DataLoader(range(4 * size), size)))
    with torch.no_grad():
        next(validation)
    for whole, part in zip(trainer.batches, trainer.loader, strict=True):
        if place == "in the step":
            with torch.no_grad():
                next(validation)
        for model, rows in (trainer.original, whole), (trainer.model, part):
            model.zero_grad()
            checkpoint(model[1:], model[0](rows), use_reentrant=True).exp().mean().backward()
        trainer.assert_same_gradients()
        torch.testing.assert_close(*(list(x.buffers()) for x in (trainer.model, trainer.original)))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("data", ["training", "inner loop"])
def test_pass_without_gradients_beside_a_kept_iterator_omits_the_repeated_sample(hvd, data):
    torch.manual_seed(0)
    layers = nn.Linear(2, 6), nn.Unflatten(1, (3, 2)), nn.BatchNorm1d(3)
    size = hvd.size() - (data == "training")
    trainer, other = Trainer(hvd, [size], nn.Sequential(*layers)), torch.randn(1, 2).double()
    kept = iter(hvd.wrap_loader(DataLoader(range(2 * hvd.size()), hvd.size())))
    with torch.no_grad():
        next(kept)
    for part in trainer.loader:
        with torch.no_grad():
            for rows in [part] if data == "training" else hvd.wrap_loader(DataLoader(other)):
                trainer.model(rows)
    trainer.original(trainer.batches[0] if data == "training" else other)
    torch.testing.assert_close(*(list(x.buffers()) for x in (trainer.model, trainer.original)))


def add_gradients(model, loss):
    parameters = list(model.parameters())
    for parameter, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
        parameter.grad = gradient if parameter.grad is None else parameter.grad + gradient


@pytest.mark.ranks(2)
def test_step_after_the_loop_on_assigned_gradients_warns(hvd):
    trainer = Trainer(hvd, [hvd.size(), hvd.size() + 1])
    for part in trainer.loader:
        add_gradients(trainer.model, loss_of(trainer.model, part))
    with nullcontext() if hvd.rank() else pytest.warns(RuntimeWarning, match="it has assigned"):
        trainer.optimizer.step()


@pytest.mark.ranks(2)
def test_step_inside_the_loop_on_a_sum_of_assigned_gradients_names_synchronize(hvd):
    trainer = Trainer(hvd, [hvd.size(), hvd.size() + 1])
    batches = iter(trainer.loader)
    for _ in range(2):
        add_gradients(trainer.model, loss_of(trainer.model, next(batches)))
    with nullcontext() if hvd.rank() else pytest.warns(RuntimeWarning, match="synchronize"):
        trainer.optimizer.step()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("remedy", ["with_grad", "synchronize"])
def test_remedies_for_accumulating_assigned_gradients_are_exact_and_silent(hvd, remedy):
    trainer = Trainer(hvd, [hvd.size() + 1, 1 if remedy == "synchronize" else hvd.size()])
    for index, (whole, part) in enumerate(zip(trainer.batches, trainer.loader, strict=True)):
        add_gradients(trainer.original, loss_of(trainer.original, whole))
        loss = loss_of(trainer.model, part)
        if remedy == "with_grad":
            loss = trainer.loader.mean(loss, len(part), with_grad=True)
        add_gradients(trainer.model, loss)
        if remedy == "synchronize":
            (trainer.optimizer.step if index else trainer.optimizer.synchronize)()
    if remedy == "with_grad":
        trainer.optimizer.step()
    trainer.assert_same_gradients()
