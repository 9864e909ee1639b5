"""Some calls compare whole values across the ranks, and the others a bounded sample of them."""

from __future__ import annotations

import copy
import gc
import pickle
import sys
from collections import Counter
from pathlib import Path

import hora
import pytest
import torch
from support.operations.recorder import Recorder
from torch import nn
from torch.testing import assert_close

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]


@pytest.fixture(autouse=True)
def next_call_works(hvd):
    yield
    assert hvd.data_parallel(torch.neg)(torch.arange(5)).tolist() == [0, -1, -2, -3, -4]


def deep_model(layers=100):
    body = nn.Sequential(*(nn.LayerNorm(4) for _ in range(layers)))
    return nn.Sequential(body, nn.Sequential(nn.Linear(4, 3)))


def call_times(call, count, *arguments):
    with torch.no_grad():
        for _ in range(count):
            call(*arguments)


# --- parameters and buffers ----------------------------------------------------------------------


@pytest.mark.parametrize(("before", "passing"), [(0, 0), (3, 0), (4, 3), (128, 63)])
def test_whole_state_is_compared_in_calls_1_2_4_and_then_every_64th(hvd, before, passing):
    model, inputs = nn.Identity(), torch.ones(4)
    for index in range(300):
        model.register_buffer(f"table_{index}", torch.ones(2))
    call_times(hvd.data_parallel(nn.Linear(1, 1)), 3, torch.ones(4, 1))  # has its own count
    call_times(hvd.data_parallel(model), before, inputs)
    model.table_299 += hvd.rank() == 1
    call = hvd.data_parallel(lambda x: model(x))  # noqa: PLW0108
    call_times(call, passing, inputs)
    for _ in range(2):
        with pytest.raises(hvd.MismatchError, match="'table_299' has other values on rank 1 than"):
            call(inputs)


def test_other_calls_compare_one_tensor_in_turn(hvd):
    for index in range(6):
        model, inputs = nn.Sequential(*(nn.Linear(2, 2) for _ in range(3))), torch.ones(4, 2)
        call = hvd.data_parallel(model)
        call_times(call, 16, inputs)
        name, parameter = list(model.named_parameters())[index]
        parameter.data += hvd.rank() == 1
        with pytest.raises(hvd.MismatchError, match=f"parameter '{name}' has other values"):
            call_times(call, 12, inputs)


def test_statistics_that_differ_raise_in_the_first_evaluation_after_many_calls(hvd):
    model = nn.Sequential(deep_model(), nn.BatchNorm1d(3))
    optimizer = torch.optim.SGD(model.parameters())
    optimizer = hvd.wrap_optimizer(optimizer, model, average_running_stats=False)
    call, inputs = hvd.data_parallel(model), torch.randn(4 * hvd.size(), 4)
    call_times(call, 9, inputs)
    with pytest.raises(hvd.MismatchError, match=r"running statistic '1\.running_mean'"):
        call.eval()(inputs)


@pytest.mark.parametrize("loaded", ["head", "model", "proxy", "parent"])
@pytest.mark.parametrize("rank", [0, 1])
def test_weights_that_one_rank_loads_raise_in_the_next_call(hvd, loaded, rank):
    model, inputs = deep_model(), torch.randn(6, 4)
    call = hvd.data_parallel(model)
    parent = nn.ModuleDict({"network": call})
    target = {"head": model[1][0], "model": model, "proxy": call, "parent": parent}[loaded]
    best = copy.deepcopy(target.state_dict())
    model[1][0].weight.data += 1
    call_times(call, 9, inputs)
    if hvd.rank() == rank:
        target.load_state_dict(best)
    with pytest.raises(hvd.MismatchError, match=r"'1\.0\.weight' has other .*weights on all ranks"):
        call(inputs)
    target.load_state_dict(best)
    assert_close(call(inputs), model(inputs))


def test_rank_may_load_equal_weights_or_another_model(hvd, engine):
    model, inputs = deep_model(3), torch.randn(6, 4)
    call, other = hvd.data_parallel(model), copy.deepcopy(model)
    plain = pickle.dumps(model)
    call_times(call, 4, inputs)
    if hvd.is_primary():
        other.load_state_dict(model.state_dict())
    before = len(engine.calls)
    call(inputs)
    assert len(engine.calls) == before + 1
    if hvd.is_primary():
        model.load_state_dict(other.state_dict())
    assert_close(call(inputs), model(inputs))
    before = len(engine.calls)
    call_times(call, 9, inputs)  # the ranks agree on the schedule again
    assert len(engine.calls) == before + 9
    assert len(pickle.dumps(model)) == len(plain)


def test_model_that_only_some_ranks_have_called_before(hvd):
    model, inputs = hvd.data_parallel(nn.Linear(5000, 2)), torch.randn(4, 5000)
    call_times(model, 4, inputs)
    model = model if hvd.is_primary() else copy.deepcopy(model)
    for _ in range(4):
        assert_close(model(inputs), model.module(inputs))
    with pytest.raises(hvd.MismatchError, match="argument input has other values"):
        model(inputs + hvd.rank())


def test_rounding_costs_further_collectives_only_in_the_calls_that_are_due(hvd, engine):
    model, inputs = nn.Linear(4, 4), torch.randn(4, 4)
    model.weight.data *= 1 + 1e-6 * hvd.rank()
    model.register_buffer("bounds", torch.tensor([-torch.inf, torch.nan, 1 + 1e-6 * hvd.rank()]))
    call = hvd.data_parallel(model)
    call_times(call, 8, inputs)
    before = len(engine.calls)
    call_times(call, 7, inputs)
    assert len(engine.calls) == before + 7


DTYPES = "float8_e4m3fn float8_e5m2 float4_e2m1fn_x2 uint16 uint64 bool bfloat16 complex64"


@pytest.mark.parametrize("name", [each for each in DTYPES.split() if hasattr(torch, each)])
def test_transposed_tensor_of_any_dtype_is_compared(hvd, name):
    def create(seed):
        generator = torch.Generator().manual_seed(seed)
        values = torch.randint(2 if name == "bool" else 64, (96, 80), generator=generator)
        dtype = getattr(torch, name)
        return (values.byte().view(dtype) if "float4" in name else values.to(dtype)).t().conj()

    model, inputs = nn.Identity(), torch.ones(4)
    model.register_buffer("frozen", create(0))
    model.register_buffer("contiguous", create(0).t())
    call = hvd.data_parallel(lambda x, table: model(x), in_dims=(0, None))
    call_times(call, 4, inputs, create(0))
    with pytest.raises(hvd.MismatchError, match="argument table has other values"):
        call(inputs, create(hvd.rank()))
    model.frozen = create(hvd.rank())
    with pytest.raises(hvd.MismatchError, match="buffer 'frozen' has other values"):
        call(inputs, create(0))


def count_python_calls(function):
    """Returns the calls that hora's own code makes, also those of C functions."""
    package, counts = str(Path(hora.__file__).parent), Counter()

    def count(frame, event, _):
        if event in ("call", "c_call") and frame.f_code.co_filename.startswith(package):
            counts[frame.f_code.co_name] += 1

    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(None)
    return counts


@pytest.mark.parametrize("options", [{}, {"mask": "mask", "pieces": 1}])
def test_ordinary_call_does_no_work_per_parameter_or_module(hvd, options):
    def count(layers):
        model, inputs, mask = deep_model(layers), torch.randn(4, 4), torch.ones(4, 2)
        optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
        call = hvd.data_parallel(lambda x, mask: model(x), **options)
        call_times(call, 32, inputs, mask)
        counts = count_python_calls(lambda: call_times(call, 31, inputs, mask))
        del optimizer
        return counts.total()

    assert count(100) < count(2) + 31 * 20


# --- arguments -----------------------------------------------------------------------------------

HOLDERS = {
    "tensor": lambda hvd, rows: rows,
    "integers": lambda hvd, rows: rows.mul(9).long(),
    "transposed": lambda hvd, rows: rows.t().contiguous().t(),
    "array": lambda hvd, rows: rows.numpy(),
    "samples": lambda hvd, rows: hvd.Samples({"x": each, "name": "a"} for each in rows),
}


@pytest.mark.parametrize("kind", HOLDERS)
def test_every_call_finds_other_batches_and_a_due_one_finds_one_other_element(hvd, kind):
    call, rows = hvd.data_parallel(lambda first, batch: first), torch.randn(40, 2000)
    first, hold = torch.ones(40), HOLDERS[kind]
    call_times(call, 4, first, hold(hvd, rows))
    for _ in range(3):
        with pytest.raises(hvd.MismatchError, match="argument batch has other values on rank 1 "):
            call(first, hold(hvd, rows.roll(int(hvd.rank() == 1), 0)))
        call(first, hold(hvd, rows * (1 + 1e-6 * hvd.rank() * (kind != "integers"))))
    rows[17, 1234] += 30 * (hvd.rank() == 1)
    with pytest.raises(hvd.MismatchError, match="argument batch has other values on rank 1 "):
        call(first, hold(hvd, rows))


@pytest.mark.parametrize("kind", ["tensor", "integers", "transposed"])
def test_operators_of_an_ordinary_call_do_not_depend_on_the_size_of_an_argument(hvd, kind):
    def count(width):
        call = hvd.data_parallel(lambda first, batch: first)
        arguments = torch.ones(8), HOLDERS[kind](hvd, torch.ones(8, width))
        call_times(call, 4, *arguments)
        with Recorder() as recorder:
            call(*arguments)
        return Counter(recorder.operators)

    assert count(300_000) == count(1000)


# --- the gradients of the results ----------------------------------------------------------------


def train(call, models, loss_of, steps=5, wrap=lambda optimizer, _: optimizer):
    whole = nn.ModuleList(models)
    optimizer = wrap(torch.optim.SGD(whole.parameters(), 0.1), whole)
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(call(torch.randn(8, 4))).backward()
        optimizer.step()


@pytest.mark.parametrize("evaluations", [0, 20])
@pytest.mark.parametrize("result", ["tensor", "Samples"])
def test_labels_that_differ_between_the_ranks_raise(hvd, result, evaluations):
    def loss_of(labels):
        return lambda rows: nn.functional.cross_entropy(torch.stack(list(rows)), labels)

    model, labels = nn.Linear(4, 3), torch.arange(8) % 3
    call = hvd.data_parallel(model if result == "tensor" else lambda x: hvd.Samples(model(x)))
    call_times(call, evaluations, torch.ones(8, 4))
    message = r"gradient of result of .* on rank 1 than .* labels.*PYTHONHASHSEED.*set_seed"
    with pytest.raises(hvd.MismatchError, match=message):
        train(call, [model], loss_of((labels + (hvd.rank() == 1)) % 3), steps=2)
    train(call, [model], loss_of(labels), wrap=hvd.wrap_optimizer)


def test_opposite_gradients_of_two_results_do_not_cancel(hvd):
    model, signs = nn.Linear(4, 2), torch.tensor([1.0, -1] * 4).roll(int(hvd.rank() == 1))
    call = hvd.data_parallel(lambda x: model(x).unbind(1))
    with pytest.raises(hvd.MismatchError, match=r"gradient of result\[0\] .* or result\[1\]"):
        train(call, [model], lambda pair: ((pair[0] - pair[1]) * signs).sum())


def test_dropout_in_a_head_needs_equal_seeds(hvd, engine):
    body, head = nn.Linear(4, 16), nn.Sequential(nn.Dropout(), nn.Linear(16, 1))
    call = hvd.data_parallel(body)
    before = len(engine.calls)
    for _ in range(5):
        torch.autograd.grad(head(hidden := call(torch.ones(8, 4))).sum(), hidden)
    assert len(engine.calls) == before + 5
    train(call, [body, head], lambda x: head(x).sum())
    torch.manual_seed(hvd.rank())
    call = hvd.data_parallel(copy.deepcopy(body))
    head(call(torch.ones(8, 4))).sum().backward()
    with pytest.raises(hvd.MismatchError, match=r"gradient of result of Linear .*set_seed"):
        call(torch.ones(8, 4))


def test_head_that_drifts_apart_by_rounding_is_no_fault(hvd):
    model, target, drift = nn.Linear(4, 3), torch.randn(8, 3), iter([1e-6, 1e-3, 0.1, 1, 9])
    scale = torch.arange(3.0) * hvd.rank()
    loss_of = lambda x: ((x - target) * (1 + next(drift) * scale)).square().mean()  # noqa: E731
    train(hvd.data_parallel(model), [model], loss_of)


def test_overflow_of_a_scaled_loss_is_no_fault(hvd):
    model, scaler = nn.Linear(4, 3), torch.amp.GradScaler("cpu", init_scale=2.0**19)
    call = hvd.data_parallel(model)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.1), model)
    for _ in range(9):
        optimizer.zero_grad()
        scaler.scale(call(torch.randn(8, 4)).half().float().square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() < 2.0**19


def test_pass_that_only_some_ranks_make_is_no_fault(hvd):
    model, inputs = nn.Linear(4, 3), torch.randn(8, 4)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.1), model)
    call = hvd.data_parallel(model)
    for _ in range(3):
        outputs = call(inputs)
        if hvd.is_primary():
            with optimizer.no_sync():
                outputs[0, 0].backward(retain_graph=True)
        optimizer.zero_grad()
        outputs.square().sum().backward()
        optimizer.step()


def test_result_that_another_call_has_read_may_get_different_gradients(hvd):
    encoder, classes = nn.Linear(4, 4), torch.randn(3, 4)
    reference, inputs = copy.deepcopy(encoder), torch.randn(8, 4)
    encode = hvd.data_parallel(encoder)
    for _ in range(3):
        prototypes = encode(classes)
        hvd.data_parallel(lambda x, p=prototypes: x @ p.t())(inputs).square().sum().backward()
        (inputs @ reference(classes).t()).square().sum().backward()
        assert_close(encoder.weight.grad, reference.weight.grad)
        encoder.zero_grad(), reference.zero_grad()


def test_losses_may_differ_with_the_parts_of_wrap_loader(hvd):
    encoder, classes, inputs = nn.Linear(4, 4), torch.randn(3, 4), torch.randn(12 * hvd.size(), 4)
    reference, encode = copy.deepcopy(encoder), hvd.data_parallel(encoder)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(encoder.parameters(), 0.1), encoder)
    loader = torch.utils.data.DataLoader(inputs, 3 * hvd.size())
    single = reference, torch.optim.SGD(reference.parameters(), 0.1), loader
    for call, each, batches in (encode, optimizer, hvd.wrap_loader(loader, optimizer)), single:
        for batch in batches:
            each.zero_grad()
            (batch @ call(classes).t()).square().mean().backward()
            each.step()
    assert_close(encoder.weight, reference.weight)
    del optimizer, each, batches
    gc.collect()
    encode = hvd.data_parallel(nn.Linear(4, 4))
    (next(iter(hvd.wrap_loader(loader))) @ encode(classes).t()).square().mean().backward()
    with pytest.raises(hvd.MismatchError, match="pass the wrapped optimizer to wrap_loader"):
        encode(classes)
