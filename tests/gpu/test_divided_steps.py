"""The gradients, the memory and the work of training steps with divided calls on GPUs."""

from __future__ import annotations

from collections import Counter

import pytest
import torch
from support.operations.gpu_operators import GpuOperators
from support.training import divided_cases
from torch import nn

pytestmark = pytest.mark.ranks(2)


@pytest.fixture(autouse=True)
def same_seed_on_all_ranks():
    torch.manual_seed(0)


@pytest.mark.parametrize("use", ["rows", "dense on one rank"])
def test_sparse_table_that_only_some_ranks_use(hvd, use):
    divided_cases.check_rare_feature(use, hvd.wrap_optimizer, "cuda")


@pytest.mark.parametrize("ending", ["step", "evaluation"])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_no_tensor_outlives_the_script(hvd, ending, is_wrapped):
    assert not divided_cases.tensors_that_outlive_the_script(ending, is_wrapped, "cuda")


def work_of(simulator, step):
    """Returns the least work among some steps, because a few also compare the ranks' values."""
    steps = []
    for _ in range(7):
        before = simulator.count_work()
        with torch.autograd.set_multithreading_enabled(False), GpuOperators() as operators:
            step()
        steps.append(Counter(simulator.count_work() - before, kernels=len(operators.calls)))
        torch.cuda.synchronize()
    return {key: min(x[key] for x in steps[5:]) for key in ("kernels", "nccl_calls", "host_waits")}


def added_work(hvd, simulator, place, layers, rows):
    """Returns what hora adds to a step, with the loss in this ``place`` of the divided call."""
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(layers))).cuda()
    inputs = torch.ones(rows, 8, device="cuda")
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)

    def forward(x):
        return hvd.batch_mean(model(x).mean(), len(x)) if place == "inside" else model(x)

    def step():
        optimizer.zero_grad()
        (call(inputs) if place == "inside" else call(inputs).mean()).backward()
        optimizer.step()

    call = forward
    plain = work_of(simulator, step)
    call, optimizer = hvd.data_parallel(forward), hvd.wrap_optimizer(optimizer, model)
    return {key: count - plain[key] for key, count in work_of(simulator, step).items()}


@pytest.mark.parametrize("place", ["outside", "inside"])
def test_work_of_a_step_grows_neither_with_the_batch_nor_with_the_model(hvd, simulator, place):
    small = added_work(hvd, simulator, place, layers=2, rows=2 * hvd.size())
    assert added_work(hvd, simulator, place, layers=2, rows=4096 * hvd.size()) == small
    assert added_work(hvd, simulator, place, layers=12, rows=2 * hvd.size()) == small
    assert small["kernels"] <= 30 and small["nccl_calls"] <= 3 and small["host_waits"] == 0


@pytest.mark.parametrize(("count", "most"), [(int, 4), (torch.tensor, 9)])
def test_batch_mean_launches_few_kernels(hvd, count, most):
    def forward(x):
        value, terms = x.mean(), count(len(x))
        terms = terms.cuda() if isinstance(terms, torch.Tensor) else terms
        with operators:
            return hvd.batch_mean(value, terms)

    operators, inputs = GpuOperators(), torch.arange(7.0, device="cuda")
    assert hvd.data_parallel(forward)(inputs).item() == 3
    assert len(operators.calls) <= most, operators.calls
