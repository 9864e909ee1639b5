"""The checks of divided calls on GPUs, whose values arrive after the call has returned."""

from __future__ import annotations

import copy
import gc
import sys
from contextlib import nullcontext

import pytest
import torch
from hora.errors import DivergenceWarning
from torch import nn
from torch.testing import assert_close

pytestmark = pytest.mark.ranks(2)


def next_call(hvd):
    torch.cuda.synchronize()
    hvd.data_parallel(torch.neg)(torch.ones(4))


@pytest.fixture(autouse=True)
def same_seed_and_next_call_works(hvd):
    hvd.set_seed(0)
    yield
    next_call(hvd)


def with_buffers(count):
    model = nn.Tanh()
    for index in range(count):
        model.register_buffer(f"table_{index}", torch.ones(3, device="cuda"))
    return model


def call_times(call, count, *arguments):
    for _ in range(count):
        call(*arguments)


@pytest.mark.parametrize("before", [0, 4])
@pytest.mark.parametrize("holder", ["tensor", "Samples"])
def test_different_arguments_raise_in_the_next_call(hvd, holder, before):
    hold = hvd.Samples if holder == "Samples" else torch.as_tensor
    call, first = hvd.data_parallel(lambda first, batch: first), torch.ones(8).cuda().bfloat16()
    rows = torch.randn(8, 3000).cuda()
    call_times(call, before, first, hold(rows * (1 + 1e-6 * hvd.rank())))
    call(first, hold(rows.roll(hvd.rank(), 0)))
    with pytest.raises(hvd.MismatchError, match=r"argument batch .* in an earlier call"):
        next_call(hvd)


def test_first_call_and_the_one_after_a_load_raise_themselves(hvd):
    model, inputs = nn.Linear(2, 2).cuda(), torch.ones(4, 2, device="cuda")
    call, equal = hvd.data_parallel(lambda x: model(x) + 1), copy.deepcopy(model.state_dict())
    model.bias.data.add_(hvd.rank())
    with pytest.raises(hvd.MismatchError, match=r"parameter 'bias' .* than on rank 0\. "):
        call(inputs)
    model.load_state_dict(equal)
    call_times(call, 5, inputs)
    if hvd.is_primary():
        model.load_state_dict({name: 2 * each for name, each in equal.items()})
    with pytest.raises(hvd.MismatchError, match=r"parameter 'weight' .* than on rank 0\. "):
        call(inputs)


@pytest.mark.parametrize("found_by", ["sample", "checksum"])
def test_buffer_that_comes_to_differ_raises_in_the_next_call(hvd, found_by):
    model, inputs = with_buffers(1 if found_by == "sample" else 20), torch.ones(4, device="cuda")
    call = hvd.data_parallel(model)
    call_times(call, 4 if found_by == "sample" else 7, inputs)
    model.table_0 += hvd.rank()
    call(inputs)
    torch.cuda.synchronize()
    with pytest.raises(hvd.MismatchError, match="buffer 'table_0' has other values"):
        call(inputs)


def test_rounding_is_no_difference(hvd, tmp_path):
    model, inputs = with_buffers(2), torch.ones(4, device="cuda")
    call = hvd.data_parallel(model)
    call_times(call, 3, inputs)
    model.table_1 *= 1 + 1e-6 * hvd.rank()
    call_times(call, 13, inputs)
    hvd.save_on_primary({}, tmp_path / "model.pt")


def test_checksums_that_differ_in_the_last_call_cause_a_warning(hvd, tmp_path):
    model, inputs = with_buffers(20), torch.ones(4, device="cuda")
    call_times(hvd.data_parallel(model), 7, inputs)
    model.table_0 += hvd.rank()
    hvd.data_parallel(model)(inputs)
    with pytest.warns(DivergenceWarning, match="parameters or buffers have differed"):
        hvd.save_on_primary({}, tmp_path / "model.pt")


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_only_a_head_with_a_plain_optimizer_may_have_drifted_apart(hvd, is_wrapped):
    gc.collect()  # the optimizers of earlier tests
    call, head = hvd.data_parallel(nn.Linear(4, 3).cuda()), nn.Linear(3, 1).cuda()
    optimizer, inputs = torch.optim.SGD(head.parameters(), 0.1), torch.randn(8, 4).cuda()
    if is_wrapped:
        optimizer = hvd.wrap_optimizer(optimizer, head, check_replicas=False)
    with torch.no_grad():
        features = call(inputs)
    head(features).sum().backward()
    optimizer.step()
    head.weight.data += hvd.rank()
    head(call(inputs)).sum().backward()
    call(inputs)
    with pytest.raises(hvd.MismatchError, match="gradient") if is_wrapped else nullcontext():
        next_call(hvd)


def test_labels_that_differ_raise_two_calls_later(hvd):
    gc.collect()  # the optimizers of earlier tests
    call, inputs = hvd.data_parallel(nn.Linear(4, 3).cuda()), torch.randn(8, 4).cuda()
    labels = (torch.arange(8) + hvd.rank()).cuda() % 3
    nn.functional.cross_entropy(call(inputs), labels).backward()
    with torch.cuda.stream(stream := torch.cuda.Stream()):
        stream.wait_stream(torch.cuda.default_stream())
        call(inputs)
    with pytest.raises(hvd.MismatchError, match=r"gradient of result of Linear.*PYTHONHASHSEED"):
        next_call(hvd)


@pytest.mark.parametrize("action", ["save_on_primary", "commit", "shutdown"])
def test_pending_check_runs_before_results_are_kept(hvd, action, tmp_path, request):
    state, path = hvd.elastic.TorchState(step=0), tmp_path / "model.pt"
    actions = {"save_on_primary": lambda: hvd.save_on_primary({}, path), "commit": state.commit}
    if action == "shutdown":
        request.getfixturevalue("restart")
    hvd.data_parallel(torch.sin)(torch.arange(8.0).roll(hvd.rank()).cuda())
    with pytest.raises(hvd.MismatchError, match=r"argument args\[0\] .* in an earlier call"):
        actions.get(action, hvd.shutdown)()
    assert not path.exists()
    assert hvd.is_initialized() == (action != "shutdown")


def test_kernels_of_an_ordinary_call_depend_on_neither_the_batch_nor_the_model(hvd, simulator):
    def count(rows, buffers):
        model = with_buffers(buffers)
        call = hvd.data_parallel(lambda first, images, samples: model(first))
        images = torch.ones(rows, 3, 128, 128, device="cuda")
        arguments = torch.ones(rows, device="cuda"), images, hvd.Samples(images)
        call_times(call, 4, *arguments)
        before = simulator.count_work()
        call(*arguments)
        return simulator.count_work() - before

    small, large = count(12, 2), count(108, 40)
    assert small == large
    assert not small["host_waits"]


@pytest.mark.parametrize("name", ["float8_e4m3fn", "uint16", "complex64"])
def test_transposed_buffer_and_argument_of_any_dtype(hvd, name):
    model, inputs = nn.Tanh(), torch.ones(4, device="cuda")
    table = torch.randint(64, (96, 80)).to(getattr(torch, name)).cuda().t()
    model.register_buffer("frozen", table)
    call = hvd.data_parallel(lambda x, table: model(x), in_dims=(0, None))
    for _ in range(5):
        assert_close(call(inputs, table), inputs.tanh())


@pytest.mark.filterwarnings("ignore:The CUDA Graph is empty")
def test_call_cannot_be_captured(hvd):
    call, inputs = hvd.data_parallel(torch.neg), torch.ones(4, device="cuda")
    graph = torch.cuda.CUDAGraph()
    call(inputs)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        graph.capture_begin()
        with pytest.raises(hvd.UsageError, match=r"data_parallel: .* CUDA graph.*make_graphed"):
            call(inputs)
        graph.capture_end()
    assert_close(call(inputs), -inputs)


def test_captured_model_can_be_divided(hvd):
    if "cuda_simulator" in sys.modules:
        pytest.skip("the simulator replays no graphs")
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)).cuda()
    reference, sample = copy.deepcopy(model), torch.ones(3, 4, device="cuda")
    call = hvd.data_parallel(torch.cuda.make_graphed_callables(model, (sample,)))
    wrapped = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.1), model)
    single = reference, torch.optim.SGD(reference.parameters(), 0.1)
    for inputs in torch.randn(5, 3 * hvd.size(), 4).cuda():
        for forward, optimizer in (call, wrapped), single:
            optimizer.zero_grad()
            forward(inputs).square().mean().backward()
            optimizer.step()
    assert_close(model.state_dict(), reference.state_dict())
