"""With ``torch.compile(backend="hora")``, gradients become ready during the backward pass."""

from __future__ import annotations

import copy
import shutil

import pytest
import torch
import torch.distributed as dist
from hora.torch_patches import private_names
from support.operations.rank_values import seeded
from torch import nn

pytestmark = [
    pytest.mark.once,
    pytest.mark.extended,
    pytest.mark.torch_version,
    pytest.mark.skipif(shutil.which("g++") is None, reason="needs a C++ compiler"),
]

WIDTH = 512  # a layer has 1 MiB, and is thus one part
LAYERS = 3


class Model(nn.Module):
    """Has only matrix products, for which Inductor need not compile a kernel."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))

    def forward(self, batch):
        return self.layers(batch)


@pytest.fixture(autouse=True)
def fresh_graphs():
    torch.compiler.reset()


@pytest.fixture
def inductor_calls(monkeypatch):
    """Replaces Inductor by a function that records its settings, and returns the graph."""
    calls = []

    def compile_fx(graph, _inputs, *, config_patches, **_others):
        calls.append(config_patches)
        return graph

    monkeypatch.setattr("torch._inductor.compile_fx.compile_fx", compile_fx)
    return calls


def products_after_first_gradient(model, loss):
    def mark(_parameter):
        with torch.profiler.record_function("gradient"):
            pass

    hooks = [each.register_post_accumulate_grad_hook(mark) for each in model.parameters()]
    with torch.profiler.profile() as profile:
        loss.backward()
    for hook in hooks:
        hook.remove()
    names = [event.name for event in sorted(profile.events(), key=lambda x: x.time_range.start)]
    return names[names.index("gradient") :].count("aten::mm")


def test_products_follow_the_first_gradient_and_the_step_equals_one_process(hvd):
    model = Model()
    reference = copy.deepcopy(model)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), overlap=True)
    compiled = torch.compile(model, backend="hora", fullgraph=True)
    for batch_size in (4, 6, 3):  # the second size makes the graph dynamic
        batches = torch.randn(hvd.size(), batch_size, WIDTH, generator=seeded(batch_size))
        optimizer.zero_grad()
        loss = compiled(batches[hvd.rank()]).square().mean()
        assert products_after_first_gradient(model, loss) >= LAYERS
        optimizer.step()
        reference.zero_grad()
        reference(batches).square().mean().backward()
        torch.optim.SGD(reference.parameters(), lr=0.1).step()
    torch.testing.assert_close(model.state_dict(), reference.state_dict())


@pytest.mark.parametrize(
    ("arguments", "setting"),
    [
        ({"mode": "max-autotune-no-cudagraphs"}, "max_autotune"),
        ({"options": {"cpp-wrapper": True}}, "cpp_wrapper"),
    ],
)
def test_every_part_gets_the_mode_or_the_options(inductor_calls, arguments, setting):
    torch.compile(Model(), backend="hora", **arguments)(torch.ones(2, WIDTH))
    assert [settings[setting] for settings in inductor_calls] == [True] * LAYERS


def test_graph_without_a_backward_pass_is_not_split(inductor_calls):
    with torch.no_grad():
        torch.compile(Model(), backend="hora")(torch.ones(2, WIDTH))
    assert len(inductor_calls) == 1


@pytest.mark.usefixtures("hvd")
def test_graph_inside_ddp_is_split_only_by_pytorch(inductor_calls):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        ddp = nn.parallel.DistributedDataParallel(Model())
        torch.compile(ddp, backend="hora")(torch.ones(2, WIDTH)).sum().backward()
    finally:
        dist.destroy_process_group()
    assert len(inductor_calls) == 2  # DDP's first bucket, and the rest


def test_missing_private_name_is_reported(monkeypatch):
    monkeypatch.setitem(private_names.NAMES, "compile", {"torch": "_removed_name"})
    with pytest.raises(Exception, match=r'lacks torch\._removed_name, which backend="hora" needs'):
        torch.compile(Model(), backend="hora")(torch.ones(2, WIDTH))
