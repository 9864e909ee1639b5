"""Random loops with accumulation or ``SyncBatchNorm`` on unequal parts, and their originals."""

from __future__ import annotations

import random
import warnings
from contextlib import ExitStack

import hora.torch as hvd
import torch
from torch import nn
from torch.utils.data import DataLoader


def random_batches(rng, count, smallest=1):
    """Returns the indices of batches, many of which leave a rank without a sample."""
    largest = [max(hvd.size(), smallest), 3 * hvd.size() + smallest]
    sizes = [rng.randint(smallest, rng.choice(largest)) for _ in range(count)]
    return [rng.sample(range(40), size) for size in sizes]


class Model(nn.Module):
    """Has a layer that only some samples use, and one that no optimizer holds."""

    def __init__(self):
        super().__init__()
        self.first, self.shared, self.last, self.rare, self.unheld = (
            nn.Linear(3, 3) for _ in range(5)
        )
        self.temperature = nn.Parameter(torch.tensor(0.7))

    def forward(self, rows):
        rows = self.last(self.shared(self.unheld(self.first(rows))).tanh())
        is_rare = rows[:, :1] > 0
        return rows + self.rare(rows) * is_rare if is_rare.any() else rows


def accumulate(seed, device, *, is_converted):
    """Returns the gradients of each step."""
    rng = random.Random(seed)
    torch.manual_seed(seed)
    model = Model().double().to(device)
    loader = DataLoader(torch.randn(40, 3).double(), batch_sampler=random_batches(rng, 8))
    mode = rng.choice(["no_sync", "backward_passes_per_step", "plain", "mixed"])
    is_horovod = rng.random() < 0.3
    per_step, gathers = rng.randint(2, 4), rng.random() < 0.5
    held = [[model.first, model.shared, model.last, model.rare]]
    if rng.random() < 0.5 and not is_horovod:
        held = [held[0][:2], held[0][1:]]
    groups = [list(nn.ModuleList(each).parameters()) for each in held]
    groups[0] += [model.temperature, *(model.unheld.parameters() if is_horovod else ())]
    optimizers = [torch.optim.SGD(each, lr=0.05) for each in groups]
    options = {
        "backward_passes_per_step": per_step if mode == "backward_passes_per_step" else 1,
        "overlap": rng.random() < 0.5 and not (is_horovod and device != "cpu"),
    }
    if is_converted:
        if is_horovod:
            optimizers = [hvd.DistributedOptimizer(optimizers[0], **options)]
        else:
            optimizers = [hvd.wrap_optimizer(each, model, **options) for each in optimizers]
        loader = hvd.wrap_loader(loader, *optimizers)
    gradients = []

    def step(is_due):
        optimizers[0].step()
        with warnings.catch_warnings():  # that step may have reduced the shared gradients
            warnings.filterwarnings("ignore", ".*gradients were changed after backward")
            for optimizer in optimizers[1:]:
                optimizer.step()
        found = [x * 0 if x.grad is None else x.grad.clone() for x in model.parameters()]
        gradients.append(found if is_due else found[:-2])  # step() averages only what it applies
        model.zero_grad()

    for index, inputs in enumerate(loader, 1):
        rows = model(inputs.to(device))
        if is_converted and gathers:
            rows = loader.gather(rows, with_grad=True)
        loss = (rows * model.temperature).square().mean()
        is_local = rng.random() < 0.6 if mode == "mixed" else mode == "no_sync" and index % per_step
        with ExitStack() as stack:
            for optimizer in optimizers if is_converted and is_local else ():
                stack.enter_context(optimizer.no_sync())
            (loss.sqrt() if gathers else loss).backward()
        if index % per_step == 0:
            step(is_due=not is_local)
    if len(loader) % per_step:
        step(is_due=False)
    return gradients


def normalize(seed, device, *, is_converted):
    """Returns the outputs and gradients of each batch, and the final buffers."""
    rng = random.Random(seed)
    torch.manual_seed(seed)
    shape = rng.choice([(3,), (3, 2)])
    layers = [nn.Linear(shape[-1], shape[-1]) for _ in range(3)]
    for index in 2, 1:
        norm = nn.BatchNorm1d(3, affine=rng.random() < 0.6)
        layers[index:index] = norm, nn.Tanh()
    model = nn.Sequential(*layers).double().to(device)
    batches = random_batches(rng, 4, smallest=3 - len(shape))
    loader = DataLoader(torch.randn(40, *shape).double(), batch_sampler=batches)
    other = DataLoader(loader.dataset, batch_sampler=batches[::-1])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if is_converted:
        optimizer = hvd.wrap_optimizer(optimizer, hvd.convert_sync_batchnorm(model))
        loader, other = hvd.wrap_loader(loader, optimizer), hvd.wrap_loader(other)
    gathers = rng.random() < 0.5
    results = []
    for rows in loader:
        optimizer.zero_grad()
        own = model(rows.to(device))
        whole = loader.gather(own, with_grad=gathers) if is_converted else own
        (whole.std() if gathers else own.square().mean()).backward()
        optimizer.step()
        results += [whole.detach(), *(each.grad.clone() for each in model.parameters())]
    with torch.no_grad():  # as in a recalibration of the statistics
        for rows in other:
            model(rows.to(device))
    return results + list(model.buffers())


def check_seed(loop, seed, device="cpu"):
    """Compares a converted loop with the original."""
    expected = loop(seed, device, is_converted=False)
    found = loop(seed, device, is_converted=True)
    torch.testing.assert_close(found, expected, msg=lambda text: f"seed {seed}: {text}")
