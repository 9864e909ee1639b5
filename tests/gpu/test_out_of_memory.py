"""With wrap_optimizer, a rank that runs out of memory ends its backward pass without any more."""

from __future__ import annotations

import gc
import weakref
from contextlib import nullcontext, suppress

import pytest
import torch
from torch import nn
from torch.testing import assert_close

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("error::RuntimeWarning")]
WIDTH = 64
LAYER_MB = 4 * WIDTH * WIDTH / 2**20


class Memory:
    """Takes all memory of the GPU, including the free blocks in PyTorch's cache."""

    def __init__(self, simulator) -> None:
        self._simulator = simulator
        self._blocks = []

    def fill(self, *_) -> None:
        torch.cuda.empty_cache()
        self._simulator.limit_allocations(0)
        for shift in range(30, 8, -1):
            with suppress(torch.OutOfMemoryError):
                while True:
                    self._blocks.append(torch.empty(1 << shift, dtype=torch.uint8, device="cuda"))

    def free(self) -> None:
        self._simulator.limit_allocations(None)
        self._blocks.clear()


@pytest.fixture
def memory(simulator):
    gc.collect()  # a later collection would free memory
    memory = Memory(simulator)
    yield memory
    memory.free()


class Training:
    """Six layers in three buckets. The case selects the options of the optimizers."""

    def __init__(self, hvd, case: str = "plain") -> None:
        torch.manual_seed(0)
        self.rank = hvd.rank()
        self.model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(6))).cuda()
        options = {
            "bf16": {"compression": hvd.Compression.bf16},
            "codec": {"compression": hvd.Int8()},
            "groups": {"groups": 2, "compression": hvd.Int8(warmup=3)},
        }.get(case, {})
        parts = {
            "two optimizers": [self.model[:3], self.model[3:]],
            "parameters without an optimizer": [self.model[2:]],
        }.get(case, [self.model])
        self.optimizers = [
            hvd.wrap_optimizer(
                torch.optim.SGD(part.parameters(), lr=0.1),
                self.model,
                bucket_cap_mb=2 * LAYER_MB,
                **options,
            )
            for part in parts
        ]
        if case == "weights":
            self.optimizers[0].set_weight(1 + self.rank)

    def loss(self, step: int, hook=None, before_layer: int = 5) -> torch.Tensor:
        """Returns a loss whose pass calls ``hook`` after it has passed ``before_layer``."""
        self.model.zero_grad()
        batch = torch.arange(WIDTH, device="cuda").mul(1 + step + self.rank / 4).sin()
        hidden = self.model[:before_layer](batch)
        if hook is not None:
            hidden.register_hook(hook)
        return self.model[before_layer:](hidden).square().sum()

    def step(self, step: int) -> None:
        self.loss(step).backward()
        for optimizer in self.optimizers:
            optimizer.step()

    def assert_equals(self, other: Training) -> None:
        assert_close(list(self.model.parameters()), list(other.model.parameters()))


def fail(*_) -> None:
    raise torch.OutOfMemoryError("one activation is too large")


@pytest.mark.parametrize(
    ("case", "failing_step", "failing_ranks"),
    [
        pytest.param("plain", 2, [0], marks=pytest.mark.depends_on_backend),
        pytest.param("plain", 2, [0, 1], marks=pytest.mark.depends_on_size),
        ("plain", 0, [1]),
        ("bf16", 2, [1]),
        ("codec", 2, [0]),
        ("groups", 1, [0]),
        ("weights", 2, [1]),
        ("two optimizers", 2, [0]),
        ("parameters without an optimizer", 2, [1]),
    ],
    ids=str,
)
def test_all_ranks_discard_the_pass_and_train_on(hvd, memory, case, failing_step, failing_ranks):
    training, uninterrupted = Training(hvd, case), Training(hvd, case)
    for step in range(4):
        if step != failing_step:
            training.step(step)
            uninterrupted.step(step)
            continue
        is_failing = hvd.rank() in failing_ranks
        loss = training.loss(step, memory.fill if is_failing else None, before_layer=3)
        with pytest.raises(torch.OutOfMemoryError) as caught:
            loss.backward()
        memory.free()
        assert isinstance(caught.value, hvd.HoraError) != is_failing
        if not is_failing:
            assert list(caught.value.ranks) == failing_ranks
            assert "have discarded the gradients of this step" in str(caught.value)
        assert all(parameter.grad is None for parameter in training.model.parameters())
    training.assert_equals(uninterrupted)


def test_pass_without_a_gradient_ends_in_synchronize(hvd, memory):
    training, uninterrupted = Training(hvd), Training(hvd)
    training.step(0)
    loss = training.loss(1)
    if hvd.rank() == 0:
        loss.register_hook(memory.fill)
    with pytest.raises(torch.OutOfMemoryError):
        loss.backward()
    if hvd.rank() == 0:
        with pytest.raises(torch.OutOfMemoryError, match="rank 0 ran out of memory"):
            training.optimizers[0].synchronize()
    memory.free()
    training.step(2)
    uninterrupted.step(0)
    uninterrupted.step(2)
    training.assert_equals(uninterrupted)


def test_sparse_gradient_needs_no_memory(hvd, memory):
    embedding = nn.Embedding(4 * WIDTH, WIDTH, sparse=True)
    model = nn.Sequential(embedding, nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 1)).cuda()
    optimizer = hvd.wrap_optimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), model, bucket_cap_mb=2 * LAYER_MB
    )
    for step in range(3):
        optimizer.zero_grad()
        hidden = model[:2](torch.tensor([hvd.rank()], device="cuda"))
        if step == 1 and hvd.rank() == 0:
            hidden.register_hook(memory.fill)
        with pytest.raises(torch.OutOfMemoryError) if step == 1 else nullcontext():
            model[2](hidden).sum().backward()
        memory.free()
        optimizer.step()
    assert embedding.weight.grad.coalesce().indices().tolist() == [list(range(hvd.size()))]


def test_first_pass_needs_no_fusion_buffer(hvd, simulator, memory):
    training = Training(hvd)
    hvd.shutdown()  # frees the fusion buffer
    hvd.init()
    hvd.allreduce(torch.ones(1, device="cuda"))  # starts NCCL

    def fail_with_cached_blocks(_) -> None:
        simulator.limit_allocations(0)
        fail()

    with pytest.raises(torch.OutOfMemoryError):
        training.loss(0, fail_with_cached_blocks if hvd.rank() == 0 else None).backward()
    memory.free()
    training.step(1)


@pytest.mark.parametrize("case", ["plain", "parameters without an optimizer"])
def test_zeros_for_an_unused_parameter_may_not_fit(hvd, memory, case):
    training = Training(hvd, case)
    training.step(0)
    training.model.zero_grad()
    used = training.model[2:] if hvd.rank() == 0 else training.model
    batch = torch.ones(WIDTH, device="cuda", requires_grad=True)
    if hvd.rank() == 0:
        engine = torch.autograd.Variable._execution_engine
        batch.register_hook(lambda _: engine.queue_callback(memory.fill))
    with pytest.raises(torch.OutOfMemoryError, match="rank 0 ran out of memory"):
        used(batch).sum().backward()
    memory.free()
    assert all(parameter.grad is None for parameter in training.model.parameters())
    training.step(1)


@pytest.mark.parametrize("failing_step", [0, 1])
def test_failed_pass_is_averaged_if_the_memory_suffices(hvd, failing_step):
    training = Training(hvd)
    for step in range(failing_step):
        training.step(step)
    parameters = list(training.model.parameters())
    own = torch.autograd.grad(training.loss(0), parameters)
    has_reached = [hvd.rank() != 0 or index == 5 for index in range(6)]
    expected = [hvd.allreduce(each * flag) for each, flag in zip(own, has_reached, strict=True)]
    if hvd.rank() == 0:
        with pytest.raises(torch.OutOfMemoryError, match="one activation"):
            training.loss(0, fail).backward()
    else:
        training.loss(0).backward()
    assert_close([parameter.grad for parameter in parameters], expected)


def test_comparison_of_the_replicas_is_omitted_without_memory(hvd, memory):
    training, uninterrupted = Training(hvd), Training(hvd)
    for step in range(4):
        loss = training.loss(step)
        if step == 1 and hvd.rank() == 0:
            engine = torch.autograd.Variable._execution_engine
            loss.register_hook(lambda _, engine=engine: engine.queue_callback(memory.fill))
        loss.backward()
        memory.free()
        training.optimizers[0].step()
        uninterrupted.step(step)
    training.assert_equals(uninterrupted)


@pytest.mark.parametrize("case", ["plain", "parameters without an optimizer"])
def test_error_keeps_no_autograd_graph_alive(hvd, memory, case):
    training = Training(hvd, case)
    training.step(0)
    loss = training.loss(1, memory.fill if hvd.rank() == 0 else None, before_layer=2)
    reference = weakref.ref(loss)
    gc.disable()
    try:
        with suppress(torch.OutOfMemoryError):
            loss.backward()
        del loss
        assert reference() is None
    finally:
        gc.enable()
