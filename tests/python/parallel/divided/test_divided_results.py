"""The kinds of results and arguments of ``data_parallel``, for batches of any size."""

from __future__ import annotations

import copy
import threading
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pack_sequence, pad_packed_sequence

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.filterwarnings("ignore:.*(beta state|prototype stage|deprecated):UserWarning"),
]


def batch_sizes(hvd):
    """Returns a full batch, and then every smaller one."""
    return [4 * hvd.size(), *range(3 * hvd.size(), 0, -1)]


class Tempered(nn.Linear):
    def __init__(self, shape):
        super().__init__(4, 2)
        self.log_temperature = nn.Parameter(torch.full(shape, 0.5))

    def forward(self, rows, mask=None):
        return super().forward(rows), self.log_temperature.exp()


@pytest.mark.parametrize("route", ["call", "forward", "mask"])
@pytest.mark.parametrize("shape", [(1,), (1, 1)])
def test_single_number_keeps_its_shape_and_gradient_in_a_short_batch(hvd, shape, route):
    single = Tempered(shape)
    options = {"mask": "mask"} if route == "mask" else {}
    model = hvd.data_parallel(copy.deepcopy(single), **options)
    for size in batch_sizes(hvd):
        rows = torch.randn(size, 4)
        mask = torch.arange(300) < torch.randint(1, 300, (size, 1))
        observed = []
        for each in model, single:
            scores, temperature = (each.forward if route == "forward" else each)(rows, mask)
            loss = (scores / temperature).square().sum()
            observed.append([temperature, torch.autograd.grad(loss, list(each.parameters()))])
        torch.testing.assert_close(*observed)


def test_single_number_in_a_first_batch_that_gives_some_ranks_one_row(hvd, engine):
    model, rows = hvd.data_parallel(Tempered((1,))), torch.randn(hvd.size() + 1, 4)
    torch.testing.assert_close(model(rows), model.module(rows))
    before = len(engine.calls)
    torch.testing.assert_close(model(rows), model.module(rows))
    assert len(engine.calls) == before + 1


def test_rank_that_has_missed_the_earlier_calls_learns_the_kind_from_the_others(hvd):
    model = Tempered((1,))
    old, new, rows = hvd.data_parallel(model), hvd.data_parallel(model), torch.ones(hvd.size(), 4)
    old(rows.repeat(3, 1))
    torch.testing.assert_close((new if hvd.rank() == 0 else old)(rows), model(rows))


def test_function_may_return_rows_where_it_has_returned_a_single_number(hvd):
    call = hvd.data_parallel(lambda x, is_constant: torch.ones(1) if is_constant else x * 2)
    assert call(torch.ones(4 * hvd.size()), is_constant=True).tolist() == [1]
    for size in hvd.size() + 1, hvd.size():
        rows = torch.randn(size)
        assert torch.equal(call(rows, is_constant=False), rows * 2)


UNJOINED = {
    "table": lambda x: torch.ones(2, 5),
    "array": lambda x: x.numpy().T,
    "flat": torch.flatten,
    "list of rows": list,
    "list of numbers": lambda x: x[:, 0].tolist()[1:],
    "sparse": lambda x: x.to_sparse(),
    "lock": lambda x: threading.Lock(),
}


@pytest.mark.parametrize("options", [{}, {"mask": "mask", "pieces": 3}])
@pytest.mark.parametrize("kind", UNJOINED)
def test_result_without_rows_raises_on_use_for_every_batch_size(hvd, kind, options):
    def function(rows, mask):
        return {"scores": layer(rows), "other": UNJOINED[kind](rows)}

    layer, call = nn.Linear(40, 2), hvd.data_parallel(function, **options)
    for size in batch_sizes(hvd)[: None if not options else 1]:
        rows, mask = torch.randn(size, 40), torch.arange(300) < torch.randint(1, 300, (size, 1))
        result = call(rows, mask)
        found, expected = (
            [x, torch.autograd.grad(x.sin().sum(), layer.weight)]
            for x in (result["scores"], layer(rows))
        )
        torch.testing.assert_close(found, expected)
        if kind != "list of numbers" or size > hvd.size():
            with pytest.raises(hvd.UsageError, match=r"data_parallel: result\['other'\]"):
                result["other"][0] + 1


UNEQUAL_PARTS = {
    "similarities": (lambda x: x @ x.T, r"rows of shape \[\d\] on rank.*another shape.*pairs"),
    "squeezed": (lambda x: x[:, :1].squeeze(), r"rank 0, but a single number .*squeeze\(-1\)"),
    "None": (lambda x: x if len(x) > 1 else None, "rank 0, but None on rank 1. Return the same"),
    "dtype": (lambda x: x if len(x) > 1 else x.double(), "float32 .* rank 0, but torch.float64"),
    "fields": (lambda x: {"a": x} if len(x) > 1 else {}, r"\['a'\] on rank 0, but .* rank 1"),
}


@pytest.mark.parametrize("kind", UNEQUAL_PARTS)
def test_result_that_differs_between_unequal_parts_raises_on_use(hvd, kind):
    other, message = UNEQUAL_PARTS[kind]
    call = hvd.data_parallel(lambda x: (other(x.sin()), x.sin()))
    rows = torch.randn(hvd.size() + 1, 3, requires_grad=True)
    unjoined, sines = call(rows)
    torch.testing.assert_close(torch.autograd.grad(sines.sum(), rows)[0], rows.cos())
    with pytest.raises(hvd.UsageError, match=rf"result\[0\].*{message}"):
        unjoined + 1
    rows = torch.randn(2 * hvd.size(), 3)
    if kind != "similarities":
        torch.testing.assert_close(call(rows)[0], other(rows.sin()))


class Labeled(torch.Tensor):
    """Like the subclasses of Torchvision, whose operations return plain tensors."""

    @classmethod
    def __torch_function__(cls, function, _types, args=(), kwargs=None):
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **(kwargs or {}))


class Inherited(torch.Tensor):
    """Has PyTorch's default, with which operations keep the class but not the attributes."""


def labeled(kind, tensor, label):
    result = tensor.as_subclass(kind)
    result.label = label
    return result


@pytest.mark.parametrize("options", [{}, {"mask": "mask", "pieces": 2}])
@pytest.mark.parametrize("needs_grad", [False, True])
@pytest.mark.parametrize("kind", [Labeled, Inherited])
def test_subclass_keeps_its_type_and_attributes(hvd, kind, needs_grad, options):
    @hvd.data_parallel(**options)
    def call(boxes, mask):
        assert (type(boxes), boxes.label) == (kind, "xyxy")
        return labeled(kind, boxes * 2, "xywh"), labeled(kind, boxes * 2, hvd.rank())

    plain = torch.randn(7, 4, requires_grad=needs_grad)
    mask = torch.arange(300) < torch.randint(1, 300, (7, 1))
    result, ambiguous = call(labeled(kind, plain, "xyxy"), mask)
    assert (type(result), result.label) == (kind, "xywh") and torch.equal(result, plain * 2)
    assert not hasattr(ambiguous, "label") and torch.equal(ambiguous, plain * 2)
    if needs_grad:
        assert torch.autograd.grad(result.sum(), plain)[0].unique() == 2


@pytest.mark.parametrize("options", [{}, {"mask": "mask", "pieces": 2}])
@pytest.mark.parametrize("memory_format", [torch.channels_last, torch.channels_last_3d])
def test_arguments_and_results_keep_their_channels_last(hvd, memory_format, options):
    @hvd.data_parallel(**options)
    def call(images, mask):
        assert images.is_contiguous(memory_format=memory_format)
        return images.sin(), images.contiguous()

    for size in 7, hvd.size(), 1:
        images = torch.randn((size, 3, 4, 5, 2)[: 4 + (memory_format != torch.channels_last)])
        images = images.contiguous(memory_format=memory_format).requires_grad_()
        sines, copied = call(images, torch.arange(300) < torch.randint(1, 300, (size, 1)))
        assert sines.is_contiguous(memory_format=memory_format) and copied.is_contiguous()
        torch.testing.assert_close(sines, images.sin())
        torch.testing.assert_close(torch.autograd.grad(sines.sum(), images)[0], images.cos())


def quantized(rows):
    return torch.quantize_per_tensor(rows, 0.1, 0, torch.qint8)


def per_channel(rows):
    scales = torch.linspace(0.1, 0.2, rows.shape[1])
    return torch.quantize_per_channel(rows, scales, scales.long(), 1, torch.qint8)


def nested(rows, layout=torch.strided):
    return torch.nested.nested_tensor(list(rows), layout=layout)


def dense(value):
    if value.is_nested:
        return torch.stack(value.unbind())
    return value.dequantize() if value.is_quantized else value.to_dense()


# Each constructor has the remedies for an argument and for a result.
SPECIAL = {
    "quantized": (quantized, None, "value.dequantize()"),
    "per channel": (per_channel, None, "value.dequantize()"),
    "COO": (torch.Tensor.to_sparse, None, "value.to_dense()"),
    "CSR": (torch.Tensor.to_sparse_csr, "value.to_sparse_coo()", "value.to_dense()"),
    "CSC": (torch.Tensor.to_sparse_csc, "value.to_sparse_coo()", "value.to_dense()"),
    "nested": (nested, "hvd.Samples(value.unbind())", "hvd.Samples(value.unbind())"),
    "jagged": (
        partial(nested, layout=torch.jagged),
        "hvd.Samples(value.unbind())",
        "hvd.Samples(value.unbind())",
    ),
}


@pytest.mark.parametrize("kind", SPECIAL)
def test_special_tensor_as_an_argument_works_or_has_a_remedy_that_works(hvd, kind):
    make, remedy, _ = SPECIAL[kind]
    value = make(torch.randn(7, 4).relu())
    call = hvd.data_parallel(
        lambda value: dense(nested(value) if type(value) is hvd.Samples else value)
    )
    if remedy is not None:
        with pytest.raises(hvd.UsageError, match=r"value is .* cannot be divided") as raised:
            call(value)
        assert f"Pass {remedy}" in str(raised.value)
    assert torch.equal(call(eval(remedy or "value", {"hvd": hvd, "value": value})), dense(value))


def test_argument_with_a_scale_per_row_works_unless_a_mask_reorders_it(hvd):
    def function(value, mask):
        return value.dequantize()

    value = per_channel(torch.randn(4, 7))
    mask = torch.arange(300) < torch.randint(1, 300, (7, 1))
    dims = {"in_dims": (1, 0), "out_dims": 1}
    assert torch.equal(hvd.data_parallel(function, **dims)(value, mask), dense(value))
    call = hvd.data_parallel(function, mask="mask", **dims)
    with pytest.raises(hvd.UsageError, match=r"Pass value\.dequantize\(\)"):
        call(value, mask)
    assert torch.equal(call(value.dequantize(), mask), dense(value))


@pytest.mark.parametrize("kind", SPECIAL)
def test_special_tensor_as_a_result_has_a_remedy_that_works(hvd, kind):
    make, _, remedy = SPECIAL[kind]
    rows = torch.randn(7, 4).relu()
    result = hvd.data_parallel(make)(rows)
    with pytest.raises(hvd.UsageError) as raised:
        dense(result)
    assert f"Return {remedy} instead" in str(raised.value)
    result = hvd.data_parallel(lambda x: eval(remedy, {"hvd": hvd, "value": make(x)}))(rows)
    assert torch.equal(torch.stack(list(result)), dense(make(rows)))


@pytest.mark.parametrize("kind", SPECIAL)
def test_special_tensor_without_rows_is_compared_between_the_ranks(hvd, kind):
    make, rows = SPECIAL[kind][0], torch.randn(2 * hvd.size(), 4)
    call = hvd.data_parallel(lambda x, table: (table, make(x)), in_dims=(0, None), out_dims=None)
    equal, different = call(rows, make(rows))
    assert torch.equal(dense(equal), dense(make(rows)))
    with pytest.raises(hvd.UsageError, match="differs between the parts"):
        dense(different)
    with pytest.raises(hvd.MismatchError, match="argument table has other values"):
        call(rows, make(rows.roll(hvd.rank(), 0)))


def test_packed_sequence_has_remedies_that_work(hvd):
    def run(padded, lengths, unpacks):
        outputs, (state, _) = lstm(pack_padded_sequence(padded, lengths, batch_first=True))
        if unpacks:
            outputs = pad_packed_sequence(outputs, batch_first=True, total_length=padded.shape[1])[
                0
            ]
        return outputs, state

    lstm = nn.LSTM(3, 4)
    packed = pack_sequence([torch.randn(length, 3) for length in (5, 4, 4, 3, 2, 2, 1)])
    with pytest.raises(hvd.UsageError, match=r"pad_packed_sequence\(input, batch_first=True\)"):
        hvd.data_parallel(lstm, out_dims=(0, 1))(packed)
    arguments = pad_packed_sequence(packed, batch_first=True)
    call = hvd.data_parallel(run, out_dims=(0, 1))
    outputs, state = call(*arguments, unpacks=False)
    torch.testing.assert_close(state, lstm(packed)[1][0])
    with pytest.raises(hvd.UsageError, match=r"PackedSequence.*total_length=width"):
        pad_packed_sequence(outputs)
    torch.testing.assert_close(call(*arguments, unpacks=True), run(*arguments, unpacks=True))


def test_packed_sequence_without_rows_keeps_its_gradient(hvd):
    def function(rows, prompts):
        return rows * prompts.data.sum(), prompts

    steps, rows = torch.randn(3, 2, requires_grad=True), torch.randn(5)
    observed = []
    for call in function, hvd.data_parallel(function, in_dims=(0, None), out_dims=(0, None)):
        scaled, prompts = call(rows, pack_sequence([steps, steps[:1]]))
        loss = scaled.sum() + prompts.data.square().sum()
        observed.append([scaled, prompts.batch_sizes, torch.autograd.grad(loss, steps)])
    torch.testing.assert_close(*observed)
