"""A local gradient belongs to the script, and its reduction changes no other tensor."""

from __future__ import annotations

import copy
import math

import pytest
import torch
from hora.errors import UsageError
from support.operations.rank_values import seeded
from support.training.small_model import small_loss, small_model, wrapped
from torch import nn
from torch.nn.utils import prune

pytestmark = [pytest.mark.ranks(2), pytest.mark.torch_version]
on_cpu = pytest.mark.cpu_only("GPU gradients are reduced in place")


class Tagger(nn.Module):
    """With one sample, the gradients of both tables are views of a buffer of the backward pass."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Linear(4, 8)
        self.tables = nn.ParameterList([torch.randn(3, 8) for _ in range(2)])

    def forward(self, x):
        return (self.embed(x) + self.tables[0][None] + self.tables[1][None]).tanh().mean()


@pytest.mark.parametrize("is_weighted", [False, True])
@pytest.mark.parametrize(
    "options",
    [{}, {"overlap": False}, {"gradient_as_bucket_view": True}, {"step_in_backward": True}],
    ids=str,
)
def test_gradients_that_share_memory_match_one_process(hvd, monkeypatch, options, is_weighted):
    monkeypatch.setattr("hora.torch.optimizer.in_backward._BUCKET_BYTES", 1)
    torch.manual_seed(0)
    model = Tagger()
    alone = copy.deepcopy(model)
    optimizer = wrapped(hvd, model, op=hvd.Average if is_weighted else hvd.Sum, **options)
    reference = torch.optim.SGD(alone.parameters(), lr=1.0)
    weights = range(2, hvd.size() + 2)
    for step in range(3):
        samples = torch.randn(hvd.size(), 1, 3, 4, generator=seeded(step))
        optimizer.zero_grad()
        if is_weighted:
            optimizer.set_weight(weights[hvd.rank()])
        model(samples[hvd.rank()]).backward()
        optimizer.step()
        reference.zero_grad()
        factors = [weight / sum(weights) if is_weighted else 1 for weight in weights]
        sum(f * alone(x) for f, x in zip(factors, samples, strict=True)).backward()
        reference.step()
    torch.testing.assert_close(model.state_dict(), alone.state_dict())


@pytest.mark.parametrize("overlap", [False, True])
def test_flat_buffer_of_the_script_receives_the_result(hvd, overlap):
    model = nn.ParameterList([torch.zeros(1 << 15) for _ in range(2)])
    flat = torch.zeros(2, 1 << 15)
    model[0].grad = flat[0]
    model[1].grad = flat[1]
    optimizer = wrapped(hvd, model, op=hvd.Sum, overlap=overlap)
    for _ in range(2):
        flat.zero_()
        (model[0] + model[1]).sum().backward()
        optimizer.step()
        assert flat.unique().tolist() == [hvd.size()]


def test_operation_that_keeps_the_reduced_values_is_no_change(hvd):
    weight = nn.Parameter(torch.zeros(4))
    optimizer = wrapped(hvd, nn.ParameterList([weight]), op=hvd.Sum)
    for max_norm in (math.inf, 0.5):
        optimizer.zero_grad()
        weight.sum().backward()
        optimizer.synchronize()
        if hvd.rank() == 0:
            nn.utils.clip_grad_norm_(weight, max_norm)
        with optimizer.skip_synchronize():
            if max_norm == math.inf:
                optimizer.step()
            else:
                with pytest.raises(UsageError, match="in different ways"):
                    optimizer.step()
    assert weight.tolist() == [-hvd.size()] * 4


@pytest.mark.usefixtures("racing_script")
def test_clipping_error_names_step_in_backward(hvd):
    model = small_model()
    optimizer = wrapped(hvd, model, step_in_backward=True)
    small_loss(model).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    with pytest.raises(UsageError, match=r"step_in_backward=True .* Remove that option"):
        optimizer.step()


@on_cpu
@pytest.mark.filterwarnings("ignore:.*changed after backward")
@pytest.mark.parametrize("overlap", [False, True])
def test_optimizer_that_applies_local_gradients_is_rejected(hvd, overlap):
    class Fused(torch.optim.SGD):
        def fused_backward(self, loss):
            loss.backward()
            self.step()
            self.zero_grad()

    model = small_model()
    optimizer = hvd.DistributedOptimizer(Fused(model.parameters()), overlap=overlap)
    with pytest.raises(UsageError, match="all gradients were freed before their reduction"):
        optimizer.fused_backward(small_loss(model))
    optimizer.synchronize()


def test_optimizer_that_frees_gradients_in_its_own_hooks_is_rejected(hvd):
    class InHooks(torch.optim.SGD):
        def fused_backward(self, loss):
            loss.backward()

    model = small_model()
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda each: setattr(each, "grad", None))
    optimizer = hvd.DistributedOptimizer(InHooks(model.parameters()), overlap=False)
    with pytest.raises(UsageError, match="all gradients were freed before their reduction"):
        optimizer.fused_backward(small_loss(model))


@pytest.mark.parametrize("overlap", [False, True])
def test_gradients_of_two_optimizers_may_share_memory(hvd, overlap):
    first, second = (nn.ParameterList([torch.zeros(4)]) for _ in range(2))
    optimizers = [wrapped(hvd, each, op=hvd.Sum, overlap=overlap) for each in (first, second)]
    (first[0][None] + second[0][None]).exp().sum().backward()
    for optimizer in optimizers:
        optimizer.step()
    assert first[0].tolist() == second[0].tolist() == [-hvd.size()] * 4


@on_cpu
@pytest.mark.parametrize("has_codec", [False, True])
def test_restore_discards_a_gradient_that_only_one_rank_has_sent(hvd, has_codec):
    model = nn.ParameterList([torch.zeros(2, 2) for _ in range(2)])
    codec = hvd.OneBit(min_numel=1, inside_hosts=True) if has_codec else None
    optimizer = wrapped(hvd, model, op=hvd.Sum, compression=codec)
    state = hvd.elastic.TorchState(model, optimizer)
    state.save()
    (sum(model[: 2 if hvd.rank() == 0 else 1]).sum() * math.nan).backward()
    state.restore()
    for _ in range(2):
        optimizer.zero_grad()
        sum(model).sum().backward()
        optimizer.step()
    assert torch.cat([*model]).unique().tolist() == [-2 * hvd.size()]


@on_cpu
def test_step_after_a_join_includes_an_earlier_backward_pass(hvd):
    model = nn.ParameterList([torch.zeros(2)])
    optimizer = wrapped(hvd, model)
    if hvd.rank() == 0:
        (model[0].sum() * hvd.size()).backward()
    hvd.join()
    optimizer.step()
    assert model[0].tolist() == [-1, -1]


@on_cpu
@pytest.mark.parametrize("groups", [None, 1])
def test_script_may_make_a_sparse_gradient_dense(hvd, groups):
    table = nn.Embedding.from_pretrained(torch.zeros(2, 1), freeze=False, sparse=True)
    table.bias = nn.Parameter(torch.zeros(1))
    optimizer = wrapped(hvd, table, op=hvd.Sum, groups=groups)

    def step(row, has_data):
        optimizer.zero_grad()
        if has_data:
            (table(torch.tensor([row])) + table.bias).backward()
            table.weight.grad = table.weight.grad.to_dense()
        optimizer.step()

    with pytest.warns(match="changed after backward"):
        step(0, has_data=True)
    step(1, has_data=hvd.rank() == 0)
    assert table.weight.flatten().tolist() == [-hvd.size(), -1]


def test_rebinding_data_does_not_disturb_the_view(hvd):
    weight = nn.Parameter(torch.zeros(4))
    model = nn.ParameterList([weight])
    optimizer = wrapped(hvd, model, op=hvd.Sum, gradient_as_bucket_view=True, overlap=False)
    for factor in (2, 3):
        optimizer.zero_grad()
        weight.sum().backward()
        weight.grad.data = weight.grad.data * factor
        optimizer.step()
    assert weight.tolist() == [-5 * hvd.size()] * 4


@on_cpu
@pytest.mark.parametrize("overlap", [False, True])
def test_clipping_local_gradients_applies_and_warns_once(hvd, recwarn, overlap):
    weight = nn.Parameter(torch.zeros(4))
    optimizer = wrapped(hvd, nn.ParameterList([weight]), op=hvd.Sum, overlap=overlap)
    for _ in range(2):
        optimizer.zero_grad()
        (5 * weight.sum()).backward()
        nn.utils.clip_grad_value_(weight, 1.0)
        optimizer.step()
    assert weight.tolist() == [-2 * hvd.size()] * 4
    (warning,) = recwarn
    assert "call optimizer.synchronize() first" in str(warning.message)


@on_cpu
@pytest.mark.parametrize("sparse_as_dense", [False, True])
def test_change_to_a_sparse_gradient_is_applied(hvd, sparse_as_dense):
    """In the second step, only rank 0 has a gradient."""
    table = nn.Embedding.from_pretrained(torch.zeros(3, 2), freeze=False, sparse=True)
    optimizer = wrapped(hvd, table, op=hvd.Sum, sparse_as_dense=sparse_as_dense)
    for row in range(2):
        optimizer.zero_grad()
        if row == 0 or hvd.rank() == 0:
            (table(torch.tensor([row])) * torch.ones(2)).sum().backward()
            table.weight.grad._values().numpy()[:] = 3
        optimizer.step()
    assert table.weight[:, 0].tolist() == [-3 * hvd.size(), -3, 0]


@on_cpu
@pytest.mark.parametrize("overlap", [False, True])
def test_mask_from_after_the_backward_pass_is_applied(hvd, overlap):
    layer = nn.Linear(2, 1, bias=False)
    nn.init.zeros_(layer.weight)
    optimizer = wrapped(hvd, layer, pruned=layer, overlap=overlap)
    if hvd.rank() == 0:
        layer(torch.full((2,), float(hvd.size()))).backward()
    prune.custom_from_mask(layer, "weight", torch.tensor([[1, 0]]))
    optimizer.step()
    assert layer.weight_orig.tolist() == [[-1, 0]]


@on_cpu
@pytest.mark.parametrize("in_hook", [False, True])
def test_script_may_reallocate_the_storage_of_a_large_gradient(hvd, in_hook):
    """The allocator unmaps memory of this size, so a late copy would crash."""
    weight = nn.Parameter(torch.zeros(9 << 20))
    optimizer = wrapped(hvd, nn.ParameterList([weight]), op=hvd.Sum)

    def reallocate(parameter):
        storage = parameter.grad.untyped_storage()
        storage.resize_(0).resize_(2 * parameter.nbytes)
        parameter.grad.data.fill_(2)

    if in_hook:
        weight.register_post_accumulate_grad_hook(reallocate)
    weight.sum().backward()
    if not in_hook:
        reallocate(weight)
    optimizer.step()
    assert weight.min() == weight.max() == -2 * hvd.size()


@on_cpu
def test_gradient_that_survives_a_step_keeps_its_address(hvd):
    weight = nn.Parameter(torch.zeros(1 << 15))
    optimizer = wrapped(hvd, nn.ParameterList([weight]), op=hvd.Sum)
    addresses = set()
    for _ in range(4):
        optimizer.zero_grad(set_to_none=False)
        weight.sum().backward()
        addresses.add(weight.grad.data_ptr())
        optimizer.step()
        addresses.add(weight.grad.data_ptr())
    assert len(addresses) == 1
    assert weight.unique().tolist() == [-4 * hvd.size()]
