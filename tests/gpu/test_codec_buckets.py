"""The compressed gradients of a bucket share an operation, and each keeps its own residual."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

pytestmark = pytest.mark.ranks(2, 2)  # uncompressed sums then have the bits of the CPU's


def network(layers: int, device: str) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(16, 16) for _ in range(layers))).to(device)


def backward(hvd, model: nn.Module, seed: int) -> None:
    torch.manual_seed(2 * seed + hvd.rank())
    trained = [each for each in model.parameters() if each.requires_grad]
    torch.autograd.backward(trained, [torch.randn(p.shape).to(p.device) for p in trained])


def top_k(hvd, **options):
    return hvd.TopK(share=0.25, inside_hosts=True, min_numel=1, **options)


@pytest.mark.parametrize("layers", [2, 6])
def test_bucket_is_staged_once(hvd, simulator, layers):
    """The engine polls while it waits for a staged batch, which the simulator does not count."""
    model = network(layers, "cuda")
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, compression=top_k(hvd), check_replicas=False)
    for step in range(2):
        optimizer.zero_grad()
        submitted = hvd.metrics()["submitted"]
        backward(hvd, model, step)
        submitted = hvd.metrics()["submitted"] - submitted
        before = simulator.count_work()
        optimizer.step()
    assert submitted == 2  # the weights, and the uncompressed biases
    assert (simulator.count_work() - before)["host_waits"] == 0


def train(hvd, variant: str, devices: tuple[str, str]) -> list[torch.Tensor]:
    """Changes the buckets in most steps, and resumes on the second device with other buckets."""
    checkpoint = None
    for device, cap_mb in zip(devices, (25, 2**-9), strict=True):
        model = network(5, device)
        codec = top_k(hvd, warmup=2 if variant == "warm-up" else 0)
        options = {"compression": codec, "bucket_cap_mb": cap_mb}
        if variant == "pruned":
            prune.custom_from_mask(model[1], "weight", model[1].weight > 0)
            options["pruned"] = model
        elif variant == "by name":
            options["compression"] = {"^[01].*": codec, "^[23].*": top_k(hvd, warmup=1)}
        sgd = torch.optim.SGD(model.parameters(), lr=1.0)
        if variant == "discarded passes":
            optimizer = hvd.wrap_optimizer(sgd, model, **options)
        else:
            optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)
        if checkpoint:
            model.load_state_dict(checkpoint[0])
            optimizer.load_state_dict(checkpoint[1])
        for step, frozen in enumerate((1, 0, 0, 2, 4, 0)):
            if variant == "discarded passes":  # the buckets change while the residuals are saved
                optimizer.zero_grad()
                backward(hvd, model, 10 + step)
                backward(hvd, model.requires_grad_(), 20 + step)
            elif variant == "weights":
                optimizer.set_weight(1 + 2 * hvd.rank())
            elif variant == "assigned option" and step == 2:
                optimizer.op = hvd.Sum
            model.requires_grad_()[:frozen].requires_grad_(False)
            optimizer.zero_grad()
            backward(hvd, model, step)
            optimizer.step()
        checkpoint = model.state_dict(), optimizer.state_dict()
    return [each.detach().cpu() for each in model.parameters()]


@pytest.mark.parametrize(
    "variant", ["warm-up", "pruned", "by name", "weights", "discarded passes", "assigned option"]
)
def test_residuals_outlast_the_buckets(hvd, variant):
    expected = train(hvd, variant, ("cpu", "cpu"))  # each gradient has its own operation
    for devices in ("cuda", "cpu"), ("cpu", "cuda"):
        torch.testing.assert_close(train(hvd, variant, devices), expected, rtol=0, atol=0)
