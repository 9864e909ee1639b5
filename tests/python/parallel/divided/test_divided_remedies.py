"""A script that follows the remedy in an error of ``data_parallel`` equals one process."""

from __future__ import annotations

import ast
import copy
import re
from collections import namedtuple

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
]

LENGTHS = torch.tensor([200, 12, 30, 100, 9, 25, 60])  # no usual number of ranks divides 7 rows
MASK = torch.arange(200) < LENGTHS[:, None]


@pytest.fixture
def layer():
    return nn.Linear(4, 3).double()


@pytest.fixture
def rows():
    return torch.randn(7, 4, dtype=torch.double)


def error_of(hvd, pattern, call, *arguments):
    """Returns the message that a call or the use of its result raises."""
    with pytest.raises(hvd.HoraError, match=f"(?s){pattern}") as raised:
        [str(each) for each in tree_leaves(call(*arguments))]
    return str(raised.value)


def proposed(option, message):
    """Returns the values that a message spells out for an option."""
    found = re.findall(rf"{option}=(\{{.*?\}}+|\[.*?\]|True)(?:\. |, or|$)", message)
    return [ast.literal_eval(each) for each in found]


def assert_exact(found, expected, module=None):
    """Compares two results, and their gradients for the module's parameters."""
    observed = []
    for result in found, expected:
        values = list(result) if isinstance(result, list) else result  # such as Samples
        observed.append([values])
        if module is not None:
            loss = sum(each.sin().sum() for each in tree_leaves(values) if torch.is_tensor(each))
            observed[-1].append(torch.autograd.grad(loss, list(module.parameters())))
    torch.testing.assert_close(*observed)


# --- the arguments --------------------------------------------------------------------------------

Batch = namedtuple("Batch", "rows table")
# Each function takes a batch and a table, and returns the arguments and the option in_dims.
WITHOUT_ROWS = {
    "parameter": lambda x, y: ((x, y), 0),
    "first parameter": lambda x, y: ((y[:1], x), 0),
    "minority": lambda x, y: ((y, x, x), 0),
    "key": lambda x, y: (({"input_ids": x, "position_ids": y[:1]},), 0),
    "first key": lambda x, y: (({"bias": y[:1], "input_ids": x},), 0),
    "several keys": lambda x, y: (({"a": x, "b": x, "c": y, "d": y[:1]},), 0),
    "repeated key": lambda x, y: (({"ids": x}, {"ids": y}), 0),
    "key like a parameter": lambda x, y: (({"second": x}, y), 0),
    "item": lambda x, y: (((x, y),), 0),
    "field": lambda x, y: ((Batch(x, y),), 0),
    "other dimension": lambda x, y: ((x.T, y), 1),
    "stated": lambda x, y: ((x, y, y), {"third": None}),
}


@pytest.mark.parametrize("kind", WITHOUT_ROWS)
def test_in_dims_for_a_value_without_rows(hvd, rows, kind):
    def function(first, second=None, third=None):
        tensors = [each for each in tree_leaves((first, second, third)) if each is not None]
        # The rows are the only tensors of float64.
        own = [x.movedim(int(in_dims == 1), 0) for x in tensors if x.dtype is torch.double]
        return sum(own) * sum(x.sum() for x in tensors if x.dtype is not torch.double)

    arguments, in_dims = WITHOUT_ROWS[kind](rows, torch.randn(5, 5))
    message = error_of(
        hvd, "same for all", hvd.data_parallel(function, in_dims=in_dims), *arguments
    )
    (option,) = proposed("in_dims", message)
    assert_exact(hvd.data_parallel(function, in_dims=option)(*arguments), function(*arguments))


def test_in_dims_for_the_state_of_a_recurrent_layer(hvd):
    lstm = nn.LSTM(4, 3, batch_first=True)
    arguments = torch.randn(7, 5, 4), (torch.randn(1, 7, 3), torch.randn(1, 7, 3))
    message = error_of(hvd, "dimension of the rows", hvd.data_parallel(lstm), *arguments)
    call = hvd.data_parallel(lstm, in_dims=proposed("in_dims", message)[0])
    error_of(hvd, "dimension of its rows with out_dims", call, *arguments)
    call = hvd.data_parallel(lstm, in_dims=proposed("in_dims", message)[0], out_dims=(0, 1))
    assert_exact(call(*arguments), lstm(*arguments), lstm)


@pytest.mark.parametrize(("length", "choice"), [(7, 0), (4, 1)])
def test_in_dims_for_an_argument_that_lacks_the_dimension(hvd, rows, length, choice):
    def function(steps, weights):
        return steps * (weights[:, None] if choice else weights)

    arguments = rows.T, torch.randn(length)
    message = error_of(hvd, "no dimension 1", hvd.data_parallel(function, in_dims=1), *arguments)
    call = hvd.data_parallel(function, in_dims=proposed("in_dims", message)[choice], out_dims=1)
    assert_exact(call(*arguments), function(*arguments))


def test_in_dims_for_a_constant_list_keeps_the_other_dimensions(hvd, rows):
    def function(steps, weights):
        return steps.T * sum(weights)

    arguments = rows.T, list(range(7))
    message = error_of(hvd, "constant", hvd.data_parallel(function, in_dims=1), *arguments)
    call = hvd.data_parallel(function, in_dims=proposed("in_dims", message)[0])
    assert_exact(call(*arguments), function(*arguments))


def test_samples_for_boxes_with_the_index_of_their_image(hvd, layer, rows):
    def loss_of(images, classes):
        pairs = zip(layer(images), classes, strict=True)
        return hvd.batch_sum(sum(-x.log_softmax(0)[y].sum() for x, y in pairs))

    boxes = torch.tensor([[0, 1], [0, 2], [1, 0], [3, 1], [3, 0], [4, 2], [5, 0], [6, 1]])
    call = hvd.data_parallel(loss_of)
    error_of(hvd, "None is wrong .* index of their image.*Samples", call, rows, boxes)
    classes = hvd.Samples(boxes[boxes[:, 0] == index, 1] for index in range(len(rows)))
    expected = functional.cross_entropy(layer(rows)[boxes[:, 0]], boxes[:, 1], reduction="sum")
    assert_exact(call(rows, classes), expected, layer)


def test_samples_or_the_module_for_arguments_without_rows(hvd):
    class Encoder(nn.Embedding):
        def forward(self, texts):
            return super().forward(torch.tensor([len(each) for each in texts]))

    encoder, texts = Encoder(9, 2), ["a", "text", "of", "words"]
    call = hvd.data_parallel(encoder)
    error_of(hvd, "no argument has rows.*Samples.*attribute module", call, texts)
    assert_exact(call(hvd.Samples(texts)), encoder(texts), encoder)
    assert_exact(call.module(texts), encoder(texts), encoder)


@pytest.mark.parametrize(("in_dims", "valid"), [((0,), (0, 0)), ((0, (0, 0)), (0, 0))])
def test_one_item_of_in_dims_for_each_value(hvd, rows, in_dims, valid):
    error_of(
        hvd, "one dimension or None", hvd.data_parallel(torch.add, in_dims=in_dims), rows, rows
    )
    assert_exact(hvd.data_parallel(torch.add, in_dims=valid)(rows, rows), rows + rows)


def test_same_seed_and_forked_generators_for_arguments_that_differ(hvd, layer):
    def evaluate():
        if hvd.is_primary():
            return [call.module(each) for each in DataLoader(torch.ones(2, 4).double())]
        return None

    call = hvd.data_parallel(layer)
    torch.manual_seed(hvd.rank())
    error_of(hvd, r"set_seed\(0\).*model\.module.*fork_rng", call, torch.randn(7, 4).double())
    hvd.set_seed(0)
    with torch.random.fork_rng():
        evaluate()
    expected = layer(torch.randn(7, 4, generator=torch.Generator().manual_seed(0)).double())
    assert_exact(call(torch.randn(7, 4).double()), expected, layer)


def test_same_shares_with_one_number_per_rank(hvd, layer, rows):
    shares = list(range(1, hvd.size() + 1))
    error_of(hvd, 'one number per rank or "auto"', hvd.data_parallel(layer, shares=[1] * 9), rows)
    call = hvd.data_parallel(layer, shares=shares[:: 1 if hvd.rank() else -1])
    error_of(hvd, "same mask, pieces and shares", call, rows)
    for each in shares, "auto":
        assert_exact(hvd.data_parallel(layer, shares=each)(rows), layer(rows), layer)


def test_notes_for_a_part_of_one_row_and_for_a_single_sample(hvd, layer, rows):
    norm, few = nn.BatchNorm1d(4).double(), rows[: hvd.size()]
    with pytest.raises(ValueError, match=r"hvd\.convert_sync_batchnorm\(model\)"):
        hvd.data_parallel(copy.deepcopy(norm))(few)
    assert_exact(hvd.data_parallel(hvd.convert_sync_batchnorm(copy.deepcopy(norm)))(few), norm(few))
    with pytest.raises(RuntimeError, match=r"single sample.*model\.module"):
        hvd.data_parallel(layer)(rows[0])
    assert_exact(hvd.data_parallel(layer).module(rows[0]), layer(rows[0]), layer)


# --- the results ----------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, {"mask": "mask", "pieces": 2}])
@pytest.mark.parametrize("is_causal", [False, True])
def test_batch_mean_with_the_count_of_the_message(hvd, layer, rows, is_causal, options):
    def loss_of(batch, mask):
        scores, labels = layer(batch["inputs"]), batch["labels"]
        if is_causal:
            return functional.cross_entropy(scores[:, :-1].mT, labels[:, 1:])
        return functional.cross_entropy(scores, labels)

    batch = {"inputs": rows, "labels": torch.randint(3, (7,))}
    if is_causal:
        labels = torch.randint(3, (7, 200)).masked_fill(~MASK, -100)
        batch = {"inputs": torch.randn(7, 200, 4).double(), "labels": labels}
    message = error_of(hvd, "batch_mean", hvd.data_parallel(loss_of, **options), batch, MASK)
    count = re.search(r"mean: (.*) for a classifier, and (.*) for a causal", message)[1 + is_causal]

    @hvd.data_parallel(**options)
    def compute_loss(batch, mask):
        return hvd.batch_mean(loss_of(batch, mask), eval(count, {"batch": batch}))

    assert_exact(compute_loss(batch, MASK), loss_of(batch, MASK), layer)


def test_term_of_the_weights_outside_batch_sum(hvd, layer, rows):
    def loss_of(rows, total=lambda x: x):
        return total(layer(rows).square().sum()) + layer.weight.square().sum()

    call = hvd.data_parallel(loss_of)
    error_of(hvd, "only the weights.* to the result of batch_sum", call, rows)
    assert_exact(call(rows, hvd.batch_sum), loss_of(rows), layer)


def padded_states(lstm, steps, lengths, total_length=None):
    packed = lstm(pack_padded_sequence(steps, lengths, True, enforce_sorted=False))[0]
    return pad_packed_sequence(packed, True, total_length=total_length)[0]


def result_cases(hvd):
    """Returns the remedy, the function, the corrected one, its out_dims and the code after it."""
    samples, normal, same = hvd.Samples, torch.distributions.Normal, lambda x: x
    return {
        "count": ("batch_sum", lambda x: (x > 0).sum(), lambda x: hvd.batch_sum((x > 0).sum())),
        "Python number": ("batch_sum", len, lambda x: hvd.batch_sum(len(x)), 0, int),
        "column sums": ("batch_sum", lambda x: x.T @ x, lambda x: hvd.batch_sum(x.T @ x)),
        "constant number": ("the item None", lambda x: 0.5, lambda x: 0.5, None),
        "constant count": ("the item None", lambda x: torch.tensor(3), None, None),
        "constant table": ("None if it is equal", lambda x: torch.eye(9), None, None),
        "constant text": ("the item None", lambda x: "text", None, None),
        "transposed": ("with out_dims", lambda x: x.repeat(1, 3).T, None, 1),
        "flattened": ("do that after the call", torch.flatten, same, 0, torch.flatten),
        "squeezed": (
            r"squeeze\(-1\)",
            lambda x: x[:, :1].squeeze(),
            lambda x: x[:, :1].squeeze(-1),
        ),
        "pairs": ("pairs of rows.* after the call", lambda x: x @ x.T, same, 0, lambda x: x @ x.T),
        "list": (r"hvd\.Samples\(items\)", list, samples),
        "objects": ("Samples", lambda x: x[:, 0].tolist(), lambda x: samples(x[:, 0].tolist())),
        "too many samples": (
            "a list of that row's results",
            lambda x: samples(x.flatten()),
            lambda x: samples(list(row) for row in x),
            0,
            lambda x: [each for row in x for each in row],
        ),
        "unserializable": (
            "Return tensors",
            lambda x: samples(iter(each for each in row) for row in x),
            lambda x: samples(list(row) for row in x),
            0,
            same,
        ),
        "distribution": (
            "parameters of a distribution",
            lambda x: normal(x, 1),
            same,
            0,
            lambda x: normal(x, 1),
        ),
    }


def comparable(value):
    if isinstance(value, torch.distributions.Normal):
        return value.log_prob(torch.ones(()))
    if isinstance(value, list):
        return [list(each) if hasattr(each, "__next__") else each for each in value]
    return list(value.encode()) if isinstance(value, str) else value


def test_remedies_for_results_that_cannot_be_joined(hvd, layer):
    def check(remedy, function, corrected, out_dims=0, after=lambda x: x):
        error_of(hvd, remedy, hvd.data_parallel(lambda x: function(layer(x).repeat(1, 3))), rows)
        call = hvd.data_parallel(
            lambda x: (corrected or function)(layer(x).repeat(1, 3)), out_dims=out_dims
        )
        found, expected = (
            comparable(after(call(rows))),
            comparable(function(layer(rows).repeat(1, 3))),
        )
        has_grad = any(getattr(each, "requires_grad", False) for each in tree_leaves(expected))
        assert_exact(found, expected, layer if has_grad else None)

    rows = torch.randn(hvd.size() + 1, 4).double()
    for each in result_cases(hvd).values():
        check(*each)


def test_total_length_or_samples_for_a_function_that_pads_its_part(hvd):
    lstm, lengths = nn.LSTM(4, 3), torch.tensor([9, 2, 3, 3, 1, 2, 4])
    arguments = lstm, torch.randn(7, 9, 4), lengths
    error_of(hvd, "total_length.*Samples", hvd.data_parallel(padded_states), *arguments)
    assert_exact(hvd.data_parallel(padded_states)(*arguments, 9), padded_states(*arguments), lstm)
    found = hvd.data_parallel(lambda *x: hvd.Samples(padded_states(*x)))(*arguments)
    real = [
        [x[:n] for x, n in zip(y, lengths, strict=True)] for y in (found, padded_states(*arguments))
    ]
    assert_exact(*real, lstm)


@pytest.mark.parametrize("options", [{}, {"mask": "mask", "pieces": 3}])
@pytest.mark.parametrize("missing", [None, {}])
def test_samples_for_fields_or_types_that_depend_on_the_rows(hvd, layer, rows, missing, options):
    def function(rows, mask):
        scores = layer(rows)
        if mask.sum(1).max() < 200:
            return missing
        return scores if missing is None else {"scores": scores}

    def per_row(rows, mask):
        return hvd.Samples(function(x[None], y[None]) for x, y in zip(rows, mask, strict=True))

    error_of(
        hvd, "same .* for all rows.*Samples", hvd.data_parallel(function, **options), rows, MASK
    )
    assert_exact(hvd.data_parallel(per_row, **options)(rows, MASK), per_row(rows, MASK), layer)


# --- batch_mean and batch_sum ---------------------------------------------------------------------


def test_count_of_zero_for_a_part_without_terms(hvd, layer, rows):
    def function(rows, chosen, skips):
        if skips and not chosen.any():
            return rows.new_zeros(())
        return hvd.batch_mean(layer(rows)[chosen].mean(), chosen.sum()), None

    def sums(rows, chosen):
        return hvd.batch_sum(layer(rows)[chosen].sum() if chosen.any() else 0)

    chosen, call = torch.arange(7) < 2, hvd.data_parallel(function)
    error_of(hvd, "the count 0 to batch_mean, and the value 0", call, rows, chosen, True)
    assert_exact(call(rows, chosen, False), function(rows, chosen, False), layer)
    found = hvd.data_parallel(sums)(rows, chosen)
    assert_exact(found.double(), sums(rows, chosen), layer)


@pytest.mark.parametrize("count", [None, [1], torch.ones(2), -1])
def test_number_of_terms_for_an_invalid_count(hvd, layer, rows, count):
    call = hvd.data_parallel(lambda x, count_of: hvd.batch_mean(layer(x).mean(), count_of(x)))
    error_of(hvd, "Pass (the number of terms|a finite number)", call, rows, lambda _: count)
    assert_exact(call(rows, len), layer(rows).mean(), layer)


@pytest.mark.parametrize(
    ("remedy", "invalid", "valid"),
    [
        ("Pass an int, a float", lambda x: str(len(x)), lambda x: float(len(x))),
        ("Pass it as a float", lambda x: len(x) << 70, lambda x: float(len(x) << 70)),
        ("the same shape", lambda x: x.long().bincount(), lambda x: x.long().bincount(minlength=8)),
    ],
)
def test_valid_value_for_batch_sum(hvd, remedy, invalid, valid):
    call, rows = hvd.data_parallel(lambda x, f: hvd.batch_sum(f(x))), torch.arange(1.0, 8)
    error_of(hvd, remedy, call, rows, invalid)
    assert call(rows, valid).tolist() == torch.as_tensor(valid(rows)).tolist()


def test_total_outside_the_checkpointed_function(hvd, layer, rows):
    def function(rows, is_inside):
        def block(rows):
            total = layer(rows).square().sum()
            return hvd.batch_sum(total).sin() if is_inside else total

        result = checkpoint(block, rows, use_reentrant=False)
        return result if is_inside else hvd.batch_sum(result).sin()

    call = hvd.data_parallel(function)
    error_of(hvd, "outside the checkpointed", lambda: call(rows, True).backward())
    assert_exact(call(rows, False), function(rows, True), layer)


def test_total_of_several_pieces_after_the_call_or_with_one_piece(hvd, layer, rows):
    def function(rows, mask, finish=torch.sqrt):
        return finish(hvd.batch_mean(layer(rows).square().mean(), len(rows)))

    call = hvd.data_parallel(function, mask="mask")
    error_of(hvd, "compute with it after the call, or pass pieces=1", call, rows, MASK)
    assert_exact(call(rows, MASK, lambda x: x).sqrt(), function(rows, MASK), layer)
    call = hvd.data_parallel(function, mask="mask", pieces=1)
    assert_exact(call(rows, MASK), function(rows, MASK), layer)


def test_gradient_after_the_call_or_of_an_input_inside_it(hvd, layer, rows):
    def penalty(rows):
        (slopes,) = torch.autograd.grad(layer(rows).tanh().sum(), rows, create_graph=True)
        return hvd.batch_sum(slopes.square().sum())

    def total(rows):
        return hvd.batch_sum(layer(rows).tanh().sum())

    rows.requires_grad_()
    call = hvd.data_parallel(lambda x: total(x).backward())
    error_of(hvd, r"Return the loss.*use torch\.autograd\.grad", call, rows)
    call = hvd.data_parallel(lambda x: torch.autograd.grad(total(x), x))
    error_of(hvd, "take its gradient after the divided call", call, rows)
    assert_exact(hvd.data_parallel(penalty)(rows), penalty(rows), layer)
    assert_exact(*(torch.autograd.grad(f(rows), rows) for f in (hvd.data_parallel(total), total)))


# --- masks ----------------------------------------------------------------------------------------


def pooled(frames, mask):
    """``frames`` has the shape [rows, channels, positions]."""
    return (frames * mask[:, None]).sum(2)


@pytest.mark.parametrize(
    ("remedy", "options"),
    [
        ("Also pass mask", {"padded": {"frames": 2}}),
        ("Name those that are", {"mask": lambda _, mask: mask}),
        ("Pass one of these names", {"mask": "attention_mask"}),
        ("give its dimension, as in padded={'frames': 2}", {"mask": "mask", "padded": ["frames"]}),
        ("a mask has the shape", {"mask": lambda x, _: x[:, 0, 0], "padded": {"frames": 2}}),
        ("Count the lengths", {"mask": lambda *_: LENGTHS * 2, "padded": {"frames": 2}}),
        ("function as mask", {"mask": "mask", "in_dims": (0, None)}),
        ("Add each argument with one value per position to padded", {"mask": "mask"}),
    ],
)
def test_valid_options_for_a_mask(hvd, remedy, options):
    arguments = torch.randn(7, 3, 200).double(), MASK
    with pytest.raises((hvd.UsageError, RuntimeError), match=re.escape(remedy)):
        hvd.data_parallel(pooled, **options)(*arguments)
    for mask in "mask", lambda _, mask: mask, lambda *_: LENGTHS:
        call = hvd.data_parallel(pooled, mask=mask, padded={"frames": 2, "mask": 1})
        assert_exact(call(*arguments), pooled(*arguments))


@pytest.mark.parametrize(
    "pack",
    [
        lambda x, y: x,
        lambda x, y: (y, x),
        lambda x, y: {"pooled": y, "states": x},
        lambda x, y: {"pooled": (y, y), "states": (x, x)},
        lambda x, y: (y, (x, x)),
    ],
)
def test_padded_results_of_the_message(hvd, pack):
    def function(mask):
        return pack(mask[..., None] * 2.0, mask.sum(1))

    message = error_of(hvd, "padded_results", hvd.data_parallel(function, mask="mask"), MASK)
    (option,) = proposed("padded_results", message)
    assert_exact(
        hvd.data_parallel(function, mask="mask", padded_results=option)(MASK), function(MASK)
    )


def test_padded_results_without_a_name_or_with_its_dimension_or_fill(hvd):
    def function(mask):
        return {"count": mask.sum(1), "states": mask[:, None].repeat(1, 3, 1).long()}

    def call(padded_results):
        return hvd.data_parallel(function, mask="mask", padded_results=padded_results)(MASK)

    error_of(hvd, "Remove it from padded_results", call, {"count": 1, "states": 2})
    error_of(hvd, "give its dimension in a dict", call, ["states"])
    error_of(hvd, "a value of that type", call, {"states": {"dim": 2, "fill": 0.5}})
    assert_exact(call({"states": 2}), function(MASK))


@pytest.mark.parametrize("remedy", ["no mask", "eval", "LayerNorm", "GroupNorm"])
def test_remedies_for_batch_norm_with_a_mask(hvd, rows, remedy):
    class Model(nn.Sequential):
        def forward(self, rows, mask):
            return super().forward(rows)

    single = Model(nn.Linear(4, 4), nn.BatchNorm1d(4)).double()
    pattern = r"Remove mask and call hvd\.convert_sync_batchnorm.*eval\(\).*LayerNorm or GroupNorm"
    error_of(hvd, pattern, hvd.data_parallel(single, mask="mask"), rows, MASK)
    norms = {"LayerNorm": nn.LayerNorm(4), "GroupNorm": nn.GroupNorm(1, 4)}
    single[1] = norms.get(remedy, single[1]).double().train(remedy != "eval")
    model = hvd.data_parallel(copy.deepcopy(single), mask="mask")
    if remedy == "no mask":
        model = hvd.data_parallel(hvd.convert_sync_batchnorm(model.module))
    results = [each(rows, MASK) for each in (model, single)]
    slopes = [
        torch.autograd.grad(x.sin().sum(), y[0].weight)
        for x, y in zip(results, (model, single), strict=True)
    ]
    assert_exact(*zip(results, slopes, strict=True))
