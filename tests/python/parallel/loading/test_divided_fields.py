"""A field that ``divided`` names supports what needs only a rank's rows, and raises otherwise."""

from __future__ import annotations

import copy
import pickle

import numpy
import pytest
import torch
from support.training.parallel_loading import Pair
from torch.utils.data import DataLoader, TensorDataset

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has the conversions to a GPU"),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
]

IMAGES = torch.arange(60.0, device="cpu").view(5, 1, 3, 4)

SUPPORTED = {
    "to": lambda x: x.to("cpu", torch.float64, non_blocking=True),
    "to another": lambda x: x.to(torch.ones(1, dtype=torch.int32)).type_as(torch.ones(1)),
    "type": lambda x: x.type(torch.LongTensor).half().float(),
    "copies": lambda x: torch.clone(x).detach().data.contiguous(memory_format=torch.channels_last),
    "Variable": torch.autograd.Variable,
    "as_tensor": torch.as_tensor,
    "arithmetic": lambda x: 1 - (-x / 255 * 2 + 3) ** 2 // 0.5 % 7,
    "reflected": lambda x: numpy.float64(2) * (3 / (1 + x)) + 1,
    "in place": lambda x: x.div_(4).sub_(1).__imul__(2).clamp_(0, 9),
    "comparison": lambda x: (x > 20).float(),
    "view": lambda x: x.view(x.size(0), -1).view(-1, 6, 2),
    "reshape": lambda x: torch.flatten(x, 1).reshape(len(x), 2, 6).unsqueeze(1).squeeze(),
    "permute": lambda x: x.permute(0, 3, 1, 2).transpose(1, -1).movedim(1, 2).flatten(1),
}
UNSUPPORTED = {
    "mean": lambda x: x.mean(),
    "index": lambda x: x[0],
    "assignment": lambda x: x.__setitem__(0, 1),
    "iteration": list,
    "numpy": numpy.asarray,
    "tolist": lambda x: x.tolist(),
    "two fields": lambda x: x + x,
    "tensor": lambda x: IMAGES * x,
    "cat": lambda x: torch.cat([x]),
    "new_tensor of a field": lambda x: x.new_tensor(x),
    "rows merged": lambda x: x.view(-1, 4),
    "rows moved": lambda x: x.transpose(0, 1),
    "other dtype": lambda x: x.view(torch.int32),
    "gradient": lambda x: x.requires_grad_(),
    "setting": lambda x: setattr(x, "requires_grad", True),
    "undivided module": torch.nn.Linear(4, 1, device="cpu"),
    "pickle": pickle.dumps,
    "deepcopy": copy.deepcopy,
}


@pytest.fixture
def field(hvd):
    return next(iter(hvd.parallel_loader(DataLoader(TensorDataset(IMAGES), 5), divided=0)))[0]


def test_field_has_the_metadata_of_the_whole_batch(field):
    assert (field.shape, len(field), field.numel(), field.ndim) == (IMAGES.shape, 5, 60, 4)
    assert (field.dtype, field.device, field.type()) == (IMAGES.dtype, IMAGES.device, IMAGES.type())
    assert not field.requires_grad
    assert torch.ones(1, dtype=torch.int64).to(field).dtype == torch.float32
    assert "[5, 1, 3, 4]" in f"{field}"


@pytest.mark.parametrize("name", SUPPORTED)
def test_operation_on_own_rows_equals_one_process(hvd, field, name):
    found, expected = SUPPORTED[name](field), SUPPORTED[name](IMAGES.clone())
    assert found.shape == expected.shape
    torch.testing.assert_close(hvd.data_parallel(torch.clone)(found), expected, rtol=0, atol=0)


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_other_operation_raises_with_the_remedy(hvd, field, name):
    with pytest.raises(hvd.UsageError, match=r"all rows of the field 0.*Move the operation into a"):
        UNSUPPORTED[name](field)


@pytest.mark.parametrize(
    "create",
    [
        lambda x: x.new([1, 2]),
        lambda x: x.new_tensor([1, 2]),
        lambda x: x.new_zeros(x.shape),
        lambda x: x.new_ones(len(x), dtype=torch.int32),
        lambda x: x.new_full((2,), 3),
        lambda x: x.new_empty(7).fill_(1),
    ],
)
def test_new_tensor_is_an_ordinary_tensor(field, create):
    found = create(field.double())
    assert type(found) is torch.Tensor
    torch.testing.assert_close(found, create(IMAGES.double()), rtol=0, atol=0)


def test_call_changes_a_field_in_place_as_one_process_does(hvd, field):
    assert torch.equal(hvd.data_parallel(lambda x: x.mul_(2))(field), IMAGES * 2)
    assert torch.equal(hvd.data_parallel(torch.clone)(field), IMAGES * 2)
    assert torch.equal(hvd.data_parallel(lambda x: x.squeeze_(1))(field), IMAGES[:, 0] * 2)


def test_collective_rejects_a_field(hvd, field):
    with pytest.raises(hvd.UsageError):
        hvd.allgather(field)


def test_operation_works_inside_a_divided_call_or_without_divided(hvd, field):
    found = hvd.data_parallel(lambda batch: batch["x"][:, 0] + batch["x"].amax(1))({"x": field})
    (whole,) = next(iter(hvd.parallel_loader(DataLoader(TensorDataset(IMAGES), 5))))
    assert torch.equal(found, IMAGES[:, 0] * 2)
    assert torch.equal(whole[:, 0] + whole.amax(1), found)


def test_call_gathers_a_field_without_rows_or_with_rows_in_another_dimension(hvd, field):
    call = hvd.data_parallel(lambda x, table: x + table.sum(), in_dims=(0, None))
    assert torch.equal(call(torch.zeros(7), field), IMAGES.sum().expand(7))
    assert torch.equal(hvd.data_parallel(torch.neg, in_dims=3, out_dims=3)(field), -IMAGES)


def test_compiled_step_accepts_a_field(hvd, field):
    model = hvd.data_parallel(torch.nn.Flatten())
    step = torch.compile(lambda x: model(x.double() / 2) + 1, backend="eager")
    assert torch.equal(step(field), IMAGES.flatten(1).double() / 2 + 1)


@pytest.mark.parametrize(
    ("build", "divided", "get"),
    [
        (lambda x: x, 0, lambda batch: [batch]),
        (lambda x: Pair(1, x), "second", lambda batch: [batch.second]),
        (lambda x: Pair(1, x), 1, lambda batch: [batch.second]),
        (lambda x: ({"a": x, "b": "text"}, 1, x), (0, 2), lambda batch: [batch[0]["a"], batch[2]]),
    ],
)
def test_index_key_or_several_name_the_fields(hvd, build, divided, get):
    batch = next(iter(hvd.parallel_loader(DataLoader(list(map(build, IMAGES)), 5), divided)))
    for each in get(batch):
        assert len(each.own_rows) <= -(-5 // hvd.size())
        assert torch.equal(hvd.data_parallel(torch.clone)(each), IMAGES)


@pytest.mark.parametrize("divided", ["images", 0, "name"])
def test_name_without_a_tensor_raises_with_the_fields(hvd, divided):
    loader = hvd.parallel_loader(DataLoader([{"image": 1.0, "name": "a"}] * 4, 4), divided)
    with pytest.raises(hvd.UsageError, match=r"divided names .* are \['image', 'name'\]"):
        next(iter(loader))


def test_mask_that_cuts_the_labels_of_a_field_raises(hvd):
    labels = torch.tensor([[1, 2, 3], [1, -100, -100], [1, 2, 3], [1, 2, 3]])
    loader = DataLoader(TensorDataset(labels, torch.tensor([3, 1, 3, 2])), 4)
    call = hvd.data_parallel(lambda y, lengths: lengths, mask="lengths", padded=["y"])
    with pytest.raises(hvd.UsageError, match="cuts real labels"):
        call(*next(iter(hvd.parallel_loader(loader, divided=0))))


@pytest.mark.ranks(2)
def test_number_that_differs_between_the_ranks_raises_in_the_call(hvd, field):
    with pytest.raises(hvd.MismatchError, match="the argument"):
        hvd.data_parallel(torch.clone)(field * (1.0 + hvd.rank()))


@pytest.mark.ranks(2)
def test_error_before_the_exchange_of_a_field_raises_on_all_ranks(hvd, field):
    def mask(x):
        if hvd.rank() == 1:
            raise KeyError("no mask")
        return x > 0

    with pytest.raises(KeyError, match="no mask"):
        hvd.data_parallel(lambda x: x, mask=mask, padded=["x"])(field.flatten(1))


@pytest.mark.ranks(2)
def test_shares_that_differ_between_the_ranks_raise(hvd, field):
    shares = [9.0 if each == hvd.rank() else 1.0 for each in range(hvd.size())]
    with pytest.raises(hvd.MismatchError, match="Pass the same mask, pieces and shares"):
        hvd.data_parallel(torch.clone, shares=shares)(field)
