"""A divided module in the place of ``nn.DataParallel``, and under PyTorch's tracers."""

from __future__ import annotations

import copy
import io

import pytest
import torch
from torch import nn

pytestmark = [pytest.mark.once, pytest.mark.ranks(2), pytest.mark.torch_version]
needs_trace = pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="there is no TorchScript")


class Versioned(nn.Linear):
    _version = 7

    def _load_from_state_dict(self, state_dict, prefix, local_metadata, *args):
        self.loaded_version = local_metadata.get("version")
        super()._load_from_state_dict(state_dict, prefix, local_metadata, *args)


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("create", [Versioned, lambda *sizes: nn.Sequential(Versioned(*sizes))])
def test_checkpoint_of_data_parallel_loads_with_its_prefix(hvd, create, strict):
    original, model = create(4, 2), hvd.data_parallel(create(4, 2))
    checkpoint = nn.DataParallel(original).state_dict()
    keys = list(checkpoint)
    assert not any(model.load_state_dict(checkpoint, strict=strict))
    torch.testing.assert_close(model.state_dict(), original.state_dict())
    assert list(checkpoint) == keys and list(model.modules())[-1].loaded_version == 7
    model.load_state_dict(state_dict=dict(checkpoint), assign=True)


def test_parent_loads_the_checkpoint_of_a_parent_of_data_parallel(hvd):
    old = nn.Sequential(nn.Linear(2, 2), nn.DataParallel(nn.Sequential(nn.Linear(2, 2))))
    new = nn.Sequential(nn.Linear(2, 2), hvd.data_parallel(nn.Sequential(nn.Linear(2, 2))))
    new.load_state_dict(old.state_dict())
    torch.testing.assert_close(list(new.parameters()), list(old.parameters()))


def test_prefix_stays_unless_all_keys_have_it_and_none_of_the_module(hvd):
    model = hvd.data_parallel(nn.Linear(4, 2))
    mixed = {"module.weight": torch.zeros(2, 4), "bias": torch.zeros(2)}
    assert model.load_state_dict(mixed, strict=False) == (["weight"], ["module.weight"])
    assert model.load_state_dict({}, strict=False) == (["weight", "bias"], [])
    original = nn.ModuleDict({"module": nn.Linear(4, 2)})
    model = hvd.data_parallel(nn.ModuleDict({"module": nn.Linear(4, 2)}))
    model.load_state_dict(original.state_dict())
    torch.testing.assert_close(model.state_dict(), original.state_dict())


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ([], {"device_ids": [0, 1]}, "device_ids is an argument of nn.DataParallel. Remove.*-np"),
        ([[0, 1], 0], {}, "device_ids .* output_device .* Remove it"),
        ([None, None, 1], {}, "dim .* Pass in_dims=1, out_dims=1"),
        ([], {"dim": 1}, "dim .* Pass in_dims=1, out_dims=1"),
        ([], {"module": nn.Tanh()}, "module .* first argument"),
    ],
)
def test_arguments_of_data_parallel_name_their_replacements(hvd, args, kwargs, message):
    model, inputs = nn.Softmax(0), torch.randn(3, 5)
    with pytest.raises(hvd.UsageError, match=message):
        hvd.data_parallel(model, *args, **kwargs)
    found = hvd.data_parallel(model, in_dims=1, out_dims=1)(inputs)
    torch.testing.assert_close(found, nn.DataParallel(model, dim=1)(inputs))


def divided_models(hvd):
    class Centered(nn.Linear):
        @hvd.data_parallel
        def forward(self, rows):
            return super().forward(rows - hvd.batch_mean(rows.mean(0), rows.shape[0]))

    layer = hvd.data_parallel(nn.Linear(4, 2))
    return [layer, nn.Sequential(copy.deepcopy(layer), nn.Tanh()), Centered(4, 2)]


@needs_trace
@pytest.mark.filterwarnings("error::torch.jit.TracerWarning", "ignore:.*is deprecated")
def test_one_rank_alone_traces_the_undivided_function(hvd):
    rows = torch.randn(7, 4)
    for model in *divided_models(hvd), hvd.data_parallel(lambda rows: rows.sin()):
        if hvd.is_primary():
            traced = torch.jit.trace(model, torch.ones(6, 4))
            torch.jit.save(traced, io.BytesIO())
        expected = model(rows)
        if hvd.is_primary():
            torch.testing.assert_close(traced(rows), expected)


@needs_trace
def test_traced_function_is_divided_again_afterwards(hvd):
    call = hvd.data_parallel(lambda rows: torch.ones_like(rows) * rows.shape[0])
    torch.jit.trace(call, torch.ones(6))
    assert call(torch.ones(3 * hvd.size())).unique() == 3


def test_one_rank_alone_exports_the_undivided_module(hvd):
    rows = torch.randn(7, 4)
    for model in divided_models(hvd):
        expected = model(rows)
        if hvd.is_primary():
            exported = torch.export.export(model, (torch.ones(7, 4),))
            torch.testing.assert_close(exported.module()(rows), expected)


def test_strict_export_names_the_undivided_module(hvd):
    model, rows = hvd.data_parallel(nn.Linear(4, 2)), torch.randn(7, 4)
    with pytest.raises(RuntimeError, match=r"strict=False, or export model\.module"):
        torch.export.export(model, (rows,), strict=True)
    exported = torch.export.export(model.module, (rows,), strict=True)
    torch.testing.assert_close(exported.module()(rows), model(rows))


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.MultiheadAttention(4, 2, batch_first=True)

    def forward(self, rows, names):
        return self.layer(rows, rows, rows)[0], torch.full((len(rows),), len(rows))


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize("order", ["inside", "outside", "function"])
def test_compiled_model_stays_divided_and_compiles_once(hvd, order):
    def backend(graph, _inputs):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    model, graphs = Attention(), []
    if order == "outside":
        call = torch.compile(hvd.data_parallel(model), backend=backend)
    else:
        compiled = torch.compile(model, backend=backend, fullgraph=True)
        call = hvd.data_parallel(compiled if order == "inside" else lambda *x: compiled(*x)[:2])
    for step in range(3):
        rows = torch.randn(3 * hvd.size(), 5, 4)
        outputs, sizes = call(rows, [f"{step}.png"] * len(rows))
        torch.testing.assert_close(outputs, model(rows, None)[0])
        assert sizes.unique() == 3
    assert len(graphs) == 1
