"""SyncBatchNorm, compared with one process that has all data."""

from __future__ import annotations

import copy
import functools
import logging
import pickle
import types
import warnings
from contextlib import ExitStack

import pytest
import torch
from hora.errors import UsageError


@pytest.mark.depends_on_size
@pytest.mark.parametrize("uneven", [False, True])
@pytest.mark.parametrize("affine", [False, True])
def test_sync_batch_norm(hvd, affine, uneven):
    torch.manual_seed(7)
    sizes = [r + 2 if uneven else 4 for r in range(hvd.size())]
    global_batch = (torch.randn(sum(sizes), 3, 5) * 2 + 50).requires_grad_()
    weights = torch.randn_like(global_batch)
    local_rows = slice(sum(sizes[: hvd.rank()]), sum(sizes[: hvd.rank() + 1]))
    x = global_batch.detach()[local_rows].requires_grad_()
    reference = torch.nn.BatchNorm1d(3, affine=affine)
    model = hvd.convert_sync_batchnorm(
        torch.nn.ModuleList([torch.nn.BatchNorm1d(3, affine=affine) for _ in range(2)])
    )
    for layer in model:  # two instances in one group
        expected = reference(global_batch)
        result = layer(x)
        torch.testing.assert_close(result, expected[local_rows], rtol=1e-5, atol=1e-5)
        global_batch.grad = x.grad = None
        (expected * weights).sum().backward()
        (result * weights[local_rows]).sum().backward()
        torch.testing.assert_close(x.grad, global_batch.grad[local_rows], rtol=1e-5, atol=1e-5)
        for own, whole in zip(layer.parameters(), reference.parameters(), strict=True):
            total = hvd.allreduce(own.grad, op=hvd.Sum)
            torch.testing.assert_close(total, whole.grad, rtol=1e-4, atol=1e-4)
            whole.grad = None
        for own, whole in zip(layer.buffers(), reference.buffers(), strict=True):
            torch.testing.assert_close(own, whole, rtol=1e-5, atol=1e-5)
        reference.reset_running_stats()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("missing", ["weight", "bias"])
def test_sync_batch_norm_with_one_parameter(hvd, missing):
    layer = hvd.SyncBatchNorm(3)
    reference = torch.nn.BatchNorm1d(3)
    batch = torch.arange(12.0).reshape(4, 3).sin()
    for module, inputs in ((layer, batch), (reference, batch.repeat(hvd.size(), 1))):
        setattr(module, missing, None)
        module(inputs).exp().mean().backward()
    (own,) = layer.parameters()
    (expected,) = reference.parameters()
    torch.testing.assert_close(own.grad, expected.grad)


def _hooked(layer):
    """Wraps forward as accelerate's add_hook_to_module does."""
    layer._old_forward = layer.forward

    def forward(module, *args):
        return module._old_forward(*args)

    layer.forward = functools.update_wrapper(functools.partial(forward, layer), layer._old_forward)


def _replaced(layer):
    def forward(self, x):
        return torch.nn.BatchNorm1d.forward(self, x.clone())

    layer.forward = types.MethodType(forward, layer)


@pytest.mark.parametrize("change", [_hooked, _replaced, lambda one: one.compile(backend="eager")])
def test_sync_batch_norm_with_a_custom_forward(hvd, change):
    layer = torch.nn.BatchNorm1d(3)
    change(layer)
    layer = hvd.convert_sync_batchnorm(layer)
    global_batch = torch.arange(12.0 * hvd.size()).reshape(-1, 3).sin()
    reference = torch.nn.BatchNorm1d(3)
    expected = reference(global_batch)
    local_rows = slice(4 * hvd.rank(), 4 * hvd.rank() + 4)
    torch.testing.assert_close(
        layer(global_batch[local_rows]), expected[local_rows], rtol=1e-5, atol=1e-5
    )
    torch.testing.assert_close(layer.running_mean, reference.running_mean)
    layer.eval()
    reference.eval()
    torch.testing.assert_close(layer(global_batch), reference(global_batch), rtol=1e-5, atol=1e-5)


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_sync_batch_norm_with_an_empty_batch_on_one_rank(hvd):
    x = torch.randn(0 if hvd.rank() == 0 else 6, 2, requires_grad=True)
    layer = hvd.SyncBatchNorm(2)
    layer(x).sum().backward()
    assert x.grad.shape == x.shape
    assert layer.num_batches_tracked.item() == 1


@pytest.mark.parametrize("momentum", [0.1, None])
def test_empty_batches_on_all_ranks_leave_the_statistics_unchanged(hvd, momentum):
    reference = torch.nn.BatchNorm1d(2, momentum=momentum)
    layer = hvd.convert_sync_batchnorm(copy.deepcopy(reference))
    results = []
    for each in layer, reference:
        x = torch.empty(0, 2, 3, requires_grad=True)
        (output := each(x)).sum().backward()
        results.append([output, x.grad, each.weight.grad, each.bias.grad, *each.buffers()])
    torch.testing.assert_close(*results)


# --- With the same batch on every rank ---


VARIANTS = {
    "default": {},
    "cumulative": {"momentum": None},
    "not affine": {"affine": False},
    "no running statistics": {"track_running_stats": False},
    "double": {"dtype": torch.float64},
}


@pytest.mark.once
@pytest.mark.parametrize("shape", [(4, 3), (4, 3, 5), (2, 3, 4, 4), (1, 3, 2)])
@pytest.mark.parametrize("variant", VARIANTS)
def test_matches_batch_norm_over_the_global_batch(hvd, variant, shape):
    torch.manual_seed(0)
    n = hvd.size()
    options = VARIANTS[variant]
    synced = hvd.SyncBatchNorm(3, **options)
    reference = torch.nn.BatchNorm1d(3, **options)
    reference._check_input_dim = lambda _: None
    if options.get("affine", True):
        with torch.no_grad():
            for parameter in (*synced.parameters(), *reference.parameters()):
                parameter.copy_(torch.arange(1.0, 4.0))
    for _ in range(3):
        values = torch.randn(shape, dtype=options.get("dtype")) * 3 + 1000
        x = values.requires_grad_()
        both = torch.cat([values] * n).detach().requires_grad_()
        result = synced(x)
        expected = reference(both)
        torch.testing.assert_close(result, expected[: len(values)], rtol=1e-4, atol=1e-3)
        weights = torch.randn(shape, dtype=result.dtype)
        (result * weights).sum().backward()
        (expected * torch.cat([weights] * n)).sum().backward()
        torch.testing.assert_close(x.grad, both.grad[: len(values)], rtol=1e-3, atol=1e-4)
    for actual, other in zip(synced.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(n * actual.grad, other.grad, rtol=1e-3, atol=1e-3)
    for actual, other in zip(synced.buffers(), reference.buffers(), strict=True):
        torch.testing.assert_close(actual, other, rtol=1e-4, atol=1e-4)
    synced.eval()
    reference.eval()
    torch.testing.assert_close(synced(x), reference(x), rtol=1e-4, atol=1e-3)


@pytest.mark.once
def test_large_mean_keeps_its_precision(hvd):
    layer = hvd.SyncBatchNorm(1, affine=False)
    x = torch.tensor([[1e4 - 1.0], [1e4 + 1.0]])
    torch.testing.assert_close(layer(x).flatten(), torch.tensor([-1.0, 1.0]), rtol=1e-3, atol=0)


@pytest.mark.once
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_16_bit_inputs(hvd, dtype):
    layer = hvd.SyncBatchNorm(3)
    x = torch.randn(8, 3).to(dtype).requires_grad_()
    result = layer(x)
    result.sum().backward()
    assert result.dtype == x.grad.dtype == dtype
    assert layer.weight.grad.dtype == torch.float32


def test_each_instance_has_names_of_its_own(engine, hvd):
    first, second = hvd.SyncBatchNorm(2), hvd.SyncBatchNorm(2)
    x = torch.randn(4, 2, requires_grad=True)
    second(first(first(x))).sum().backward()
    stem = ["SyncBatchNorm.0", "SyncBatchNorm.0", "SyncBatchNorm.1"]
    assert engine.names == [*stem, *(f"{name}.grad" for name in reversed(stem))]
    assert copy.deepcopy(first)._name == "SyncBatchNorm.0"


def test_only_training_mode_communicates_outside_calls_and_loaders(engine, hvd):
    layer = hvd.SyncBatchNorm(2, track_running_stats=False).eval()
    layer(torch.randn(4, 2))
    assert engine.calls == []
    with torch.no_grad():
        assert not layer.train()(torch.randn(4, 2)).requires_grad
    assert len(engine.calls) == 1


def test_frozen_inputs_and_parameters(engine, hvd):
    layer = hvd.SyncBatchNorm(2)
    layer(torch.randn(4, 2)).sum().backward()
    assert engine.names == ["SyncBatchNorm.0"]  # no input gradient, so no allreduce
    assert layer.bias.grad.tolist() == [4, 4]


@pytest.mark.once
def test_invalid_use_is_rejected(hvd):
    layer = hvd.SyncBatchNorm(3)
    with pytest.raises(UsageError, match=r"SyncBatchNorm\(3\) needs input of shape \[N, 3, …\]"):
        layer(torch.randn(4, 2))
    with pytest.raises(UsageError, match=r"not \[3\]"):
        layer(torch.randn(3))
    with pytest.raises(ValueError, match="more than 1 value per channel over all ranks, got 1"):
        layer(torch.randn(int(hvd.rank() == 0), 3))
    x = torch.randn(4, 3, requires_grad=True)
    (grad,) = torch.autograd.grad(layer(x).square().sum(), x, create_graph=True)
    with pytest.raises(hvd.UsageError, match=r"SyncBatchNorm: .* second derivative"):
        grad.sum().backward()


def test_a_group_of_one_is_plain_batch_norm(engine, hvd):
    single_rank = [hvd.add_process_set([rank]) for rank in range(hvd.size())][hvd.rank()]
    engine.calls.clear()
    x = torch.randn(4, 3)
    expected = torch.nn.BatchNorm1d(3)(x)
    torch.testing.assert_close(hvd.SyncBatchNorm(3, process_set=single_rank)(x), expected)
    assert engine.calls == []


@pytest.mark.once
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
    kinds = [isinstance(module, hvd.SyncBatchNorm) for module in model]
    assert kinds == [False, True, False, True, False, True]
    inner = model[2][0]
    assert (inner.eps, inner.momentum, inner.training) == (1e-3, None, False)
    assert (model[5].affine, model[5].running_mean) == (False, None)
    assert hvd.convert_sync_batchnorm(model)[1] is model[1]
    pair = hvd.ProcessSet([0])
    assert hvd.convert_sync_batchnorm(torch.nn.BatchNorm1d(2), pair).process_set is pair
    with pytest.raises(UsageError, match="lazy"):
        hvd.convert_sync_batchnorm(torch.nn.LazyBatchNorm1d())


@pytest.mark.once
@pytest.mark.parametrize("name", ["BatchNorm1d", "BatchNorm2d", "BatchNorm3d", "SyncBatchNorm"])
def test_converted_layer_is_the_same_object_and_an_instance_of_its_class(hvd, name):
    kind = getattr(torch.nn, name)
    layer = kind(3)
    assert hvd.convert_sync_batchnorm(torch.nn.Sequential(layer))[0] is layer
    for each in layer, copy.deepcopy(layer), pickle.loads(pickle.dumps(layer)):
        assert isinstance(each, kind) and isinstance(each, hvd.SyncBatchNorm)
        each(torch.full((2, 3), float(hvd.rank())))
        torch.testing.assert_close(each.running_mean, torch.full([3], 0.05 * (hvd.size() - 1)))
        each.reset_running_stats()


def test_layer_synchronizes_after_the_removal_of_a_hook(hvd):
    layer = torch.nn.BatchNorm1d(1, momentum=1.0)
    _hooked(layer)
    layer = hvd.convert_sync_batchnorm(layer)
    layer.forward = layer._old_forward
    layer(torch.full((2, 1), float(hvd.rank())))
    assert layer.running_mean.item() == (hvd.size() - 1) / 2


class NormAndAct(torch.nn.BatchNorm2d):
    """Normalizes with the functional API, as timm's BatchNormAct2d does."""

    def __init__(self, count):
        super().__init__(count)
        self.act = torch.nn.ReLU()

    def forward(self, x):
        self.num_batches_tracked.add_(1)
        means = self.running_mean
        variances = self.running_var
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
def test_convert_keeps_the_forward_of_a_subclass(engine, hvd, kind):
    torch.manual_seed(0)
    x = torch.randn(4, 3, 2, 2)
    plain = kind(3)
    converted = hvd.convert_sync_batchnorm(torch.nn.Sequential(copy.deepcopy(plain)))[0]
    assert isinstance(converted, hvd.SyncBatchNorm)
    assert isinstance(converted, kind)
    for one in (converted, copy.deepcopy(converted), pickle.loads(pickle.dumps(converted))):
        other = copy.deepcopy(plain)
        engine.calls.clear()
        torch.testing.assert_close(one(x), other(torch.cat([x] * hvd.size()))[:4])
        assert len(engine.calls) == 1
        for name, value in other.state_dict().items():
            torch.testing.assert_close(one.state_dict()[name], value)
        torch.testing.assert_close(one.eval()(x), other.eval()(x))


@pytest.mark.once
def test_convert_keeps_hooks_and_attributes(hvd):
    seen = []
    norm = torch.nn.BatchNorm1d(3)
    norm.note = "mine"
    norm.register_buffer("extra", torch.ones(1))
    handle = norm.register_forward_hook(lambda module, *_: seen.append(module))
    model = hvd.convert_sync_batchnorm(torch.nn.Sequential(norm))
    assert isinstance(model[0], hvd.SyncBatchNorm)
    assert (model[0].note, model[0].extra) == ("mine", norm.extra)
    model(torch.randn(4, 3))
    assert seen == [model[0]]
    handle.remove()
    model(torch.randn(4, 3))
    assert len(seen) == 1


@pytest.mark.once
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


@pytest.mark.depends_on_size
@pytest.mark.torch_version
def test_compilation_gives_no_warning_and_breaks_the_graph_only_to_communicate(hvd, caplog):
    model = torch.nn.Sequential()
    for width in range(2, 14):  # more shapes than Dynamo compiles for one function
        kind = NormThenSuper if width % 4 == 0 else torch.nn.BatchNorm2d
        model.extend([torch.nn.Conv2d(width, width + 1, 1), kind(width + 1)])
    hvd.convert_sync_batchnorm(model)
    graphs = []
    compiled = torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph.forward)
    logger = logging.getLogger("torch._dynamo")  # it does not propagate its records
    for is_training in False, True:
        torch.compiler.reset()
        graphs.clear()
        with warnings.catch_warnings(record=True) as caught, ExitStack() as stack:
            warnings.simplefilter("always")
            logger.addHandler(caplog.handler)
            stack.callback(logger.removeHandler, caplog.handler)
            compiled.train(is_training)(torch.randn(4, 2, 2, 2)).sum().backward()
        assert not [str(each.message) for each in caught if "hora" in str(each.message)]
        assert not [each for each in caplog.messages if "hora" in each]
        assert len(graphs) == 1 or (is_training and hvd.size() > 1)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("case", ["unconverted", "converted later", "frozen later"])
def test_wrap_optimizer_warns_once_about_pytorchs_layer_without_a_group(
    hvd, case, recwarn, monkeypatch
):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.SyncBatchNorm(3))
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    if case == "converted later":
        model = hvd.convert_sync_batchnorm(model)
    model[1].train(case != "frozen later")
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.randn(4, 3)).square().sum().backward()
        optimizer.step()
    messages = [str(each.message) for each in recwarn if each.category is RuntimeWarning]
    assert len(messages) == (case == "unconverted")
    for message in messages:
        assert "'1' is a torch.nn.SyncBatchNorm" in message
        assert "hvd.convert_sync_batchnorm(model)" in message
