"""Random training loops whose loss uses ``with_grad=True``, and their single-process originals."""

from __future__ import annotations

import random
from contextlib import nullcontext

import hora.torch as hvd
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

SAMPLES, TOKENS, CLASSES = 24, 3, 4


class OneProcess:
    """Stands in for a wrapped loader in the original, where the part is the whole batch."""

    def gather(self, *fields, with_grad):
        return fields if len(fields) > 1 else fields[0]

    def sum(self, value, with_grad):
        return value

    def mean(self, value, count=None, *, with_grad):
        return value


def contrastive(loader, head, scores, labels):
    first, second = loader.gather(scores[:, 0], scores[:, 1], with_grad=True)
    return F.cross_entropy(head(first) @ second.T, torch.arange(len(first), device=first.device))


def class_weights(loader, head, scores, labels):
    scores, labels = loader.gather(scores, labels, with_grad=True)
    weights = torch.arange(1.0, CLASSES + 1).to(scores)
    return F.cross_entropy(scores.flatten(0, 1), labels.flatten().clamp(min=0), weights)


def rows_that_are_not_samples(loader, head, scores, labels):
    fields = {"tokens": scores[labels > 0], "unused": {"labels": labels}}
    tokens = loader.gather(fields, with_grad=True)["tokens"]
    return tokens.mul_(torch.arange(len(tokens)).to(tokens)[:, None]).sin().sum()


def rows_of_different_lengths(loader, head, scores, labels):
    rows = [{"scores": x[: 1 + int(y[0]) % TOKENS]} for x, y in zip(scores, labels, strict=True)]
    rows = loader.gather(rows, with_grad=True)
    return rows[0]["scores"].sum() * head(rows[-1]["scores"]).mean()


def root_of_a_sum(loader, head, scores, labels):
    return loader.sum(scores.square().sum(), with_grad=True).sqrt()


def vector_mean(loader, head, scores, labels):
    return head(loader.mean(scores.softmax(2).mean((0, 1)), with_grad=True)).square().sum()


def padded(loader, head, scores, labels):
    loss = F.cross_entropy(scores.flatten(0, 1), labels.flatten())
    return loader.mean(loss, (labels != -100).sum(), with_grad=True)


def masked(loader, head, scores, labels):
    mask = labels != -100
    terms = [(each.sum(2) * mask).sum() / mask.sum() for each in (scores.sin(), scores.square())]
    return loader.mean(terms[0] + 2 * terms[1], mask.sum(), with_grad=True).square()


def masked_vector(loader, head, scores, labels):
    mask = (labels != -100)[..., None]
    means = (scores * mask).sum((0, 1)) / mask.sum()
    return loader.mean(means, mask.sum().item(), with_grad=True).prod()


def mean_over_the_part(loader, head, scores, labels):
    return head(scores).cos().mean()


LOSSES = [
    contrastive,
    class_weights,
    rows_that_are_not_samples,
    rows_of_different_lengths,
    root_of_a_sum,
    vector_mean,
    padded,
    masked,
    masked_vector,
    mean_over_the_part,
]


def train(seed, is_converted, device="cpu", compile_step=lambda function: function):
    """Returns the gradients of each step of the loop that ``seed`` selects."""
    choices = random.Random(seed)
    torch.manual_seed(seed)
    inputs = torch.randn(SAMPLES, TOKENS, 2, dtype=torch.double)
    labels = torch.randint(CLASSES, (SAMPLES, TOKENS))
    labels[1:][torch.rand(SAMPLES - 1) < 0.6] = -100  # many parts have no token
    batches = [[0, *choices.sample(range(SAMPLES), choices.randrange(10))] for _ in range(4)]
    loader = DataLoader(list(zip(inputs, labels, strict=True)), batch_sampler=batches)
    body = nn.Sequential(nn.Linear(2, 5), nn.Tanh(), nn.Linear(5, CLASSES))
    head = nn.Linear(CLASSES, CLASSES)
    model = nn.ModuleList([body, head]).to(device, torch.double)
    parts = choices.choice([[model], [body, head]])
    # Larger steps would amplify the rounding errors of earlier ones.
    optimizers = [torch.optim.SGD(each.parameters(), lr=1e-4) for each in parts]
    losses = [LOSSES[seed % len(LOSSES)], *choices.sample(LOSSES, choices.randrange(3))]
    passes, clips = choices.choice([1, 2]), choices.random() < 0.5
    scaler = torch.amp.GradScaler(device, enabled=choices.random() < 0.3)
    if is_converted:
        optimizers = list(map(hvd.wrap_optimizer, optimizers, parts))
        loader = hvd.wrap_loader(loader, *optimizers)
    results = loader if is_converted else OneProcess()

    @compile_step
    def loss_of(inputs, labels):
        scores = body(inputs)
        return sum(loss(results, head, scores, labels) for loss in losses)

    gradients = []
    for step, (inputs, labels) in enumerate(loader, 1):
        with torch.no_grad() if choices.random() < 0.2 else nullcontext():
            loss_of(inputs.to(device), labels.to(device))  # a validation
        scaler.scale(loss_of(inputs.to(device), labels.to(device))).backward()
        if step % passes:
            continue
        training = [x for x in optimizers if x.param_groups[0]["params"][0].grad is not None]
        for optimizer in training:
            scaler.unscale_(optimizer)
        if clips:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        gradients.append([x.grad if x.grad is None else x.grad.clone() for x in model.parameters()])
        for optimizer in training:
            scaler.step(optimizer)
        scaler.update()
        model.zero_grad()
    return gradients


def check_seed(seed, device="cpu", **options):
    """Asserts that the converted loop has the gradients of the original."""
    expected = train(seed, False, device)
    found = train(seed, True, device, **options)
    torch.testing.assert_close(  # the optimizer exchanges the rank weights in float32
        found, expected, rtol=1e-6, atol=1e-6, msg=lambda text: f"seed {seed}: {text}"
    )
