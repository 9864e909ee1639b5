"""With wrap_optimizer, random loops on GPUs equal one process."""

from __future__ import annotations

import gc
import warnings

import pytest
import torch
from hora.torch.loader.draw_check import DrawCheck
from support.training import (
    converted_script,
    rank_weights,
    steady_steps,
    whole_batch_losses,
    wrapped_loops,
)
from support.training.training_loops import COUNT


def test_random_loops_equal_one_process(hvd):
    with torch.device("cuda"):
        wrapped_loops.check_seeds(COUNT // 40)


@pytest.mark.parametrize("loop", ["no_sync", "clipping", "weights", "scaler_step"])
def test_steady_step_has_one_vote_per_call_and_runs_no_python_code_per_gradient(hvd, loop):
    gc.collect()  # the optimizers of earlier tests would add work
    with torch.device("cuda"):
        small, large = (steady_steps.python_lines(loop, blocks) for blocks in (2, 4))
        assert dict(large - small) == {}
        assert steady_steps.votes(loop) == (3 if loop == "scaler_step" else 2)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("conversion", ["data_parallel", "wrap_loader"])
def test_converted_script_reaches_the_weights_of_the_original(hvd, conversion):
    expected = converted_script.train(None, "cuda")
    assert converted_script.train(conversion, "cuda") == pytest.approx(expected, abs=1e-7)


@pytest.mark.depends_on_size
@pytest.mark.filterwarnings("ignore:wrap_loader. the batch size")
def test_random_losses_of_the_whole_batch_have_the_gradients_of_one_process(hvd):
    for seed in range(len(whole_batch_losses.LOSSES)):
        whole_batch_losses.check_seed(seed, "cuda")


@pytest.mark.depends_on_size
@pytest.mark.filterwarnings("ignore:wrap_loader. the batch size")
@pytest.mark.parametrize("loop", [rank_weights.accumulate, rank_weights.normalize])
def test_each_backward_pass_has_the_rank_weights_of_its_batch(hvd, loop):
    for seed in range(4):
        rank_weights.check_seed(loop, seed, "cuda")


@pytest.mark.ranks(2)
def test_numbers_on_the_host_combine_with_tensors_on_gpus(hvd):
    loader = hvd.wrap_loader(torch.utils.data.DataLoader(range(hvd.size()), hvd.size()))
    for part in loader:
        for dtype in torch.int64, torch.float32:
            own = torch.ones((), dtype=dtype, device="cuda") if hvd.rank() else 2.5
            assert loader.sum(own) == hvd.size() + 1.5
        on_gpu, on_host = loader.gather(part.cuda(), part)
        assert on_gpu.is_cuda and on_gpu.tolist() == on_host.tolist() == list(range(hvd.size()))


def test_wrapped_loader_gathers_gpu_tensors_inside_objects_that_only_some_ranks_have(hvd):
    loader = hvd.wrap_loader(torch.utils.data.DataLoader(range(hvd.size()), hvd.size()))
    for part in loader:
        (found,) = loader.gather([{"box": part.cuda() + 7}] * (hvd.rank() == 0))
        assert found["box"].device == hvd.device() and found["box"].tolist() == [7]
        if hvd.size() > 1:
            with pytest.raises(hvd.MismatchError, match=r"on cuda on rank 0, but .* on cpu"):
                loader.gather(part if hvd.rank() else part.cuda())
        assert loader.gather(part.cuda()).tolist() == list(range(hvd.size()))


def test_wrapped_loader_gathers_rows_and_warns_about_equal_dropout_on_gpus(hvd, monkeypatch):
    monkeypatch.setattr(DrawCheck, "_has_warned", False)
    torch.manual_seed(0)
    loader = hvd.wrap_loader(torch.utils.data.DataLoader(range(16), 3))
    rows = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for batch in loader:
            torch.rand(4, device="cuda")
            rows += loader.gather(batch.cuda()).tolist()
    assert rows == list(range(16))
    draws = [each for each in caught if "same random numbers" in str(each.message)]
    assert len(draws) == (hvd.rank() == 0 and hvd.size() > 1)


def test_step_averages_running_statistics_of_every_device_and_dtype(hvd):
    kinds = [("cuda", torch.float32), ("cuda", torch.float64), ("cpu", torch.bfloat16)]
    layers = [torch.nn.BatchNorm1d(3, affine=False, device=x, dtype=y) for x, y in kinds]
    model = torch.nn.ModuleList([torch.nn.Linear(3, 3, device="cuda"), *layers])
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    for layer in layers:
        layer.running_mean.fill_(hvd.rank())
    model[0](torch.ones(3, device="cuda")).sum().backward()
    optimizer.step()
    for layer in layers:
        assert layer.running_mean.tolist() == [(hvd.size() - 1) / 2] * 3
        assert layer.running_var.tolist() == [1] * 3


@pytest.mark.ranks(2)
def test_constant_loss_and_overflow_before_join_keep_the_gradient_of_one_process(hvd):
    model = torch.nn.Linear(1, 1, bias=False, device="cuda")
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
    scaler = torch.amp.GradScaler("cuda", init_scale=8.0)

    def step(value):
        optimizer.zero_grad()
        x = torch.full((1,), value, device="cuda", requires_grad=True)
        scaler.scale((model(x) if value else x).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        return model.weight.grad.item()

    assert step(float(hvd.rank() == 0)) == pytest.approx(1 / hvd.size())
    if hvd.rank() == 0:
        step(torch.inf)
    hvd.broadcast_parameters(model, hvd.join())
    assert step(float(hvd.rank())) == pytest.approx((hvd.size() - 1) / 2)
    assert scaler.get_scale() == 4
