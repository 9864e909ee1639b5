"""Training on a GPU matches training on the CPU, within rounding."""

from __future__ import annotations

import pytest
import torch
from hora.errors import DivergenceWarning
from hora.torch.operations import submission
from hora.torch.operations.checksums import checksum
from hora.torch.optimizer.replica_check import ReplicaCheck
from support.jobs.waiting import wait_until
from torch import nn

STEPS = 8
BATCH = 12


@pytest.fixture(autouse=True)
def disable_tf32():
    """Disables TF32 in convolutions; it is off in matrix products by default."""
    with torch.backends.cudnn.flags(enabled=True, deterministic=True, allow_tf32=False):
        yield


def network() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(
        nn.Conv2d(3, 8, 3, padding=1),
        nn.GroupNorm(2, 8),
        nn.ReLU(),
        nn.Conv2d(8, 8, 3, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(8 * 3 * 3, 32),
        nn.Tanh(),
        nn.Linear(32, 10),
    )


def batch_of(rank: int, step: int) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(1000 * rank + step)
    images = torch.randn(BATCH, 3, 8, 8, generator=generator)
    return images, torch.randint(10, (BATCH,), generator=generator)


def loss_of(model: nn.Module, images: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(images), labels)


OPTIMIZERS = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.05, momentum=0.9),
    "adam": lambda p: torch.optim.Adam(p, lr=1e-3),
}


def train_on_cpu(size: int, kind: str) -> nn.Module:
    """Returns a reference model trained in one process on the data of all ranks."""
    model = network()
    optimizer = OPTIMIZERS[kind](model.parameters())
    for step in range(STEPS):
        optimizer.zero_grad()
        for rank in range(size):
            (loss_of(model, *batch_of(rank, step)) / size).backward()
        optimizer.step()
    return model


def train(hvd, kind: str, **options) -> nn.Module:
    model = network().cuda()
    inner = OPTIMIZERS[kind](model.parameters())
    hvd.broadcast_parameters(model, 0)
    hvd.broadcast_optimizer_state(inner, 0)
    optimizer = hvd.DistributedOptimizer(inner, model.named_parameters(), **options)
    for step in range(STEPS):
        optimizer.zero_grad()
        images, labels = batch_of(hvd.rank(), step)
        loss_of(model, images.cuda(), labels.cuda()).backward()
        optimizer.step()
    return model


def assert_close(model: nn.Module, other: nn.Module, tolerance: float = 2e-4) -> None:
    for actual, expected in zip(model.parameters(), other.parameters(), strict=True):
        torch.testing.assert_close(
            actual.detach().cpu(), expected.detach(), rtol=tolerance, atol=tolerance
        )


OPTIONS = {
    "plain": {},
    "grouped": {"groups": 1},
    "views": {"gradient_as_bucket_view": True},
    "in backward": {"step_in_backward": True},
    "no overlap": {"overlap": False},
}


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_training_equals_the_cpu(hvd, kind, options):
    model = train(hvd, kind, **OPTIONS[options])
    assert_close(model, train_on_cpu(hvd.size(), kind))
    flat = torch.cat([p.detach().reshape(-1) for p in model.parameters()])
    for row in hvd.allgather(flat.reshape(1, -1)):
        assert torch.equal(row, flat)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_training_on_a_side_stream(hvd):
    side = torch.cuda.Stream()
    with torch.cuda.stream(side):
        model = train(hvd, "sgd")
    side.synchronize()
    assert_close(model, train_on_cpu(hvd.size(), "sgd"))


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)
def test_autocast_with_a_scaler(hvd, dtype):
    model = network().cuda()
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()))
    scaler = torch.amp.GradScaler("cuda", enabled=dtype is torch.float16)
    for step in range(STEPS):
        optimizer.zero_grad()
        images, labels = (tensor.cuda() for tensor in batch_of(hvd.rank(), step))
        with torch.autocast("cuda", dtype):
            loss = loss_of(model, images, labels)
        scaler.scale(loss).backward()
        optimizer.synchronize()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 10.0)
        with optimizer.skip_synchronize():
            scaler.step(optimizer)
        scaler.update()
    assert_close(model, train_on_cpu(hvd.size(), "sgd"), tolerance=5e-2)


@pytest.mark.depends_on_backend
@pytest.mark.parametrize("kind", ["fp16", "bf16"])
def test_compressed_gradients(hvd, kind):
    model = train(hvd, "sgd", compression=getattr(hvd.Compression, kind))
    assert_close(model, train_on_cpu(hvd.size(), "sgd"), tolerance=5e-2)


def test_scaler_skips_the_step_on_all_ranks_if_one_overflows(hvd):
    model = network().cuda()
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS["sgd"](model.parameters()))
    scaler = torch.amp.GradScaler("cuda", init_scale=4)
    images, labels = (tensor.cuda() for tensor in batch_of(hvd.rank(), 0))
    loss = loss_of(model, images, labels) * (float("inf") if hvd.rank() == 0 else 1)
    scaler.scale(loss).backward()
    optimizer.synchronize()
    with optimizer.skip_synchronize():
        scaler.step(optimizer)
    scaler.update()
    assert scaler.get_scale() == 2
    assert_close(model, network(), tolerance=0)


@pytest.mark.ranks(2)
def test_buckets_follow_the_order_in_which_gradients_become_ready(hvd):
    """Two gradients fill a bucket. The third parameter is added later, and is ready first."""
    parameters = [torch.zeros(13 << 8, device="cuda", requires_grad=True) for _ in range(3)]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters[:2], lr=1), bucket_cap_mb=0.025)
    optimizer.add_param_group({"params": parameters[2:]})
    for parameter in parameters[2], parameters[0], parameters[1]:
        parameter.backward(torch.zeros_like(parameter))
    optimizer.step()
    optimizer.zero_grad()
    before = hvd.metrics()["batches"]
    for parameter in parameters[2], parameters[0]:
        parameter.backward(torch.full_like(parameter, hvd.rank()))
    wait_until(lambda: hvd.metrics()["batches"] > before, "the first bucket")
    parameters[1].backward(torch.full_like(parameters[1], hvd.rank()))
    assert hvd.metrics()["batches"] == before + 1
    optimizer.step()
    assert all(each.eq(-(hvd.size() - 1) / 2).all() for each in parameters)


@pytest.mark.parametrize("unscales", [False, True])
def test_scaler_leaves_the_overflow_to_a_fused_step(hvd, unscales):
    """The step runs even after an overflow, so the host has not read the scaler's flag."""

    def train_with(*, fused: bool) -> tuple[nn.Module, int]:
        model = network().cuda()
        steps = []
        inner = torch.optim.SGD(model.parameters(), lr=0.05, fused=fused)
        inner.register_step_post_hook(lambda *_: steps.append(1))
        optimizer = hvd.DistributedOptimizer(inner)
        scaler = torch.amp.GradScaler("cuda", init_scale=8)
        for step in range(3):
            optimizer.zero_grad()
            loss = loss_of(model, *(each.cuda() for each in batch_of(hvd.rank(), step)))
            scaler.scale(loss * (torch.inf if (hvd.rank(), step) == (0, 1) else 1)).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 4 and not hasattr(inner, "found_inf")
        return model, len(steps)

    (actual, steps), (expected, fewer_steps) = train_with(fused=True), train_with(fused=False)
    assert_close(actual, expected.cpu())
    assert (steps, fewer_steps) == (3, 2)


@pytest.mark.depends_on_backend
@pytest.mark.ranks(4)
def test_process_sets_train_independently(hvd):
    sets = [hvd.add_process_set(range(first, hvd.size(), 2)) for first in (0, 1)]
    model = network().cuda()
    inner = OPTIMIZERS["sgd"](model.parameters())
    optimizer = hvd.DistributedOptimizer(inner, process_set=sets[hvd.rank() % 2])
    for step in range(STEPS):
        optimizer.zero_grad()
        images, labels = batch_of(hvd.rank() // 2, step)
        loss = loss_of(model, images.cuda(), labels.cuda())
        mean = hvd.allreduce_async(loss.detach(), name="loss")  # overlaps with the gradients
        loss.backward()
        optimizer.step()
        mean.wait()
    assert_close(model, train_on_cpu(hvd.size() // 2, "sgd"))
    for process_set in sets:
        hvd.remove_process_set(process_set)


VARIANTS = {
    "Adasum": lambda hvd: {"op": hvd.Adasum},
    "PowerSGD": lambda hvd: {"algorithm": hvd.PowerSGD()},
    "TopK": lambda hvd: {"compression": hvd.TopK(share=0.5, inside_hosts=True)},
    "LocalSGD": lambda hvd: {"algorithm": hvd.LocalSGD(2)},
    "Gossip": lambda hvd: {"algorithm": hvd.Gossip()},
    "accumulation": lambda hvd: {"backward_passes_per_step": 2},
    "sparse": lambda hvd: {},
    "SyncBatchNorm": lambda hvd: {},
}


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant_on_a_side_stream_equals_the_same_job_on_the_cpu(hvd, variant):
    def train_on(device: str) -> nn.Module:
        torch.manual_seed(3)
        norm = hvd.SyncBatchNorm(32) if variant == "SyncBatchNorm" else nn.Identity()
        embedding = nn.Embedding(20, 32, sparse=variant == "sparse")
        model = nn.Sequential(embedding, norm, nn.Tanh(), nn.Linear(32, 32)).to(device)
        options = VARIANTS[variant](hvd)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = hvd.DistributedOptimizer(
            inner, model.named_parameters(prefix=device), **options
        )
        for step in range(4):
            optimizer.zero_grad()
            for _ in range(options.get("backward_passes_per_step", 1)):
                model(batch_of(hvd.rank(), step)[1].to(device)).square().mean().backward()
            optimizer.step()
        optimizer.flush()
        return model

    with torch.cuda.stream(torch.cuda.Stream()):
        assert_close(train_on("cuda"), train_on("cpu"))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("is_grouped", [False, True])
@pytest.mark.parametrize("ranks", ["all", "first"])
def test_channels_last_gradients_are_copied_only_if_the_layouts_differ(
    hvd, monkeypatch, ranks, is_grouped
):
    copies = []
    original = submission._start_in_place_slow
    monkeypatch.setattr(
        submission, "_start_in_place_slow", lambda *given: copies.append(1) or original(*given)
    )
    model = network().cuda()
    if is_channels_last := ranks == "all" or hvd.rank() == 0:
        model.to(memory_format=torch.channels_last)
    # The first weight has the same shape in both layouts. The ranks wait in different orders.
    layers = [model[0], model[3]]
    inner = OPTIMIZERS["sgd"](list(model.parameters())[:: -1 if hvd.rank() else 1])
    groups = [list(layer.parameters()) for layer in layers] if is_grouped else None
    optimizer = hvd.DistributedOptimizer(inner, model.named_parameters(), groups=groups)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, *(each.cuda() for each in batch_of(hvd.rank(), step))).backward()
        optimizer.step()
    assert_close(model, train_on_cpu(hvd.size(), "sgd"))
    assert bool(copies) == (is_channels_last and ranks == "first")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex128, torch.bool])
def test_checksum_depends_on_the_values_and_their_order_but_not_on_the_layout(dtype):
    values = (torch.arange(4096).view(2, 8, 16, 16) % 7).to(dtype).cuda()
    assert checksum(values.to(memory_format=torch.channels_last)) == checksum(values)
    variants = [values, values.roll(1), values[0, 0, 0, 1], values[0, 0, 0, :1]]
    variants += [] if dtype is torch.bool else [-values]
    assert len(set(map(checksum, variants))) == len(variants)


@pytest.mark.ranks(2)
def test_replica_check_reads_one_number_and_does_not_wait_for_a_busy_gpu(hvd, simulator):
    named = [(f"p{index}", torch.ones(1000, device="cuda")) for index in range(3)]
    check = ReplicaCheck("check", hvd.global_process_set, steps=0)
    optimizer = torch.optim.SGD([tensor for _, tensor in named], lr=0.1)
    for _ in range(3):
        check.step(lambda: named, optimizer)
    named[1][1][5:6] += hvd.rank()
    before = simulator.count_work()
    with simulator.held(torch.cuda.current_stream()):
        check.step(lambda: named, optimizer)
        check.step(lambda: named, optimizer)
    assert simulator.count_work() - before == {"bytes_to_host": 8}
    torch.cuda.synchronize()
    with pytest.warns(DivergenceWarning, match="p1"):
        check.step(lambda: named, optimizer)
