"""Channels-last gradients are sent in memory order, unless the ranks' layouts differ."""

from __future__ import annotations

import gc

import pytest
import torch
from hora.errors import MismatchError
from support.operations.rank_values import assert_same_everywhere
from support.training.steady_steps import traced
from torch import nn

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api, pytest.mark.ranks(2)]

SHARES_MEMORY = pytest.mark.cpu_only("ShardedUpdate needs CPU memory")
STEPS = 3
FORMATS = {4: torch.channels_last, 5: torch.channels_last_3d}
# The first shape is the same in both layouts, the second is in both at once, and the last is large.
SHAPES = [(2, 3, 3, 3), (4, 2, 1, 1), (2, 3, 1, 4), (2, 3, 2, 4, 5), (5,), (16, 32, 6, 6)]

CASES = {
    "step": lambda hvd: {"overlap": False},
    "copies": lambda hvd: {"overlap": True},
    "copies on one rank": lambda hvd: {"overlap": hvd.rank() == 0},
    "groups": lambda hvd: {"groups": 2, "overlap": True},
    "views": lambda hvd: {"gradient_as_bucket_view": True},
    "fp16": lambda hvd: {"compression": hvd.Compression.fp16},
    "sharded": lambda hvd: {"algorithm": hvd.ShardedUpdate()},
    "step in backward": lambda hvd: {"step_in_backward": True},
    "wrapped": lambda hvd: {"overlap": False},
    "wrapped in place": lambda hvd: {"overlap": True},
}


def model_of(is_channels_last, shapes=SHAPES):
    def zeros(shape):
        layout = FORMATS.get(len(shape)) if is_channels_last else None
        return torch.zeros(shape).clone(memory_format=layout or torch.contiguous_format)

    return nn.ParameterList(map(zeros, shapes))


def optimizer_of(hvd, model, case):
    inner = torch.optim.SGD(model.parameters(), lr=1)
    options = CASES[case](hvd) | {"check_replicas": False}
    if case.startswith("wrapped"):
        return hvd.wrap_optimizer(inner, model, **options)
    return hvd.DistributedOptimizer(inner, model.named_parameters(), **options)


def pattern(parameter):
    """Returns values that differ between the positions, and that float16 represents exactly."""
    return (torch.arange(parameter.numel()) % 61).float().view(parameter.shape)


def take_step(optimizer, model, scale):
    optimizer.zero_grad()
    sum((parameter * pattern(parameter)).sum() for parameter in model).mul(scale).backward()
    optimizer.step()


def assert_updated(model, scale, rtol=1e-5):
    for parameter in model:
        torch.testing.assert_close(parameter.data, -scale * pattern(parameter), rtol=rtol, atol=0)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("has_weights", [False, True])
@pytest.mark.parametrize(
    ("case", "ranks"),
    [(case, ranks) for ranks in ("all", "first") for case in CASES if case != "sharded"]
    + [pytest.param("sharded", "all", marks=SHARES_MEMORY)],
)
def test_gradients_are_averaged(hvd, case, ranks, has_weights):
    model = model_of(ranks == "all" or hvd.rank() == 0)
    optimizer = optimizer_of(hvd, model, case)
    weights = [1 + rank * has_weights for rank in range(hvd.size())]
    for _ in range(STEPS):
        if has_weights:
            optimizer.set_weight(weights[hvd.rank()])
        take_step(optimizer, model, 1 + hvd.rank())
    mean = sum((1 + rank) * weight for rank, weight in enumerate(weights)) / sum(weights)
    assert_updated(model, STEPS * mean, rtol=4e-3 if case == "fp16" else 1e-5)
    assert_same_everywhere(hvd, model)


@SHARES_MEMORY
def test_sharded_update_rejects_different_layouts_on_a_host(hvd):
    model = model_of(hvd.rank() == 0, SHAPES[:1])
    with pytest.raises(MismatchError, match="different memory formats"):
        take_step(optimizer_of(hvd, model, "sharded"), model, 1)


@pytest.mark.parametrize(
    "case", ["step", "copies", "copies on one rank", "views", "wrapped", "wrapped in place"]
)
@pytest.mark.cpu_only("tests/cuda_simulator counts the work of a step on GPUs")
def test_step_runs_no_python_code_per_gradient(hvd, case):
    def lines_of_step(count):
        gc.collect()  # other optimizers would add work
        model = model_of(True, SHAPES[:4] * count)
        optimizer = optimizer_of(hvd, model, case)
        for _ in range(STEPS):
            take_step(optimizer, model, 1)
        with traced() as lines:
            take_step(optimizer, model, 1)
        return lines

    small, large = map(lines_of_step, [2, 4])
    assert small.total() > 0
    assert dict(large - small) == {}


@pytest.mark.parametrize("case", ["step", "copies", "wrapped in place"])
def test_rank_that_has_missed_a_mismatch_repeats_it_with_the_others(hvd, case):
    model = model_of(True)
    optimizer = optimizer_of(hvd, model, case)
    take_step(optimizer, model, 0)
    if hvd.rank() > 0:  # as after a mismatch that the first rank has missed in join()
        optimizer._strategy.reducer._tracked.sender.keeps_layouts = False
    for _ in range(2):
        take_step(optimizer, model, 1 + hvd.rank())
    assert_updated(model, 1 + hvd.size())


@pytest.mark.parametrize("case", ["step", "copies", "wrapped in place"])
def test_joined_rank_contributes_zeros(hvd, case):
    model = model_of(hvd.rank() > 0)
    optimizer = optimizer_of(hvd, model, case)
    reference = model_of(False)
    for each, stepper in (model, optimizer), (reference, optimizer_of(hvd, reference, case)):
        if hvd.rank() > 0:
            take_step(stepper, each, hvd.rank())
        hvd.join()
        take_step(stepper, each, 1 + hvd.rank())
    torch.testing.assert_close(list(model), list(reference))


@pytest.mark.parametrize("overlap", [False, True])
def test_repeated_group_averages_its_sparse_member(hvd, overlap):
    model = model_of(hvd.rank() == 0)
    embedding = nn.Embedding.from_pretrained(torch.zeros(3, 2), freeze=False, sparse=True)
    inner = torch.optim.SGD([*model, embedding.weight], lr=1)
    optimizer = hvd.DistributedOptimizer(inner, groups=1, sparse_as_dense=True, overlap=overlap)
    optimizer.set_weight(1 + hvd.rank())
    loss = sum(parameter.sum() for parameter in model) + embedding(torch.tensor([1])).sum()
    (loss * (hvd.rank() == 1)).backward()
    optimizer.step()
    share = 2 / sum(range(1, hvd.size() + 1))
    assert embedding.weight[:, 0].tolist() == pytest.approx([0, -share, 0])


@pytest.mark.parametrize("overlap", [False, True])
def test_residuals_are_in_row_major_order(hvd, overlap):
    results = []
    for is_channels_last in False, True:
        model = model_of(is_channels_last)
        inner = torch.optim.SGD(model.parameters(), lr=1)
        codec = hvd.TopK(share=0.25, inside_hosts=True)
        optimizer = hvd.DistributedOptimizer(
            inner, model.named_parameters(), compression=codec, overlap=overlap
        )
        for _ in range(STEPS):
            take_step(optimizer, model, 1 + hvd.rank())
        residuals = optimizer._strategy.reducer.feedback.state_dict()["errors"]
        assert any(each.any() for parts in residuals.values() for each in parts)
        results.append([list(model), residuals])
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_error_for_different_shapes_names_the_shapes_of_the_script(hvd):
    model = model_of(True, [(2, 3, 4, 5)])
    optimizer = optimizer_of(hvd, model, "step")
    take_step(optimizer, model, 1)
    model[0].data = model_of(True, [(2, 3, 4, 5 + hvd.rank())])[0].data
    with pytest.raises(MismatchError, match=r"\[2, 3, 4, 5\].*\[2, 3, 4, 6\]"):
        take_step(optimizer, model, 1)
