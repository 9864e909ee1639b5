"""``backend="hora"`` computes the gradients of the uncompiled model, split or whole."""

from __future__ import annotations

import shutil

import pytest
import torch
from hora.torch import compile_backend
from support.operations.rank_values import seeded
from torch import nn

pytestmark = [pytest.mark.extended, pytest.mark.torch_version]

WIDTH = 512  # a layer has 1 MiB, and is thus one part


class Model(nn.Module):
    def __init__(self, function):
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b, self.c, self.d = (nn.Linear(WIDTH, WIDTH) for _ in range(4))
        self.norm = nn.BatchNorm1d(WIDTH)
        self.register_buffer("queue", torch.eye(WIDTH))
        self.function = function

    def forward(self, x, rate):
        return self.function(self, x, rate)


@pytest.fixture
def without_kernels(monkeypatch):
    """Runs Inductor up to the generation of code, which would take seconds for each part."""
    from functorch.compile import make_boxed_func
    from torch._inductor.compile_fx import compile_fx

    def compile_without_kernels(*args, **options):
        options["inner_compile"] = lambda graph, *_, **__: make_boxed_func(graph.forward)
        return compile_fx(*args, **options)

    monkeypatch.setattr("torch._inductor.compile_fx.compile_fx", compile_without_kernels)
    monkeypatch.setattr(compile_backend, "_has_warned", False)
    with torch._functorch.config.patch(enable_autograd_cache=False):
        yield


def gradients(function, calls, backend=None, retains_graph=False):
    torch.compiler.reset()
    model = Model(function)
    compiled = torch.compile(model, backend=backend, fullgraph=True) if backend else model
    for step, (size, rate) in enumerate(calls):
        output = compiled(torch.randn(size, WIDTH, generator=seeded(step)), rate)
        output = output[0] if isinstance(output, tuple) else output
        output.square().mean().backward(retain_graph=retains_graph and step > 0)
    return {name: each.grad for name, each in model.named_parameters()}


def keeps_shape(model, x, _rate):
    shape = x.shape
    return model.b(model.a(x)).view(shape)


def drops_layers(model, x, rate):
    for layer in (model.a, model.b):
        x = x + layer(x) * x.new_empty(len(x), 1).bernoulli_(1 - rate)
    return x


def scales(model, x, rate):
    return model.b(model.a(x)) * rate


def updates_queue(model, x, _rate):
    y = model.b(model.a(x) @ model.queue.clone())
    model.queue[:2] = y[:2].detach()
    return y


def modifies_cloned_activation(model, x, _rate):
    y = model.a(x)
    y += model.b(y.clone().sin())
    return y


def modifies_unsaved_tensors(model, x, _rate):
    y = model.norm(model.a(x))
    y += model.norm(model.b(y.tanh()))
    return y


@pytest.mark.usefixtures("without_kernels")
@pytest.mark.parametrize(
    ("function", "calls", "warnings"),
    [
        (keeps_shape, [(4, 0), (3, 0)], 1),
        (drops_layers, [(4, 1e-9), (4, 2e-9)], 1),
        (scales, [(4, 0.5), (4, 0.25)], 0),
        (scales, [(4, 1 / step) for step in range(2, 12)], 1),
        (updates_queue, [(4, 0), (4, 0), (3, 0)], 0),
        (modifies_cloned_activation, [(4, 0), (3, 0)], 1),
        (modifies_unsaved_tensors, [(16, 0)], 0),
    ],
)
def test_graph_is_split_or_compiled_whole_with_one_warning(function, calls, warnings, capsys):
    torch.testing.assert_close(gradients(function, calls, "hora"), gradients(function, calls))
    messages = capsys.readouterr().err
    assert messages.count("has no overlap") == warnings, messages


@pytest.mark.usefixtures("without_kernels")
def test_later_backward_pass_may_retain_the_graph():
    calls = [(4, 1), (4, 1)]
    actual = gradients(scales, calls, "hora", retains_graph=True)
    torch.testing.assert_close(actual, gradients(scales, calls))


@pytest.mark.usefixtures("without_kernels")
def test_error_of_the_whole_graph_is_raised_without_a_warning(monkeypatch, capsys):
    monkeypatch.setattr("torch._inductor.compile_fx.compile_fx", lambda *_, **__: 1 / 0)
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        gradients(scales, [(4, 1)], "hora")
    assert "has no overlap" not in capsys.readouterr().err


def has_unused_head(model, x, _rate):
    x = model.a(x).tanh()
    features = x * model.c(model.b(x).relu()).sigmoid()
    return features, nn.functional.gelu(model.d(features))


def split_with_donated_buffers(graph, inputs):
    """Compiles as hora 0.5 did."""
    from torch._dynamo.backends.distributed import DDPOptimizer
    from torch._inductor.compile_fx import compile_fx

    return DDPOptimizer(1 << 20, compile_fx, 1 << 20).compile_fn(graph, inputs)


@pytest.mark.skipif(shutil.which("g++") is None, reason="needs a C++ compiler")
@pytest.mark.timeout(600)  # with an empty cache, Inductor builds its headers and all kernels
def test_unused_last_part_gives_right_gradients_despite_wrong_code_in_the_cache():
    from torch._inductor import config

    calls = [(4, 0)]
    with config.patch({"fx_graph_cache": True, "cpp.vec_isa_ok": False}):  # builds faster
        gradients(has_unused_head, calls, split_with_donated_buffers)
        actual = gradients(has_unused_head, calls, "hora")
    torch.testing.assert_close(actual, gradients(has_unused_head, calls), atol=1e-8, rtol=1e-3)
