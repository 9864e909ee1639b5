"""``mask`` cuts no real data, and takes several masks, a stride, and fill values for results."""

from __future__ import annotations

import copy
import math
import pickle
import warnings

import numpy
import pytest
import torch
from torch import nn

pytestmark = [pytest.mark.cpu_only("tests/gpu has its own cases"), pytest.mark.torch_version]

LENGTHS = torch.tensor([80, 12, 30, 55, 9, 21, 40, 17])
POSITIONS = torch.arange(100)
MASK = LENGTHS[:, None] > POSITIONS


@pytest.fixture
def global_seed():
    """Is equal on all ranks, which run the same script on the same batches."""
    return 0


def mask_of(lengths):
    return torch.arange(int(lengths.max())) < lengths[:, None]


def is_label(input_ids, attention_mask, labels):
    return None if labels is None else labels != -100


def translate(input_ids, attention_mask, labels):
    source = (input_ids * attention_mask).sum(1)
    return source if labels is None else source + labels.clamp(min=0).sum(1)


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(50, 8)
        self.layer = nn.TransformerEncoderLayer(8, 2, 8, dropout=0.0, batch_first=True)

    def forward(self, src, src_key_padding_mask):
        return self.layer(self.embedding(src), src_key_padding_mask=src_key_padding_mask)[:, 0]


# --- real data -----------------------------------------------------------------------------------


@pytest.mark.parametrize("lengths", [LENGTHS, torch.full((4,), 7)], ids=["unequal", "equal"])
def test_inverted_mask_removes_nothing_and_warns_once(hvd, lengths):
    model, is_padding = Encoder().double(), ~mask_of(lengths)
    tokens = torch.randint(1, 50, is_padding.shape)
    call = hvd.data_parallel(model, mask="src_key_padding_mask", padded=["src"])
    with pytest.warns(UserWarning, match="src_key_padding_mask is empty.*inverted.*left") as caught:
        results = [call(tokens, is_padding), call.forward(tokens, is_padding)]
    assert [each.filename for each in caught] == [__file__]
    torch.testing.assert_close(results, [model(tokens, is_padding)] * 2)


@pytest.mark.filterwarnings("error")
def test_function_that_inverts_the_mask_removes_the_padding(hvd):
    model, tokens, widths = Encoder().double(), torch.randint(1, 50, MASK.shape), []
    expected = model(tokens, ~MASK)
    model.register_forward_pre_hook(lambda _, arguments: widths.append(arguments[0].shape[1]))
    call = hvd.data_parallel(
        model,
        mask=lambda src, src_key_padding_mask: src_key_padding_mask == 0,
        padded=["src", "src_key_padding_mask"],
    )
    torch.testing.assert_close(call(tokens, ~MASK), expected)
    assert max(widths) < 100


def test_only_padding_that_stays_gets_a_warning(hvd):
    call = hvd.data_parallel(lambda mask: mask.sum(1), mask="mask")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert torch.equal(call(MASK), LENGTHS) and call(torch.ones(4, 3)).tolist() == [3] * 4
    with pytest.warns(UserWarning, match='padding_side="right"'):
        assert torch.equal(call(MASK.flip(1)), LENGTHS)


@pytest.mark.parametrize(
    ("convert", "options"),
    [
        (torch.clone, {"padded": ["labels"]}),
        (torch.Tensor.numpy, {"padded": ["labels"]}),
        (torch.Tensor.int, {"padded": ["labels"]}),
        (torch.t, {"padded": ["labels"], "in_dims": {"labels": 1}}),
        (lambda x: torch.stack([x, x], 1), {"padded": {"labels": 2}}),
    ],
)
@pytest.mark.parametrize("mask", [MASK, LENGTHS], ids=["mask", "lengths"])
def test_labels_beyond_the_lengths_raise(hvd, mask, convert, options):
    call = hvd.data_parallel(lambda mask, labels: None, mask="mask", **options)
    labels = torch.where(MASK, 5, -100)
    call(mask, convert(labels))
    labels[4, 9] = 5
    with pytest.raises(hvd.UsageError, match=r"labels has both -100 and other.* lengths of mask"):
        call(mask, convert(labels))


@pytest.mark.parametrize(
    "options",
    [
        {"mask": ["attention_mask", is_label], "padded": [["input_ids"], ["labels"]]},
        {"mask": "attention_mask", "padded": ["input_ids"]},
    ],
    ids=["own mask", "not padded"],
)
def test_remedies_for_cut_labels_give_the_result_of_one_process(hvd, options):
    labels = torch.where(LENGTHS.flip(0)[:, None] > POSITIONS, 5, -100)
    batch = torch.randint(1, 50, MASK.shape), MASK, labels
    assert torch.equal(hvd.data_parallel(translate, **options)(*batch), translate(*batch))


def test_positions_and_labels_that_are_padded_with_zeros_keep_working(hvd):
    def function(mask, position_ids, labels, pixels):
        return ((position_ids + labels + pixels) * mask).sum(1)

    labels = torch.where(POSITIONS < 3, -100, 7) * MASK  # the prompt is ignored
    pixels = torch.where(POSITIONS % 2 == 0, 156, 0).byte().expand_as(MASK)  # -100 in 8 bits
    batch = MASK, POSITIONS.expand_as(MASK), labels, pixels
    call = hvd.data_parallel(function, mask="mask", padded=["position_ids", "labels", "pixels"])
    assert torch.equal(call(*batch), function(*batch))


@pytest.mark.parametrize("convert", [torch.clone, torch.Tensor.numpy])
def test_floats_with_a_floor_of_minus_100_are_not_labels(hvd, convert):
    def function(mask, decibels):
        return (torch.as_tensor(decibels) * mask).sum(1)

    decibels = torch.where(LENGTHS[:, None] + 2 > POSITIONS, -20.0, -100.0)
    call = hvd.data_parallel(function, mask="mask", padded=["decibels"])
    torch.testing.assert_close(call(MASK, convert(decibels)), function(MASK, decibels))


# --- the shapes of attention ---------------------------------------------------------------------

KEYS = MASK[:, None, None]
CAUSAL = KEYS & (POSITIONS[:, None] >= POSITIONS)


def attend(x, allowed):
    """Returns the first position's result of attention with one head."""
    attend.widths.append(x.shape[1])
    allowed = allowed if allowed.ndim == 4 else allowed[:, None]
    return nn.functional.scaled_dot_product_attention(*[x[:, None]] * 3, allowed)[:, 0, 0]


def check_attention(hvd, function, allowed, **options):
    attend.widths, x = [], torch.randn(8, 100, 4, dtype=torch.float64, requires_grad=True)
    results = hvd.data_parallel(function, **options)(x, allowed), function(x, allowed)
    torch.testing.assert_close(*([y, torch.autograd.grad(y.sin().sum(), x)] for y in results))
    assert max(attend.widths[:-1]) <= max(LENGTHS) + 1


@pytest.mark.parametrize(
    ("allowed", "options"),
    [
        (KEYS, {"mask": "allowed", "padded": ["x"]}),
        (KEYS.float(), {"mask": "allowed", "padded": ["x"]}),
        (KEYS[:, 0].long(), {"mask": "allowed", "padded": ["x"]}),
        (CAUSAL, {"mask": "allowed", "padded": {"x": 1, "allowed": 2}}),
        (CAUSAL[:, 0].float(), {"mask": "allowed", "padded": {"x": 1, "allowed": [1, 2]}}),
        (CAUSAL, {"mask": lambda *_: LENGTHS, "padded": {"x": 1, "allowed": (-2, -1)}}),
    ],
)
def test_mask_in_a_shape_of_attention_removes_the_padding(hvd, allowed, options):
    check_attention(hvd, lambda x, allowed: attend(x, allowed.bool()), allowed, **options)


def test_additive_mask_raises_and_its_conversion_is_exact(hvd):
    def function(x, bias):
        return attend(x, bias)

    bias = torch.where(KEYS, 0, -math.inf).double()
    with pytest.raises(hvd.UsageError, match=r"bias has negative values.*bias == 0"):
        check_attention(hvd, function, bias.flip(-1), mask="bias", padded=["x"])
    check_attention(
        hvd, function, bias, mask=lambda x, bias: bias == 0, padded={"x": 1, "bias": -1}
    )


@pytest.mark.parametrize(
    ("dims", "message"),
    [((1, 3), "in dimension 1 the 100 positions"), ((), "dimensions of the positions")],
)
def test_each_padded_dimension_must_have_the_positions(hvd, dims, message):
    with pytest.raises(hvd.UsageError, match=message):
        hvd.data_parallel(lambda mask, x: None, mask="mask", padded={"x": dims})(MASK, CAUSAL)


# --- padded results ------------------------------------------------------------------------------


@pytest.mark.parametrize("convert", [torch.clone, torch.Tensor.numpy])
def test_fill_value_keeps_the_maximum_of_negative_scores(hvd, convert):
    def function(scores, mask):
        scores = scores.masked_fill(~mask, -math.inf)
        return {"start": convert(scores), "end": convert(scores[:, None]), "mask": convert(mask)}

    results = {"end": {"dim": 2, "fill": -math.inf}, "mask": 1, ...: {"fill": -math.inf}}
    call = hvd.data_parallel(function, mask="mask", padded=["scores"], padded_results=results)
    scores = -1 - torch.rand(MASK.shape)
    torch.testing.assert_close(call(scores, MASK), function(scores, MASK))


@pytest.mark.parametrize(
    ("dtype", "fill"),
    [(torch.int64, -math.inf), (torch.int64, 0.5), (torch.uint8, -100), (torch.half, -1e9)],
)
def test_fill_value_must_fit_the_type_of_its_result(hvd, dtype, fill):
    results = {...: {"fill": fill}}
    call = hvd.data_parallel(lambda mask: mask.to(dtype), mask="mask", padded_results=results)
    with pytest.raises(hvd.UsageError, match=f"fill value {fill} for result, which is {dtype}"):
        call(MASK)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("lengths", [LENGTHS, torch.tensor([1, 1, 90, 1]), torch.full((8,), 6)])
def test_result_with_one_position_less_is_padded_again(hvd, lengths):
    model = nn.Sequential(nn.Embedding(50, 8), nn.Linear(8, 50), nn.LogSoftmax(-1)).double()

    def log_probabilities(tokens, mask):
        assert tokens.shape[1] > 1
        return model(tokens[:, :-1]).gather(2, tokens[:, 1:, None]).squeeze(2) * mask[:, 1:]

    batch = torch.randint(1, 50, (len(lengths), 100)), lengths[:, None] > POSITIONS
    options = {"mask": "mask", "padded": ["tokens"]}
    with pytest.raises(hvd.UsageError, match="or one less, pass padded_results=True"):
        hvd.data_parallel(log_probabilities, **options)(*batch).sum()
    found = hvd.data_parallel(log_probabilities, **options, padded_results=True)(*batch)
    expected = log_probabilities(*batch)
    torch.testing.assert_close(found, expected)
    gradients = (torch.autograd.grad(x.sin().sum(), model[0].weight) for x in (found, expected))
    torch.testing.assert_close(*gradients)


@pytest.mark.depends_on_size
def test_named_result_with_a_constant_size_is_not_taken_for_a_shifted_one(hvd):
    call = hvd.data_parallel(lambda x: torch.ones(len(x), 6), mask="x", padded_results=True)
    with pytest.raises(hvd.UsageError, match=r"padded_results names it.*do not name it"):
        call(POSITIONS.expand(8, -1) < 6).sum()  # the pieces have 6 and 7 positions


def test_total_is_not_iterable_for_a_container_that_tries(hvd):
    def function(mask):
        total = hvd.batch_sum(mask.sum())
        with pytest.raises(TypeError, match="can only be returned") as caught:
            iter(total)
        assert isinstance(caught.value, hvd.UsageError)
        return total

    assert hvd.data_parallel(function, mask="mask")(MASK) == LENGTHS.sum()


# --- several masks, and strides ------------------------------------------------------------------


@pytest.mark.ranks(2, 4)
@pytest.mark.depends_on_size
@pytest.mark.parametrize("pieces", [None, 1])
@pytest.mark.parametrize("are_similar", [True, False])
def test_slowest_rank_has_fewer_positions_than_with_equal_parts(hvd, are_similar, pieces):
    positions = equal_parts = 0

    @hvd.data_parallel(
        mask=["attention_mask", is_label], padded=[["input_ids"], ["labels"]], pieces=pieces
    )
    def call(input_ids, attention_mask, labels):
        nonlocal positions
        positions += input_ids.numel() + labels.numel()
        return translate(input_ids, attention_mask, labels)

    for _ in range(10):
        source, target = (torch.randn(2, 32) * 0.6 + 3.4).exp().long().clamp(4, 256)
        target = source + target // 10 if are_similar else target
        batch = mask_of(source).long(), mask_of(source), torch.where(mask_of(target), 1, -100)
        assert torch.equal(call(*batch), source + target)
        parts = zip(source.chunk(hvd.size()), target.chunk(hvd.size()), strict=True)
        equal_parts += max(len(x) * int(x.max() + y.max()) for x, y in parts)
    assert max(hvd.allgather_object(positions)) < 0.85 * equal_parts


def test_call_may_omit_one_of_its_masks(hvd):
    call = hvd.data_parallel(
        translate, mask=[is_label, "attention_mask"], padded=[["labels"], ["input_ids"]]
    )
    assert torch.equal(call(MASK.long(), MASK, None), LENGTHS)


def test_masks_with_the_same_name_need_one_function_each(hvd):
    def function(chosen, rejected):
        return chosen["mask"].sum(1) - rejected["mask"].sum(1)

    pair = {"mask": MASK}, {"mask": MASK.flip(0)[:, :90]}
    with pytest.raises(hvd.UsageError, match=r"names both.*a list with one function for each"):
        hvd.data_parallel(function, mask="mask")(*pair)
    masks = [lambda chosen, _: chosen["mask"], lambda _, rejected: rejected["mask"]]
    call = hvd.data_parallel(function, mask=masks, padded=[["chosen"], ["rejected"]])
    assert torch.equal(call(*pair), function(*pair))


@pytest.mark.depends_on_size
def test_result_per_position_of_one_of_several_masks_must_be_named(hvd):
    def function(first, second):
        return {"states": second * 2.0}

    batch = MASK, POSITIONS.expand_as(MASK) < 6
    with pytest.raises(hvd.UsageError, match=r"one item per mask, and \['states'\] for its mask"):
        hvd.data_parallel(function, mask=["first", "second"])(*batch)["states"].sum()
    for results in [[], ["states"]], [False, True]:
        call = hvd.data_parallel(function, mask=["first", "second"], padded_results=results)
        torch.testing.assert_close(call(*batch), function(*batch))


def test_dimension_of_an_argument_belongs_to_one_mask(hvd):
    call = hvd.data_parallel(translate, mask=["attention_mask", is_label], padded=[["labels"]] * 2)
    with pytest.raises(
        hvd.UsageError, match=r"1 of labels belongs to both mask\[0\] and mask\[1\]"
    ):
        call(MASK, MASK, MASK.long())


@pytest.mark.ranks(2, 4)
@pytest.mark.depends_on_size
def test_stride_gives_the_ranks_equal_seconds_of_speech(hvd):
    samples = 0

    @hvd.data_parallel(mask="lengths", padded=["audio"], stride=320)
    def count(audio, lengths):
        nonlocal samples
        samples += audio.numel()
        return audio.sum(1)

    for _ in range(3):
        lengths = ((torch.randn(32) * 0.6 + 1.4).exp().clamp(1, 15) * 16000).long()
        assert torch.equal(count(mask_of(lengths), lengths), lengths)
    work = hvd.allgather_object(samples)
    assert max(work) < 1.2 * numpy.mean(work)


@pytest.mark.depends_on_size
def test_result_per_frame_raises_even_if_the_clips_have_equal_frames(hvd):
    mask = torch.arange(3200) < 1600 + torch.arange(8)[:, None]
    call = hvd.data_parallel(lambda x: x.unfold(1, 320, 320).sum(2), mask="x", stride=320)
    with pytest.raises(hvd.UsageError, match="depends on the padding"):
        call(mask).sum()


def test_copies_of_a_module_keep_their_masks(hvd):
    options = {"mask": ["input1", "input2"], "stride": [2, 1], "padded_results": [{...: 1}, []]}
    call = hvd.data_parallel(nn.Bilinear(1, 1, 1), **options)
    for each in copy.deepcopy(call), pickle.loads(pickle.dumps(call)):
        assert options.items() <= each.__reduce_ex__(2)[0].keywords.items()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mask": []}, "at least one mask"),
        ({"mask": ["a", 3]}, r"mask\[1\] has the value 3"),
        ({"mask": ["a", "b"], "padded": ["x", "y"]}, "one list of names for each of the 2"),
        ({"mask": ["a", "b"], "padded": [["x"]]}, "one list of names for each of the 2"),
        ({"mask": ["a", "b"], "padded_results": True}, r"padded_results=\[\[\], \[.logits.\]\]"),
        ({"mask": ["a", len], "padded": [["x"], []]}, r"mask\[1\] is a function"),
        ({"mask": "a", "padded": [["x"], ["y"]]}, "needs a list as mask"),
        ({"mask": "a", "padded": {"x": {"fill": 1}}}, "padded has the value"),
        ({"mask": "a", "padded_results": {"x": -math.inf}}, '"fill": -math.inf'),
        ({"mask": "a", "padded_results": {"x": {"value": 1}}}, '"fill": -math.inf'),
        ({"mask": "a", "stride": 0}, "stride has the value 0"),
        ({"mask": "a", "stride": [2, 1]}, "an integer of at least 1"),
        ({"mask": ["a", "b"], "stride": [320]}, "one integer for each of the 2"),
        ({"mask": ["a", "b"], "stride": [1, 2.0]}, r"stride\[1\] has the value 2.0"),
        ({"stride": 320}, "Also pass mask"),
    ],
)
def test_invalid_options_are_rejected_at_once(hvd, options, message):
    with pytest.raises(hvd.UsageError, match=message):
        hvd.data_parallel(torch.neg, **options)
