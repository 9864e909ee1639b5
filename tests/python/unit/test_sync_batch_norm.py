"""SyncBatchNorm on the fake engine, where both ranks have the same batch."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch
from hora.errors import UsageError


@pytest.fixture
def hvd(core, hvd):
    hvd.shutdown()
    core.size = 2
    hvd.init()
    core.calls.clear()
    return hvd


VARIANTS = {
    "default": {},
    "cumulative": {"momentum": None},
    "not affine": {"affine": False},
    "no running statistics": {"track_running_stats": False},
    "double": {"dtype": torch.float64},
}


@pytest.mark.parametrize("shape", [(4, 3), (4, 3, 5), (2, 3, 4, 4), (1, 3, 2)])
@pytest.mark.parametrize("variant", VARIANTS)
def test_matches_batch_norm_over_the_global_batch(hvd, variant, shape):
    torch.manual_seed(0)
    options = VARIANTS[variant]
    synced, reference = hvd.SyncBatchNorm(3, **options), torch.nn.BatchNorm1d(3, **options)
    reference._check_input_dim = lambda _: None
    if options.get("affine", True):
        with torch.no_grad():
            for parameter in (*synced.parameters(), *reference.parameters()):
                parameter.copy_(torch.arange(1.0, 4.0))
    for _ in range(3):
        values = torch.randn(shape, dtype=options.get("dtype")) * 3 + 1000
        x, both = values.requires_grad_(), torch.cat([values, values]).detach().requires_grad_()
        result, expected = synced(x), reference(both)
        torch.testing.assert_close(result, expected[: len(values)], rtol=1e-4, atol=1e-3)
        weights = torch.randn(shape, dtype=result.dtype)
        (result * weights).sum().backward()
        (expected * torch.cat([weights, weights])).sum().backward()
        torch.testing.assert_close(x.grad, both.grad[: len(values)], rtol=1e-3, atol=1e-4)
    for actual, other in zip(synced.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(2 * actual.grad, other.grad, rtol=1e-3, atol=1e-3)
    for actual, other in zip(synced.buffers(), reference.buffers(), strict=True):
        torch.testing.assert_close(actual, other, rtol=1e-4, atol=1e-4)
    synced.eval()
    reference.eval()
    torch.testing.assert_close(synced(x), reference(x), rtol=1e-4, atol=1e-3)


def test_large_mean_keeps_its_precision(hvd):
    layer = hvd.SyncBatchNorm(1, affine=False)
    x = torch.tensor([[1e4 - 1.0], [1e4 + 1.0]])
    torch.testing.assert_close(layer(x).flatten(), torch.tensor([-1.0, 1.0]), rtol=1e-3, atol=0)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_16_bit_inputs(hvd, dtype):
    layer = hvd.SyncBatchNorm(3)
    x = torch.randn(8, 3).to(dtype).requires_grad_()
    result = layer(x)
    result.sum().backward()
    assert result.dtype == x.grad.dtype == dtype
    assert layer.weight.grad.dtype == torch.float32


def test_each_instance_has_names_of_its_own(core, hvd):
    first, second = hvd.SyncBatchNorm(2), hvd.SyncBatchNorm(2)
    x = torch.randn(4, 2, requires_grad=True)
    second(first(first(x))).sum().backward()
    stem = ["SyncBatchNorm.0", "SyncBatchNorm.0", "SyncBatchNorm.1"]
    assert core.names == [*stem, *(f"{name}.grad" for name in reversed(stem))]
    assert copy.deepcopy(first)._name == "SyncBatchNorm.0"


def test_only_training_mode_communicates(core, hvd):
    layer = hvd.SyncBatchNorm(2, track_running_stats=False).eval()
    layer(torch.randn(4, 2))
    assert core.calls == []
    with torch.no_grad():
        assert not layer.train()(torch.randn(4, 2)).requires_grad
    assert len(core.calls) == 1


def test_frozen_inputs_and_parameters(core, hvd):
    layer = hvd.SyncBatchNorm(2)
    layer(torch.randn(4, 2)).sum().backward()
    assert core.names == ["SyncBatchNorm.0"]  # no input gradient, so no allreduce
    assert layer.bias.grad.tolist() == [4, 4]


def test_invalid_use_is_rejected(core, hvd):
    layer = hvd.SyncBatchNorm(3)
    with pytest.raises(UsageError, match=r"SyncBatchNorm\(3\) needs input of shape \[N, 3, …\]"):
        layer(torch.randn(4, 2))
    with pytest.raises(UsageError, match=r"not \[3\]"):
        layer(torch.randn(3))
    core.gather = lambda rows, size: [rows * 0, rows * 0]
    with pytest.raises(ValueError, match="more than 1 value per channel over all ranks, got 0"):
        layer(torch.randn(0, 3))
    x = torch.randn(4, 3, requires_grad=True)
    core.gather = None
    (grad,) = torch.autograd.grad(layer(x).square().sum(), x, create_graph=True)
    with pytest.raises(RuntimeError, match="once_differentiable"):
        grad.sum().backward()


def test_a_group_of_one_is_plain_batch_norm(core, hvd):
    single_rank = hvd.add_process_set([0])
    core.calls.clear()
    x = torch.randn(4, 3)
    expected = torch.nn.BatchNorm1d(3)(x)
    torch.testing.assert_close(hvd.SyncBatchNorm(3, process_set=single_rank)(x), expected)
    assert core.calls == []


def test_convert(hvd):
    shared = torch.nn.BatchNorm1d(4)
    model = torch.nn.Sequential(
        torch.nn.Linear(4, 4),
        shared,
        torch.nn.Sequential(torch.nn.BatchNorm2d(2, eps=1e-3, momentum=None), torch.nn.ReLU()),
        shared,
        torch.nn.InstanceNorm1d(4),
        torch.nn.BatchNorm3d(3, affine=False, track_running_stats=False),
    )
    model[2].eval()
    before = {name: id(value) for name, value in model.state_dict(keep_vars=True).items()}
    converted = hvd.convert_sync_batchnorm(model)
    assert converted is model
    assert {n: id(v) for n, v in model.state_dict(keep_vars=True).items()} == before
    assert model[1] is model[3]
    kinds = [type(module) is hvd.SyncBatchNorm for module in model]
    assert kinds == [False, True, False, True, False, True]
    inner = model[2][0]
    assert (inner.eps, inner.momentum, inner.training) == (1e-3, None, False)
    assert (model[5].affine, model[5].running_mean) == (False, None)
    assert hvd.convert_sync_batchnorm(model)[1] is model[1]
    pair = hvd.ProcessSet([0])
    assert hvd.convert_sync_batchnorm(torch.nn.BatchNorm1d(2), pair).process_set is pair
    with pytest.raises(UsageError, match="lazy"):
        hvd.convert_sync_batchnorm(torch.nn.LazyBatchNorm1d())


class NormAndAct(torch.nn.BatchNorm2d):
    """Normalizes with the functional API, as timm's BatchNormAct2d does."""

    def __init__(self, count):
        super().__init__(count)
        self.act = torch.nn.ReLU()

    def forward(self, x):
        self.num_batches_tracked.add_(1)
        means, variances = self.running_mean, self.running_var
        x = torch.nn.functional.batch_norm(
            x, means, variances, self.weight, self.bias, self.training, self.momentum, self.eps
        )
        return self.act(x)


class NormThenAct(NormAndAct):
    """Normalizes with its base class."""

    def forward(self, x):
        return self.act(torch.nn.BatchNorm2d.forward(self, x))


class NormThenSuper(torch.nn.BatchNorm2d):
    def forward(self, x):
        return super().forward(x).relu()


@pytest.mark.parametrize("kind", [NormAndAct, NormThenAct, NormThenSuper])
def test_convert_keeps_the_forward_of_a_subclass(core, hvd, kind):
    torch.manual_seed(0)
    x = torch.randn(4, 3, 2, 2)
    plain = kind(3)
    converted = hvd.convert_sync_batchnorm(torch.nn.Sequential(copy.deepcopy(plain)))[0]
    assert isinstance(converted, hvd.SyncBatchNorm)
    assert isinstance(converted, kind)
    for one in (converted, copy.deepcopy(converted), pickle.loads(pickle.dumps(converted))):
        other = copy.deepcopy(plain)
        core.calls.clear()
        torch.testing.assert_close(one(x), other(torch.cat([x, x]))[:4])
        assert len(core.calls) == 1
        for name, value in other.state_dict().items():
            torch.testing.assert_close(one.state_dict()[name], value)
        torch.testing.assert_close(one.eval()(x), other.eval()(x))


def test_convert_keeps_hooks_and_attributes(hvd):
    seen = []
    norm = torch.nn.BatchNorm1d(3)
    norm.note = "mine"
    norm.register_buffer("extra", torch.ones(1))
    handle = norm.register_forward_hook(lambda module, *_: seen.append(module))
    model = hvd.convert_sync_batchnorm(torch.nn.Sequential(norm))
    assert type(model[0]) is hvd.SyncBatchNorm
    assert (model[0].note, model[0].extra) == ("mine", norm.extra)
    model(torch.randn(4, 3))
    assert seen == [model[0]]
    handle.remove()
    model(torch.randn(4, 3))
    assert len(seen) == 1


def test_in_a_compiled_module(hvd):
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(4, 3), hvd.SyncBatchNorm(3))
    compiled = torch.compile(copy.deepcopy(module), backend="eager")
    input = torch.randn(6, 4)
    for one in (module, compiled):
        one(input).square().sum().backward()
    torch.testing.assert_close(compiled(input), module(input))
    for synced, reference in zip(compiled.parameters(), module.parameters(), strict=True):
        torch.testing.assert_close(synced.grad, reference.grad)
