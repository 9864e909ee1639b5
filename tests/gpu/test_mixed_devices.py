"""Autograd runs the hooks of CPU and GPU parameters on two threads at once."""

from __future__ import annotations

import threading
from contextlib import suppress

import pytest
import torch
from hora.torch.operations.residual_guard import before_accumulation
from torch import nn

pytestmark = pytest.mark.ranks(2)

TIMEOUT_S = 60
OPPORTUNITY_S = 0.2  # how long a hook waits for something that must not happen


def parameters_on(*devices, dtype=torch.float32):
    return nn.ParameterList(torch.zeros(2, device=each, dtype=dtype) for each in devices)


def backward(parameters, value):
    torch.autograd.backward([(each * value).sum() for each in parameters])


def accumulate_together(first, second):
    """Makes autograd accumulate both gradients before it runs a hook that is registered later."""
    barrier = threading.Barrier(2, timeout=TIMEOUT_S)

    def wait(_):
        barrier.wait()

    for parameter in first, second:
        parameter.register_post_accumulate_grad_hook(wait)


class OverlapDetector:
    """Records the threads that call ``enter``, and whether two were inside it at once."""

    def __init__(self):
        self.threads = set()
        self.has_overlap = False
        self._barrier = threading.Barrier(2, timeout=OPPORTUNITY_S)

    def enter(self, *_):
        self.threads.add(threading.get_ident())
        with suppress(threading.BrokenBarrierError):
            self._barrier.wait()
            self.has_overlap = True


def test_strategy_gets_one_ready_gradient_at_a_time(hvd):
    detector = OverlapDetector()

    class Listener(hvd.Strategy):
        def grad_ready(self, name, parameter):
            detector.enter()

    model = parameters_on("cpu", "cuda")
    accumulate_together(*model)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()), algorithm=Listener())
    backward(model, 1)
    optimizer.step()
    assert len(detector.threads) == 2 and not detector.has_overlap


def test_hooks_of_default_compression_run_one_at_a_time():
    detector = OverlapDetector()
    model = parameters_on("cpu", "cuda")
    before_accumulation(detector, model, OverlapDetector.enter)
    backward(model, 1)
    assert len(detector.threads) == 2 and not detector.has_overlap


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_ranks_exchange_their_weights_once(hvd, is_wrapped, dtype):
    model = parameters_on("cpu", "cuda", dtype=dtype)
    accumulate_together(*model)
    inner = torch.optim.SGD(model.parameters())
    optimizer = hvd.wrap_optimizer(inner, model) if is_wrapped else hvd.DistributedOptimizer(inner)
    weights = range(1, hvd.size() + 1)
    mean = sum(rank * weight for rank, weight in enumerate(weights)) / sum(weights)
    for _ in range(20):
        optimizer.zero_grad()
        optimizer.set_weight(weights[hvd.rank()])
        backward(model, hvd.rank())
        optimizer.step()
        for parameter in model:
            assert parameter.grad.tolist() == pytest.approx([mean] * 2, rel=2e-3)


@pytest.mark.parametrize("has_local_pass", [False, True])
def test_zeroed_gradient_of_the_other_thread_does_not_count_as_kept(hvd, has_local_pass):
    model = parameters_on("cpu", "cuda", "cuda")
    if hvd.rank() == 0:
        accumulate_together(model[0], model[1])
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)

    def one_pass():
        if hvd.rank() == 0:
            backward(model[:2], 1)
        else:
            backward(model[2:], hvd.size() / (hvd.size() - 1))

    one_pass()
    if has_local_pass:
        with optimizer.no_sync():
            one_pass()
    model.zero_grad(set_to_none=False)  # all ranks discard the results without a step
    one_pass()
    optimizer.step()
    gradients = [parameter.grad[0].item() for parameter in model]
    assert gradients == pytest.approx([1 / hvd.size(), 1 / hvd.size(), 1])


def test_error_of_a_cpu_node_is_raised_after_the_running_gpu_hook(hvd):
    model = parameters_on("cpu", "cuda")
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    has_started, has_returned = threading.Event(), threading.Event()

    def fail(_):
        assert has_started.wait(TIMEOUT_S)
        raise ValueError("the CPU node has failed")

    def delay(_):
        has_started.set()
        has_returned.wait(OPPORTUNITY_S)

    model[0].register_hook(fail)
    model[1].register_hook(delay)
    with pytest.raises(ValueError, match="the CPU node has failed"):
        backward(model, hvd.rank())
    gradient = model[1].grad
    has_returned.set()
    assert gradient.tolist() == [(hvd.size() - 1) / 2] * 2
    optimizer.zero_grad()


def test_gpu_bucket_that_a_cpu_hook_submits_follows_the_stream_of_its_gradient(hvd):
    on_gpu, on_cpu = model = nn.ParameterList([torch.zeros(2, device="cuda"), torch.zeros(1 << 20)])
    inner = torch.optim.SGD(model.parameters(), lr=1)
    optimizer = hvd.DistributedOptimizer(inner, step_in_backward=True)  # the CPU's bucket is first
    is_ready = threading.Event()

    def lag(gradient):
        torch.cuda._sleep(50_000_000)
        return gradient.clone()

    def wait_for_gpu_hook(_):
        assert is_ready.wait(TIMEOUT_S)
        is_ready.clear()

    on_gpu.register_hook(lag)
    on_gpu.register_post_accumulate_grad_hook(lambda _: is_ready.set())
    on_cpu.register_hook(wait_for_gpu_hook)
    stream = torch.cuda.Stream()
    for _ in range(2):
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            loss = (on_gpu * hvd.rank()).sum()
        torch.autograd.backward([loss, (on_cpu * hvd.rank()).sum()])
        optimizer.step()
    assert on_gpu.tolist() == on_cpu[:2].tolist() == [1 - hvd.size()] * 2
