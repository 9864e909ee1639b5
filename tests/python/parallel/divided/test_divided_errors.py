"""What ``data_parallel`` cannot divide exactly raises on all ranks, with the remedy."""

from __future__ import annotations

import math
import traceback
import types
from functools import partial

import numpy
import pytest
import torch
from hora.launch.output.tracebacks import TracebackFilter, Tracebacks
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
]


@pytest.fixture(autouse=True)
def next_call_works(hvd):
    yield
    assert hvd.data_parallel(torch.neg)(torch.arange(5)).tolist() == [0, -1, -2, -3, -4]


def wrapped(hvd, model):
    return hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)


def swap_rows(rows):
    return rows[[1, 0, *range(2, len(rows))]]


def change_one(rows):
    changed = rows.clone()
    changed[-1, -1] += 1
    return changed


@pytest.mark.parametrize("width", [3, 5000])
@pytest.mark.parametrize("change", [swap_rows, change_one, torch.fliplr, lambda x: x * 2])
def test_arguments_that_differ_between_the_ranks(hvd, change, width):
    call = hvd.data_parallel(lambda first, batch: first)
    noise = torch.randn(8, width)
    for rows in noise, noise.mul(9).long(), torch.cat([noise[:, :1] - math.inf, noise], 1):
        own = change(rows) if hvd.rank() == 1 else rows
        holders = own, own.numpy(), hvd.Samples(types.SimpleNamespace(x=each) for each in own)
        for holder in holders:
            message = r"argument batch\['x'\] has other values on rank 1 .* augmentation library"
            with pytest.raises(hvd.MismatchError, match=message):
                call(noise, {"x": holder})


def test_evaluation_on_one_rank_that_advances_its_generator(hvd):
    call = hvd.data_parallel(torch.neg)

    def evaluate():
        if hvd.is_primary():
            list(DataLoader(range(4)))  # draws a seed, even without shuffling

    with torch.random.fork_rng():
        evaluate()
    call(torch.randn(8))
    evaluate()
    with pytest.raises(hvd.MismatchError, match=r"one rank only.*fork_rng\(\).*DataLoader"):
        call(torch.randn(8))


def test_arguments_may_differ_by_rounding(hvd):
    call = hvd.data_parallel(lambda x, *_: x)
    for shape in (2,), (7, 3), (64, 1000):
        rows = torch.randn(shape)
        error = torch.randn(shape, generator=torch.Generator().manual_seed(hvd.rank()))
        own = rows * (1 + 2e-6 * error)
        call(
            own, own.bfloat16(), own.double().numpy(), own.flatten()[0].item(), f"cuda:{hvd.rank()}"
        )


def test_arguments_with_other_shapes_or_settings_on_one_rank(hvd):
    call = hvd.data_parallel(lambda rows, step=0: hvd.batch_sum(rows.sum(0)))
    with pytest.raises(hvd.MismatchError, match=r"rows is .* \[4, 2\] .* rank 0, but .*set_seed"):
        call(torch.ones(4, 2 + (hvd.rank() == 1)))
    with pytest.raises(hvd.MismatchError, match=r"rows is .* \[4, 2\] .* rank 0, but .*\[0, 2\]"):
        call(torch.ones(0 if hvd.rank() == 1 else 4, 2))
    with pytest.raises(hvd.MismatchError, match="argument step has other values"):
        call(torch.ones(4, 2), hvd.rank())


def test_arguments_with_different_numbers_of_rows_or_none(hvd):
    call = hvd.data_parallel(lambda rows, table=None: rows)
    with pytest.raises(
        hvd.UsageError, match=r"rows has 4 .* table has 3 .*{'table': None}.*Samples"
    ):
        call(torch.ones(4), torch.ones(3, 3))
    with pytest.raises(hvd.UsageError, match=r"no argument has rows.*hvd\.Samples"):
        call(["a text", "another"])
    with pytest.raises(hvd.UsageError, match="has no dimension 1"):
        hvd.data_parallel(torch.neg, in_dims=1)(torch.ones(4))
    with pytest.raises(hvd.UsageError, match=r"in_dims has 1 items .* too few"):
        hvd.data_parallel(torch.add, in_dims=(0,))(torch.ones(4), torch.ones(4))


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (torch.flatten, r"result is .* does not have the \d rows .*out_dims"),
        (lambda x: x.squeeze(), r"squeeze"),
        (lambda x: x[:, : len(x)], r"result has rows of shape \[\d\] on rank.*pads"),
        (lambda x: {"first": x} if len(x) > 1 else {}, r"result .*\['first'\] on rank 0, but"),
    ],
)
def test_result_without_the_rows_of_its_part(hvd, function, message):
    result = hvd.data_parallel(function)(torch.ones(hvd.size() + 1, 3))
    with pytest.raises(hvd.UsageError, match=message):
        len(result)


USES = [
    float,
    str,
    bool,
    numpy.asarray,
    lambda x: f"{x:.3f}",
    lambda x: 1 + x,
    lambda x: torch.ones(()) * x,
    lambda x: torch.stack([x]),
    lambda x: x.backward(),
    lambda x: x[0],
]


@pytest.mark.parametrize(
    "function",
    [torch.mean, len, lambda x: (x > -1).sum(), partial(torch.distributions.Normal, scale=1)],
)
def test_result_that_cannot_be_joined_raises_only_when_used(hvd, function):
    rows = torch.arange(2.0 * hvd.size())
    result = hvd.data_parallel(lambda x: {"rows": x, "loss": function(x)})(rows)
    assert result["rows"].tolist() == rows.tolist() and "result['loss']" in repr(result)
    for use in USES:
        with pytest.raises(hvd.UsageError, match=r"(?s)result\['loss'\].*@hvd\.data_parallel"):
            use(result["loss"])


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
@pytest.mark.parametrize("shape", [(), (3,)])
def test_total_to_which_the_function_adds_its_own_term_in_place(hvd, shape, mode):
    @hvd.data_parallel
    def call(rows):
        totals = [hvd.batch_sum(rows.sum().expand(shape)) for _ in range(3)]
        return totals[0], totals[1].mul_(2), totals[2].add_(rows.sum())

    with mode():
        unchanged, doubled, local = call(torch.arange(8.0))
    assert (unchanged.unique(), doubled.unique()) == (28, 56)
    with pytest.raises(hvd.UsageError, match=r"result\[2\]"):
        local.sum()


@pytest.mark.parametrize("function", [torch.mean, len])
def test_launcher_shows_a_remedy_with_an_example_only_once(hvd, function):
    with pytest.raises(hvd.UsageError) as raised:
        float(hvd.data_parallel(function)(torch.arange(8.0)))
    lines = "".join(traceback.format_exception(raised.value)).encode().splitlines()
    known = Tracebacks()
    filters = [TracebackFilter(rank, known) for rank in range(2)]
    shown = [[x for line in lines for x in each.feed(line)] for each in filters]
    assert shown == [lines, []]


def test_result_without_rows_must_be_equal_on_all_ranks(hvd):
    table, rows = torch.randn(3, 3), torch.arange(4.0 * hvd.size())
    call = hvd.data_parallel(lambda x: (table, "text", x[:2], x[0].item()), out_dims=None)
    equal, text, *different = call(rows)
    assert torch.equal(equal, table) and text == "text"
    for each in different:
        with pytest.raises(hvd.UsageError, match="differs between the parts"):
            each + 1


@pytest.mark.parametrize("route", ["hook", "attribute", "total"])
def test_gradient_that_enters_the_call_elsewhere_than_at_its_results(hvd, route):
    model, held = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), {}
    model[0].register_forward_hook(lambda _, __, output: held.update(hook=output))

    @hvd.data_parallel
    def call(inputs):
        held["attribute"] = model[1](inputs).square()  # shares no node with the result
        held["total"] = hvd.batch_sum(model[1](inputs).sum())
        return model(inputs)

    loss = call(torch.ones(4, 2)).sum() + held[route].sum()
    for backward in loss.backward, partial(torch.autograd.grad, loss, model[1].weight):
        with pytest.raises(hvd.UsageError, match=r"from inside a divided call.*model\.kl.*Return"):
            backward()
    assert model[1].weight.grad is None


def test_gradient_that_enters_a_call_whose_results_the_script_has_dropped(hvd):
    model, features = nn.Linear(2, 2), []
    model.register_forward_hook(lambda _, __, output: features.append(output))
    hvd.data_parallel(model)(torch.ones(4, 2))
    with pytest.raises(hvd.UsageError, match="from inside a divided call"):
        features[0].sum().backward()


def test_passes_inside_the_call_whose_results_would_depend_on_the_division(hvd):
    inputs = torch.ones(4, requires_grad=True)
    with pytest.raises(hvd.UsageError, match=r"calls backward\(\).*Return the loss"):
        hvd.data_parallel(lambda x: x.mean().backward())(inputs)
    with pytest.raises(hvd.UsageError, match="through a result of batch_mean"):
        hvd.data_parallel(lambda x: torch.autograd.grad(hvd.batch_sum(x.sum()), x))(inputs)


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_total_in_a_checkpoint_inside_the_call(hvd, is_reentrant):
    def layer(rows):
        return (rows - hvd.batch_mean(rows.mean(), len(rows))).sin()

    call = partial(checkpoint, layer, use_reentrant=is_reentrant)
    inputs = torch.randn(8, requires_grad=True)
    loss = hvd.data_parallel(call)(inputs).sum()
    with pytest.raises(hvd.UsageError, match="Call batch_mean outside the checkpointed function"):
        loss.backward()
    hvd.data_parallel(torch.sin)(call(inputs)).sum().backward()  # outside a call, it is exact


def test_captured_result_of_an_earlier_call_on_one_rank_only(hvd):
    earlier = hvd.data_parallel(torch.sin)(torch.ones(4, requires_grad=True))
    with pytest.raises(hvd.MismatchError, match=r"on some ranks only.*Pass it as an argument"):
        hvd.data_parallel(lambda x: x * earlier.sum() if x[0] else x * 2)(torch.arange(8.0))


class Codebook(nn.Module):
    def __init__(self, update, size):
        super().__init__()
        self.norm = nn.BatchNorm1d(2)
        self.register_buffer("usage", torch.ones(size, 2))
        self.register_buffer("cache", torch.ones(2), persistent=False)
        self.update = update

    def forward(self, inputs):
        self.cache = inputs.detach().sum(0)
        self.usage.data += self.update(inputs.detach().sum(0))
        return self.norm(inputs)


@pytest.mark.parametrize("size", [1, 50_000])
@pytest.mark.parametrize("kind", ["module", "function"])
def test_persistent_buffer_that_comes_to_differ(hvd, kind, size):
    def train(update):
        model = nn.Sequential(Codebook(update, size))
        optimizer = wrapped(hvd, model)
        call = hvd.data_parallel(model if kind == "module" else model.forward)
        for _ in range(2):
            call(torch.randn(8, 2)).sum().backward()
            optimizer.step()

    train(hvd.batch_sum)
    with pytest.raises(hvd.MismatchError, match=r"buffer '0\.usage' has other values.*batch_sum"):
        train(lambda x: x)


class BadBatchError(Exception):
    def __init__(self, *, index):  # pickle cannot restore it
        super().__init__(f"bad row {index}")


@pytest.mark.parametrize("waiting", ["end", "batch_mean", "SyncBatchNorm", "caught"])
@pytest.mark.parametrize(
    "error", [partial(BadBatchError, index=3), partial(OSError, 5, "bad row 3"), MemoryError]
)
def test_error_on_one_rank_raises_on_all_ranks_and_the_script_can_skip_the_batch(
    hvd, error, waiting
):
    norm = hvd.SyncBatchNorm(2)

    @hvd.data_parallel
    def call(inputs, fails):
        total = hvd.batch_sum(inputs.sum())
        if fails and hvd.rank() == 1:
            raise error()
        try:
            if waiting in ("batch_mean", "caught"):
                hvd.batch_mean(inputs.mean(0), len(inputs))
        except Exception:
            if waiting != "caught":
                raise
        return norm(inputs) if waiting == "SyncBatchNorm" else inputs, total

    state = torch.get_rng_state()
    with pytest.raises(type(error())) as raised:
        call(torch.ones(8, 2), fails=True)
    assert str(raised.value) == str(error()) and "on rank 1" in raised.value.__notes__[-1]
    assert torch.equal(state, torch.get_rng_state())
    assert call(torch.ones(8, 2), fails=False)[1] == 16


def test_error_that_the_division_causes_has_a_note_with_the_cause(hvd):
    def note_of(function, *arguments, **options):
        with pytest.raises((RuntimeError, ValueError)) as raised:
            hvd.data_parallel(function, **options)(*arguments)
        return "\n".join(raised.value.__notes__)

    def masked(ids, lengths):
        return ids * (torch.arange(lengths.max()) < lengths[:, None])

    def embed(ids, types, mask, labels):
        return (ids + types).sum(1)

    lengths = torch.arange(2, 2 + 2 * hvd.size())
    ids = torch.ones(len(lengths), 30)
    assert "a single sample" in note_of(nn.Linear(8, 2), torch.ones(8))
    assert "convert_sync_batchnorm" in note_of(nn.BatchNorm1d(2), torch.ones(hvd.size(), 2))
    assert "longest row" in note_of(masked, ids[:, : lengths.max()], lengths)
    mask = torch.arange(30) < lengths[:, None]
    note = note_of(embed, ids, ids, mask, ids[:, :3], mask="mask", padded=["ids"])
    assert "has not removed the padding of types. Add" in note


def test_ranks_that_make_different_collectives_inside_the_call(hvd):
    call = hvd.data_parallel(lambda x: x if x[0] else x + hvd.batch_sum(x.sum()))
    with pytest.raises(hvd.MismatchError, match=r"rank 0 has reached batch_sum, but rank 1 .* end"):
        call(torch.arange(8.0))


@pytest.mark.parametrize(
    "options",
    [
        {"in_dims": "rows"},
        {"out_dims": (0, 1.0)},
        {"mask": 3},
        {"mask": len},
        {"padded": ["ids"]},
        {"mask": "mask", "pieces": 0},
        {"shares": [1, 0]},
        {"shares": "equal"},
        {"shares": numpy.array([2, 1])},
        {"shares": [1e308, 1e308]},
    ],
)
def test_invalid_option_is_rejected_at_once(hvd, options):
    with pytest.raises(hvd.UsageError, match=f"data_parallel: .*{list(options)[-1]}"):
        hvd.data_parallel(torch.neg, **options)


def test_shares_need_one_number_per_rank(hvd):
    with pytest.raises(hvd.UsageError, match=r"shares has 9 numbers.* -np 9"):
        hvd.data_parallel(torch.neg, shares=[1] * 9)(torch.ones(4))


def test_fixed_shares_get_a_warning_in_an_elastic_job(hvd, monkeypatch, recwarn):
    monkeypatch.setattr("hora.torch.divided.interface.is_elastic", lambda: True)
    for shares in (None, "auto", [2, 1]):
        hvd.data_parallel(torch.neg, shares=shares)
    (warning,) = recwarn
    assert "shares fits only 2 ranks" in str(warning.message)
