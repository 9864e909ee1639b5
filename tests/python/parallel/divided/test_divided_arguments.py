"""The arguments that ``data_parallel`` cannot divide as given, and the memory of their checks."""

from __future__ import annotations

import copy
import ctypes
import math
import os
import pickle
import random
import re
import warnings
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import hora.torch as hvd_api
import numpy
import pytest
import torch
from hora.torch.divided.results.small_batches import SmallBatches
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
]

traces_subclasses = pytest.mark.skipif(
    torch.__version__ < "2.13", reason="Dynamo traces only some methods of a subclass of list"
)

LENGTHS = [7, 6, 5, 5, 3, 2, 1]
NAMES = [f"data/{each}.png" for each in "abcdefg"]


# --- lists with one item per row ------------------------------------------------------------------


def last_steps(rows, lengths):
    return torch.stack([row[length - 1] for row, length in zip(rows, lengths, strict=False)])


READS = {
    "zip": (LENGTHS, last_steps),
    "index": (LENGTHS, lambda x, y: torch.stack([x[i] * y[i] for i in range(len(x))])),
    "tensor": (LENGTHS, lambda x, y: x * torch.tensor(y)[:, None]),
    "tensor of items": (LENGTHS, lambda x, y: x * torch.tensor([each for each in y])[:, None]),
    "array": (LENGTHS, lambda x, y: numpy.asarray(y)),
    "gather": (LENGTHS, lambda x, y: x[torch.arange(len(x)), numpy.array(y) - 1]),
    "len": (LENGTHS, lambda x, y: x.view(len(y), -1)),
    "pack": (LENGTHS, lambda x, y: torch.tensor(y) * len(pack_padded_sequence(x, y, True))),
    "NumPy numbers": (list(numpy.array(LENGTHS)), last_steps),
    "single numbers": (list(torch.tensor(LENGTHS)), last_steps),
    "key": (NAMES, lambda x, y: torch.tensor([dict.fromkeys(NAMES, 1)[each] for each in y])),
    "text": (NAMES, lambda x, y: numpy.array([each.upper() for each in y])),
    "join": (NAMES, lambda x, y: numpy.array(",".join(y).split(","))),
    "path": (NAMES, lambda x, y: numpy.array([os.path.basename(each) for each in y])),
    "missing": ([*LENGTHS[1:], None], lambda x, y: torch.tensor([each or 0 for each in y])),
}


@pytest.mark.parametrize("container", [list, tuple])
@pytest.mark.parametrize("kind", READS)
def test_reading_a_list_with_one_item_per_row_raises_and_samples_is_exact(hvd, kind, container):
    def function(batch):
        return read(batch["rows"], batch["items"])

    items, read = READS[kind]
    call, rows = hvd.data_parallel(function), torch.randn(7, 7)
    message = r"reads batch\['items'\].* 7 items.*Samples\(batch\['items'\]\).*{'items': None}"
    for _ in range(2):
        with pytest.raises(hvd.UsageError, match=message):
            call({"rows": rows, "items": container(items)})
    found = call({"rows": rows, "items": hvd.Samples(items)})
    assert found.tolist() == function({"rows": rows, "items": items}).tolist()


def moved(value):
    """Copies the containers, as a script does that moves its batch to a device."""
    if isinstance(value, dict):
        return {key: moved(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(moved(each) for each in value)
    return value if isinstance(value, str) or not hasattr(value, "to") else value.to("cpu")


@pytest.mark.parametrize("container", [list, tuple])
@pytest.mark.parametrize("prepare", [dict, moved, copy.deepcopy, lambda x: copy.deepcopy(moved(x))])
def test_function_that_ignores_a_list_of_file_names_works(hvd, prepare, container):
    @hvd.data_parallel(out_dims={"names": None})
    def call(batch):
        assert batch["names"] and isinstance(batch["names"], container)
        stored.append(batch["names"])
        return {"rows": prepare(batch)["rows"] * 2, "names": batch["names"]}

    stored, rows, names = [], torch.randn(7), container(NAMES)
    result = call({"rows": rows, "names": names})
    assert torch.equal(result["rows"], rows * 2)
    for each in result["names"], stored[0], pickle.loads(pickle.dumps(stored[0])):
        assert (
            each == names and list(each) == NAMES and each[1:] + each[:1] == names[1:] + names[:1]
        )


def test_constant_list_works_if_it_is_short_or_stated_or_has_had_another_length(hvd):
    def function(rows, weights):
        return rows * sum(weights)

    def resize(images, size):
        return nn.functional.interpolate(images, size=(size[0], size[1]))

    def check(call, size, weights):
        rows = torch.randn(size)
        assert torch.equal(call(rows, weights), function(rows, weights))

    images = torch.randn(2, 3, 4, 4)
    assert torch.equal(hvd.data_parallel(resize)(images, size=(8, 8)), resize(images, (8, 8)))
    check(hvd.data_parallel(function), 4, LENGTHS[:4])
    for in_dims in {"weights": None}, (0, None):
        check(hvd.data_parallel(function, in_dims=in_dims), 7, LENGTHS)
    call = hvd.data_parallel(function)
    for size in 9, 7, 7:
        check(call, size, LENGTHS)


def test_list_that_follows_the_number_of_rows_raises_once_it_is_long(hvd):
    call = hvd.data_parallel(lambda rows, lengths, reads: rows * (lengths[0] if reads else 1))
    for size in 7, 3:
        call(torch.ones(size), LENGTHS[:size], reads=False)
    with pytest.raises(hvd.UsageError, match="reads lengths, a list with 5 items"):
        call(torch.ones(5), LENGTHS[:5], reads=True)


ITEMS = {
    "spans": (lambda i: (i % 3, 3 + i % 4), lambda row, x: row[x[0] : x[1]].sum()),
    "labels": (lambda i: [i % 7, 2, 5][: 1 + i % 3], lambda row, x: row[x].sum()),
    "dicts": (lambda i: {"scale": i, "id": str(i)}, lambda row, x: row[0] * x["scale"]),
    "paths": (lambda i: Path(f"{i % 7}.png"), lambda row, x: row[int(x.stem)]),
}
PAIRINGS = {
    "zip": partial(zip, strict=False),
    "items first": lambda rows, items: ((y, x) for x, y in zip(items, rows, strict=False)),
    "index": lambda rows, items: ((x, items[i]) for i, x in enumerate(rows)),
    "slice": lambda rows, items: zip(rows, items[: len(rows)], strict=True),
}


@pytest.mark.parametrize("pairing", PAIRINGS)
@pytest.mark.parametrize("kind", [*ITEMS, "short"])
def test_pairing_the_rows_with_other_lists_raises_and_samples_is_exact(hvd, kind, pairing):
    def function(rows, batch):
        return torch.stack([read(*each) for each in PAIRINGS[pairing](rows, batch["items"])])

    torch.compiler.reset()
    item, read = ITEMS.get(kind, (int, lambda row, x: row[x]))
    rows = torch.randn(4 if kind == "short" else 9, 7)
    call, items = hvd.data_parallel(function), list(map(item, range(len(rows))))
    for container in list, tuple:
        with pytest.raises(hvd.UsageError, match=r"first \d items .*Samples\(batch\['items'\]\)"):
            call(rows, {"items": container(items)})
    assert torch.equal(call(rows, {"items": hvd.Samples(items)}), function(rows, {"items": items}))


@pytest.mark.ranks(1)
@pytest.mark.parametrize("width", [9, 400])
def test_pairing_the_rows_with_a_list_is_exact_or_raises_with_mask(hvd, width):
    def function(mask, spans):
        return torch.stack([x.sum() * y[0] for x, y in zip(mask, spans, strict=False)])

    mask = torch.arange(width) < torch.tensor([2, 5, width, 3, 4, 1])[:, None]
    spans = [(each, 9) for each in range(6)]
    is_whole = hvd.size() == 1 and width == 9
    with nullcontext() if is_whole else pytest.raises(hvd.UsageError, match="Samples"):
        found = hvd.data_parallel(function, mask="mask")(mask, spans)
        assert torch.equal(found, function(mask, spans))


def test_constant_whose_first_items_are_read_gets_one_trial(hvd):
    def function(rows, box):
        sizes.append(len(rows))
        return rows + sum(box[each][0] for each in range(2))

    torch.compiler.reset()
    sizes, rows, box = [], torch.randn(2 * hvd.size()), [(3, 4)] * 2 * hvd.size()
    call = hvd.data_parallel(function)
    assert all(torch.equal(call(rows, box), rows + 6) for _ in range(3))
    assert sizes == [2, 3, 2, 2]


def test_unconfirmed_pairing_raises_unless_in_dims_has_none(hvd):
    def function(rows, box):
        return rows.view(-1, 2).flatten() + box[0][0] + box[1][0]  # it fails with a further row

    torch.compiler.reset()
    rows, box = torch.randn(2 * hvd.size()), [(3, 4)] * 2 * hvd.size()
    with pytest.raises(hvd.UsageError, match="give it the item None in in_dims"):
        hvd.data_parallel(function)(rows, box)
    found = hvd.data_parallel(function, in_dims={"box": None})(rows, box)
    assert torch.equal(found, function(rows, box))


def test_watched_list_can_be_changed_copied_and_returned(hvd):
    def function(rows, log, size):
        assert size == copy.deepcopy(size) == pickle.loads(pickle.dumps(size)) == moved(size)
        log.append(size[-1])
        return rows.expand(size)[: len(rows)], size

    log, rows = ["a", "b"], torch.ones(2, 1)
    call = hvd.data_parallel(function, out_dims=(0, None))
    found, size = call(rows, log, (2, 3))
    assert found.shape == (2, 3) and size == (2, 3) and log == ["a", "b", 3]


@pytest.mark.once
@traces_subclasses
@pytest.mark.parametrize("container", [list, tuple])
@pytest.mark.parametrize(
    ("kind", "prepare"), [("spans", dict), ("dicts", dict), ("names", dict), ("names", moved)]
)
def test_compiled_function_passes_a_list_on_without_recompiling(hvd, kind, container, prepare):
    def function(batch):
        kept = {key: x for key, x in prepare(batch).items() if isinstance(x, torch.Tensor)}
        return kept["rows"].sin()

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    graphs, item = [], ITEMS.get(kind, [str])[0]
    call = hvd.data_parallel(torch.compile(function, backend=backend, fullgraph=True))
    for step in range(4):
        graphs.clear()
        rows, items = torch.randn(8), container(map(item, range(step, step + 8)))
        assert torch.equal(call({"rows": rows, "items": items}), rows.sin())
    assert not graphs


@pytest.mark.once
def test_compiled_function_gets_a_constant_size_and_a_list_that_changes_raises(hvd):
    def resize(images, size):
        return nn.functional.interpolate(images, size)

    torch.compiler.reset()
    call = hvd.data_parallel(torch.compile(resize, backend="eager", fullgraph=True))
    assert call(torch.ones(2, 1, 3, 3), (5, 4)).shape == (2, 1, 5, 4)
    call = hvd.data_parallel(last_steps)
    call(torch.ones(4, 7), LENGTHS[:4])
    with pytest.raises(hvd.UsageError, match="Samples"):
        call(torch.ones(4, 7), LENGTHS[1:5])


def scaled(rows, items):
    return torch.stack([x * y["scale"] for x, y in zip(rows, items, strict=False)])


@pytest.mark.once
@traces_subclasses
@pytest.mark.parametrize("kind", ["dicts", "zip", "len"])
def test_compiled_function_that_reads_a_list_with_one_item_per_row_raises(hvd, kind):
    torch.compiler.reset()
    items, read = READS.get(kind, ([{"scale": each} for each in LENGTHS], scaled))
    with pytest.raises(hvd.UsageError, match="Samples"):
        hvd.data_parallel(torch.compile(read, backend="eager"))(torch.randn(7, 7), items)


@pytest.mark.filterwarnings("ignore:flex_attention called without")
def test_block_mask_for_several_rows_raises_and_its_remedies_are_exact(hvd):
    from torch.nn.attention.flex_attention import create_block_mask, flex_attention

    def attend(x, block_mask):
        return flex_attention(x, x, x, block_mask=block_mask)

    def mask_of(windows):
        def is_near(row, _head, query, key):
            return (query - key).abs() < windows[row]

        return create_block_mask(is_near, len(windows), None, 16, 16, device="cpu")

    x, windows = torch.randn(4, 1, 16, 4), torch.tensor([1, 5, 2, 9])
    with pytest.raises(hvd.UsageError, match=r"block_mask is .*BlockMask.*inside.*B=None"):
        hvd.data_parallel(attend)(x, mask_of(windows))
    inside = hvd.data_parallel(lambda x, windows: attend(x, mask_of(windows)))
    shared = create_block_mask(lambda _, __, i, j: i >= j, None, None, 16, 16, device="cpu")
    torch.testing.assert_close(inside(x, windows), attend(x, mask_of(windows)))
    torch.testing.assert_close(hvd.data_parallel(attend)(x, shared), attend(x, shared))


# --- layers that take the time first --------------------------------------------------------------


class Tagger(nn.Module):
    def __init__(self, layer, before=torch.clone, after=torch.clone):
        super().__init__()
        self.layer, self.before, self.after = layer, before, after

    def forward(self, inputs):
        inputs = self.before(inputs)
        if isinstance(self.layer, nn.MultiheadAttention):
            return self.after(self.layer(query=inputs, key=inputs, value=inputs)[0])
        outputs = self.layer(inputs)
        return self.after(outputs[0] if isinstance(outputs, tuple) else outputs)


def encoder(batch_first):
    layer = nn.TransformerEncoderLayer(4, 2, 8, dropout=0, batch_first=batch_first)
    return nn.TransformerEncoder(layer, 2, enable_nested_tensor=batch_first)


LAYERS = [
    partial(nn.LSTM, 4, 4),
    partial(nn.GRU, 4, 4),
    partial(nn.MultiheadAttention, 4, 2),
    encoder,
]
transposed = partial(torch.transpose, dim0=0, dim1=1)


@pytest.mark.parametrize("route", ["module", "function", "transposed", "evaluation"])
@pytest.mark.parametrize("create", LAYERS)
def test_divided_time_raises_and_in_dims_is_exact(hvd, create, route):
    model = Tagger(create(batch_first=False))
    if route in ("transposed", "evaluation"):
        model = Tagger(create(batch_first=True), transposed, transposed).train(
            route != "evaluation"
        )
    function = (lambda x: model(x)) if route == "function" else model  # noqa: PLW0108
    call, inputs = hvd.data_parallel(function), torch.randn(5 * hvd.size(), 6, 4)
    with torch.set_grad_enabled(route != "evaluation"):
        for _ in range(2):  # a script that skips the batch must not continue with a wrong division
            with pytest.raises(
                hvd.UsageError, match=r"time instead.* size 6.*in_dims=1.*out_dims=1"
            ):
                call(inputs)
        found = hvd.data_parallel(function, in_dims=1, out_dims=1)(inputs)
        torch.testing.assert_close(found, model(inputs))
    assert not any(each._forward_pre_hooks for each in model.modules())


@pytest.mark.parametrize("create", LAYERS)
def test_layers_that_get_the_rows_as_their_batch_are_exact(hvd, create):
    def flattened(inputs):
        return inputs.view(-1, 2, 4).transpose(0, 1)

    def restored(outputs):
        return outputs.transpose(0, 1).reshape(-1, 6, 4)

    for model, length in (
        (Tagger(create(batch_first=True)), 2),
        (Tagger(create(batch_first=False), transposed, transposed), 2),
        (Tagger(create(batch_first=False), flattened, restored), 6),  # the time equals the rows
    ):
        inputs = torch.randn(2 * hvd.size(), length, 4)
        torch.testing.assert_close(hvd.data_parallel(model)(inputs), model(inputs))


@pytest.mark.filterwarnings("ignore:.*nested tensors:UserWarning")
def test_encoder_with_a_padding_mask_is_exact_in_its_first_evaluation(hvd):
    model, inputs = encoder(batch_first=True).eval(), torch.randn(7, 7, 4)
    padding = torch.arange(7) >= torch.tensor([7, 2] * 3 + [7])[:, None]
    with torch.no_grad():
        found = hvd.data_parallel(model)(inputs, src_key_padding_mask=padding)
        torch.testing.assert_close(found, model(inputs, src_key_padding_mask=padding))


@pytest.mark.parametrize("create", LAYERS)
@pytest.mark.parametrize(("steps", "batch"), [(1, 3), (4, 4), (2, 8)])
def test_divided_time_raises_if_the_batch_is_a_multiple_of_it(hvd, create, steps, batch):
    with pytest.raises(hvd.UsageError, match="time instead"):
        hvd.data_parallel(Tagger(create(batch_first=False)))(
            torch.ones(steps * hvd.size(), batch, 4)
        )


def test_layer_that_keeps_the_rows_apart_is_exact_with_in_dims(hvd):
    def function(rows):
        return attention(rows, rows, rows, attn_mask=~torch.eye(len(rows), dtype=torch.bool))[0]

    attention, rows = nn.MultiheadAttention(4, 2), torch.randn(3 * hvd.size(), 4)
    with pytest.raises(hvd.UsageError, match="pass in_dims=0, which turns this check off"):
        hvd.data_parallel(function)(rows)
    torch.testing.assert_close(hvd.data_parallel(function, in_dims=0)(rows), function(rows))


SHARED = random.Random()


class Stateful(nn.Module):
    """Changes every kind of state before a layer whose time equals the rows of a part."""

    def __init__(self):
        super().__init__()
        self.first, self.norm = nn.Linear(4, 4), nn.BatchNorm1d(3)
        self.rnn, self.last = nn.GRU(4, 4, batch_first=True), nn.Linear(4, 4)
        self.register_buffer("calls", torch.zeros(()))
        self.generator, self.sizes = numpy.random.default_rng(0), []

    def forward(self, x, given):
        self.calls += 1
        self.sizes.append(len(x))
        noise = self.generator.random() + torch.rand((), generator=given) + numpy.random.rand()
        noise += SHARED.random()
        self.hidden = self.norm(self.first(x.transpose_(1, 2).transpose_(1, 2)) + noise)
        centered = nn.functional.dropout(self.hidden) - hvd_api.batch_mean(x.mean(), len(x))
        return self.last(self.rnn(centered)[0])


@pytest.mark.parametrize("is_converted", [False, True])
def test_trial_for_a_coincidence_leaves_no_trace(hvd, is_converted):
    def train(**options):
        hvd.set_seed(0)
        SHARED.seed(0)
        model, given = Stateful(), torch.Generator().manual_seed(0)
        model = hvd.convert_sync_batchnorm(model) if is_converted else model
        model.first.register_forward_hook(lambda _, args, __: seen.append(len(args[0])))
        model.last.register_forward_hook(lambda *_: seen.append("end"))
        call = hvd.data_parallel(model, **options)
        for _ in range(2):
            with torch.autocast("cpu", torch.bfloat16):
                x = torch.randn(3 * hvd.size(), 3, 4)
                loss = call(x, given).sum() + model.first(x).sum()
            assert model.hidden.requires_grad and len(model.hidden) == 3
            loss.backward()
        draws = model.generator.random(), numpy.random.rand(), torch.rand(2, generator=given)
        gradients = [each.grad for each in model.parameters()]
        return loss, model.state_dict(), model.sizes, gradients, draws, torch.rand(2)

    seen = []
    found = train()
    assert seen == [3, "end", 4, *[3 * hvd.size(), 3, "end", 3 * hvd.size()]]
    torch.testing.assert_close(found, train(in_dims=0), rtol=0, atol=0)


PARAMETER_UPDATES = {
    "method": lambda weight: weight.mul_(0.5),
    "operator": lambda weight: weight.data.__imul__(0.5),
    "item": lambda weight: weight.__setitem__(0, weight[0] / 2),
    "foreach": lambda weight: torch._foreach_mul_([weight], 0.5),
    "assignment": lambda weight: setattr(weight, "data", weight.data / 2),
}


@pytest.mark.parametrize("update", PARAMETER_UPDATES)
def test_trial_changes_no_parameter(hvd, update):
    def train(**options):
        def function(x):
            with torch.no_grad():
                PARAMETER_UPDATES[update](model[1].weight)
            return model(x)[0]

        hvd.set_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.GRU(4, 4, batch_first=True))
        hvd.data_parallel(function, **options)(torch.randn(3 * hvd.size(), 3, 4)).sum().backward()
        return [(each, each.grad) for each in model.parameters()]

    torch.testing.assert_close(train(), train(in_dims=0), rtol=0, atol=0)


def test_divided_time_raises_behind_collectives_and_a_nested_call(hvd):
    norm, lstm = hvd.SyncBatchNorm(6), nn.LSTM(4, 4)
    inner = hvd.data_parallel(torch.sin)
    call = hvd.data_parallel(lambda x: lstm(norm(inner(x)) - hvd.batch_sum(x.sum()))[0])
    with pytest.raises(hvd.UsageError, match="time instead"):
        call(torch.randn(2 * hvd.size(), 6, 4))


def test_coincidence_in_a_sharded_model_keeps_its_gradients(hvd, world):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    model, inputs = Tagger(encoder(batch_first=True)), torch.randn(3 * hvd.size(), 3, 4)
    single, mesh = copy.deepcopy(model), init_device_mesh("cpu", (hvd.size(),))
    for each in *model.layer.layers, model:
        fully_shard(each, mesh=mesh)
    for each in hvd.data_parallel(model), single:
        each(inputs).sin().sum().backward()
    found = [each.grad.full_tensor() for each in model.parameters()]
    torch.testing.assert_close(found, [each.grad for each in single.parameters()])


@pytest.mark.once
@pytest.mark.parametrize("is_outside", [False, True])
def test_trial_compiles_nothing(hvd, is_outside):
    def backend(graph, inputs):
        shapes.update(str(list(each.shape)) for each in inputs if isinstance(each, torch.Tensor))
        return graph

    torch.compiler.reset()
    shapes, compiled = set(), partial(torch.compile, backend=backend)
    sine, inputs = compiled(lambda x: x.sin()), torch.randn(3 * hvd.size(), 3, 4)
    right, wrong = (nn.GRU(4, 4, batch_first=each) for each in (True, False))
    calls = [hvd.data_parallel(Tagger(each, sine)) for each in (right, wrong)]
    calls = list(map(compiled, calls)) if is_outside else calls
    torch.testing.assert_close(calls[0](inputs), right(inputs.sin())[0])
    with pytest.raises(hvd.UsageError, match="time instead"):
        calls[1](inputs)
    assert shapes == {"[3, 3, 4]"}


def test_single_sequence_raises_also_for_a_copy_and_works_undivided(hvd):
    model, sequence = hvd.data_parallel(Tagger(nn.GRU(4, 4))), torch.randn(3 * hvd.size(), 4)
    for each in model, pickle.loads(pickle.dumps(model)):
        with pytest.raises(hvd.UsageError, match=r"single sequence.*model\.module"):
            each(sequence)
    torch.testing.assert_close(model.module(sequence), model.layer(sequence)[0])


# --- batches with too few rows --------------------------------------------------------------------


@pytest.fixture
def warnings_of(hvd, monkeypatch):
    """Returns the warnings of all ranks for the first calls of a job."""

    def run(call, batches):
        monkeypatch.setattr("hora.torch.divided.call.small_batches", SmallBatches())
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for each in batches:
                call(each)
        return [x for each in hvd.allgather_object([str(x.message) for x in caught]) for x in each]

    return run


def test_job_whose_training_calls_have_too_few_rows_gets_one_warning(hvd, warnings_of):
    model = hvd.data_parallel(nn.Linear(4, 4))
    small, full = torch.ones(hvd.size() - 1, 4), torch.ones(hvd.size(), 4)
    (message,) = warnings_of(model, [full] * 9 + [small] * 25)
    assert re.search(rf"11 of the first 20 .* {hvd.size()} ranks.*hvd\.size\(\).*Samples", message)
    assert not warnings_of(model, [full, small] * 10 + [small] * 15)
    with torch.no_grad():
        assert not warnings_of(model, [small] * 15)
    assert not warnings_of(model.eval(), [small] * 15)


@pytest.mark.parametrize("remedy", ["one row per rank", "Samples"])
def test_remedies_for_too_few_rows_are_silent_and_exact(hvd, warnings_of, remedy):
    def total(texts):
        return hvd.batch_sum(sum(model(each).square().sum() for each in texts))

    def check(tokens):
        texts = tokens.view(hvd.size(), -1)
        losses = call(hvd.Samples(texts) if remedy == "Samples" else texts), total(tokens)
        torch.testing.assert_close(*([x, torch.autograd.grad(x, model.weight)] for x in losses))

    model, call = nn.Embedding(9, 2), hvd.data_parallel(total)
    assert not warnings_of(check, torch.randint(9, (12, 1, 5 * hvd.size())))


# --- the memory of the checks ---------------------------------------------------------------------

SHAPE = 4, 16, 512, 512  # 64 MiB of float32


def expanded(dtype, value=1):
    return torch.full(SHAPE[2:], value).triu(1).to(dtype).expand(SHAPE)


LARGE = {
    "expanded mask": lambda: expanded(torch.float32, -math.inf),
    "expanded integers": lambda: expanded(torch.int64),
    "expanded complex": lambda: expanded(torch.complex64).conj(),
    "bfloat16": lambda: torch.ones(SHAPE, dtype=torch.bfloat16),
    "transposed NaN": lambda: torch.full(SHAPE, math.nan).mT,
    "one long row": lambda: torch.ones(1, 1).half().expand(1, math.prod(SHAPE)),
    "array": lambda: numpy.broadcast_to(numpy.full(512, -math.inf, ">f4"), SHAPE),
    "array of integers": lambda: numpy.broadcast_to(numpy.arange(512), SHAPE),
}


def peak_mib(function, *arguments):
    def read(field):
        return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024

    getattr(ctypes.CDLL(None), "malloc_trim", int)(0)  # free memory would hide an allocation
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = read("VmRSS")
    function(*arguments)
    return read("VmHWM") - before


@pytest.mark.once
@pytest.mark.parametrize("kind", LARGE)
def test_checks_need_little_memory_besides_the_part(hvd, kind):
    value = LARGE[kind]()
    whole = hvd.data_parallel(lambda rows, value: rows, in_dims=(0, None))
    whole(torch.ones(4), value[:, :1])
    part_mib = value[: -(-len(value) // hvd.size())].nbytes / 2**20
    besides_part = peak_mib(hvd.data_parallel(lambda value: None), value) - part_mib
    assert max(peak_mib(whole, torch.ones(4), value), besides_part) < 40


@pytest.mark.once
@pytest.mark.parametrize("dtype", [torch.float32, torch.int32])
@pytest.mark.parametrize("convert", [torch.Tensor.detach, torch.Tensor.numpy])
def test_large_arguments_are_compared_by_their_values_whatever_their_strides(hvd, dtype, convert):
    call = hvd.data_parallel(lambda value: None)
    value = torch.randn(3, 1, 1100, 600).mul(9).to(dtype).expand(3, 2, 1100, 600)
    rolled = value.clone()
    rolled[-1, -1] = rolled[-1, -1].roll(1, 0)
    for other in value.mT.contiguous().mT, value.flip(0), rolled:
        expectation = (
            nullcontext() if torch.equal(other, value) else pytest.raises(hvd.MismatchError)
        )
        with expectation:
            call(convert(other if hvd.rank() else value))
