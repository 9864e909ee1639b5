"""Random programs with ``data_parallel``, which must have the results and gradients of one process.

A program is a function of ``divide``, which is either ``data_parallel`` or the identity.
"""

from __future__ import annotations

import copy
import dataclasses
import random
from collections import OrderedDict, UserDict, namedtuple
from contextlib import nullcontext
from functools import partial

import hora.torch as hvd
import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_leaves

FEATURES = 3
Pair = namedtuple("Pair", "first second")


@dataclasses.dataclass(frozen=True)
class Fields:
    first: object
    second: object


# Each entry has a constructor, its inverse, and the in_dims or out_dims for the two items.
CONTAINERS = [
    (lambda x, y: (x, y), tuple, lambda x, y: (x, y)),
    (lambda x, y: [x, [y]], lambda z: (z[0], z[1][0]), lambda x, y: (x, (y,))),
    (Pair, tuple, lambda x, y: {"first": x, "second": y}),
    (Fields, lambda z: (z.first, z.second), lambda x, y: {"first": x, "second": y}),
    *(
        (
            lambda x, y, kind=kind: kind({"b": x, "a": {"c": y}}),
            lambda z: (z["b"], z["a"]["c"]),
            lambda x, y: {"b": x, "c": y},
        )
        for kind in (dict, OrderedDict, UserDict)
    ),
]


def undivided(function=None, **_options):
    return undivided if function is None else function


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(FEATURES, FEATURES), nn.Linear(FEATURES, FEATURES)
        self.rare, self.unused = nn.Linear(FEATURES, FEATURES), nn.Linear(1, 1)
        self.embedding = nn.Embedding(7, FEATURES, padding_idx=2)
        self.scale = nn.Parameter(torch.tensor(1.5))

    def forward(self, rows):
        return self.second(self.first(rows).tanh())


def plain(net, rows, other, _shared):
    return net(rows) * other, net.first(other).sin()


def shared_argument(net, rows, other, shared):
    return net(rows) @ shared, other * shared.sum()


def unused_on_some_ranks(net, rows, other, shared):
    chosen = (rows[:, 0] > 0.8).nonzero()[:, 0]
    result = net(rows)
    if len(chosen):
        result = result.index_add(0, chosen, net.rare(other[chosen]) @ shared)
    return result, rows.cos()


def normalized(net, rows, other, _shared):
    hidden = net.first(rows)
    centered = hidden - hvd.batch_mean(hidden.mean(0), len(hidden))
    norm = hvd.batch_sum({"squares": centered.square().sum()})["squares"]
    return net.second(centered / (norm + 1).sqrt()), other * net.scale


FUNCTIONS = [plain, shared_argument, unused_on_some_ranks, normalized]


def _compare(program, seed, device, passes=1):
    """Runs ``program(divide, net, draw)``, which returns a loss and further tensors to compare."""
    torch.manual_seed(seed)
    original = Net().double().to(device)
    net = copy.deepcopy(original)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(net.parameters(), lr=0.1), net)
    observed = []
    for divide, model in (undivided, original), (hvd.data_parallel, net):
        torch.manual_seed(seed)
        draw, seen = random.Random(seed), []
        for index in range(passes):
            is_local = model is net and index < passes - 1 and seed % 2
            loss, values, inputs = program(divide, model, draw)
            with optimizer.no_sync() if is_local else nullcontext():
                loss.backward()
            seen.append([loss, values, [each.grad for each in inputs]])
        observed.append([seen, {name: each.grad for name, each in model.named_parameters()}])
    expected, found = observed
    torch.testing.assert_close(
        found, expected, rtol=1e-9, atol=1e-9, msg=lambda text: f"seed {seed}: {text}"
    )


def _shares(draw):
    return draw.choice([None, None, [draw.uniform(1, 4) for _ in range(hvd.size())]])


def check_seed(seed, device="cpu"):
    """Checks a random function, with random containers, dimensions, sizes and uses."""

    def randn(*shape):
        return torch.randn(shape, dtype=torch.double, device="cpu").to(device)

    def program(divide, net, draw):
        function, size = draw.choice(FUNCTIONS), draw.randint(1, 3 * hvd.size())
        (pack, unpack, in_dims), (pack_result, unpack_result, out_dims) = draw.choices(
            CONTAINERS, k=2
        )
        dims = [draw.choice([0, 1, -1]) for _ in range(4)]
        inputs = [randn(size, FEATURES), randn(size, FEATURES), randn(FEATURES, FEATURES)]
        inputs = [each.requires_grad_(draw.random() < 0.5) for each in inputs]
        rows, other, shared = inputs
        is_captured = draw.random() < 0.3 and function is not unused_on_some_ranks
        if draw.random() < 0.5:  # the result of one call inside another
            earlier = divide(net)(randn(draw.randint(1, 5), FEATURES))
            shared = shared + earlier.T @ earlier
        else:
            is_captured = False
        if draw.random() < 0.3:
            rows = divide(net.first)(rows)
        if is_captured:
            shared = shared.detach() + earlier.T @ earlier

        @divide(
            in_dims=(in_dims(*dims[:2]), None), out_dims=out_dims(*dims[2:]), shares=_shares(draw)
        )
        def call(batch, matrix):
            own = [x.movedim(dim, 0) for x, dim in zip(unpack(batch), dims, strict=False)]
            results = function(net, *own, shared if matrix is None else matrix)
            return pack_result(*(x.movedim(0, y) for x, y in zip(results, dims[2:], strict=True)))

        batch = pack(rows.movedim(0, dims[0]), other.movedim(0, dims[1]))
        matrix = None if is_captured else shared
        result = call(batch, matrix=matrix) if draw.random() < 0.5 else call(batch, matrix)
        assert type(result) is type(pack_result(0, 0))
        first, second = unpack_result(result)
        loss = first.cumsum(0).sin().sum() * net.scale + draw.choice([0, 1]) * second.square().sum()
        wanted = draw.choice([[], [x for x in inputs if x.requires_grad], list(net.parameters())])
        gradients = []
        if wanted:
            creates_graph = draw.random() < 0.7
            gradients = torch.autograd.grad(
                loss, wanted, create_graph=creates_graph, retain_graph=True, allow_unused=True
            )
            loss = loss + sum(
                each.sin().sum() for each in tree_leaves(gradients) if each is not None
            )
        return loss, [first, second, gradients], inputs

    _compare(program, seed, device, passes=1 + seed % 3)


def check_padded_seed(seed, device="cpu"):
    """Checks a model of sequences, with random lengths, padding, shares and pieces."""

    def program(divide, net, draw):
        size, longest = draw.randint(1, 6 * hvd.size()), draw.choice([3, 40, 300])
        lengths = [draw.randint(1, longest) for _ in range(size)]
        lengths = lengths if draw.random() < 0.8 else [longest] * size
        width = max(lengths) + draw.choice([0, 0, 5])
        mask = torch.arange(width, device="cpu") < torch.tensor(lengths, device="cpu")[:, None]
        mask = (mask.flip(1) if draw.random() < 0.1 else mask).to(device)
        tokens = torch.randint(1, 7, (size, width), device="cpu").to(device) * mask
        noise = torch.randn(size, width, FEATURES, dtype=torch.double, device="cpu").to(device)
        noise.requires_grad_(draw.random() < 0.5)
        options = {"mask": "mask", "padded": ["tokens", "noise"]}
        if draw.random() < 0.3:
            options = {"mask": lambda batch, _: batch["tokens"], "padded": ["batch", "noise"]}
        pieces, kind = draw.choice([None, None, 1, 2, 4]), draw.choice([hvd.Samples, torch.clone])

        @divide(**options, padded_results=["hidden"], pieces=pieces, shares=_shares(draw))
        def call(batch, noise):
            real = batch["mask"][..., None]
            hidden = net((net.embedding(batch["tokens"]) + noise) * real) * real
            hidden = hidden.cumsum(1).tanh() * real
            counted = batch["tokens"] == 3  # many pieces have none
            loss = (hidden.sum(2) * counted).sum() / counted.sum()
            return {
                "hidden": hidden,
                "pooled": hidden.sum(1),
                "loss": hvd.batch_mean(loss, counted.sum()),
                "tokens": hvd.batch_sum(real.sum()),
                "firsts": kind(hidden.sum(1)[:, 0]),
            }

        tokens[0, int(mask[0].nonzero()[0])] = 3
        result = call({"tokens": tokens, "mask": mask}, noise)
        result["firsts"] = torch.stack(list(result["firsts"]))
        return (
            sum(x.double().flatten().cumsum(0).sin().sum() for x in result.values()),
            result,
            [noise],
        )

    _compare(program, seed, device, passes=1 + seed % 2)


def check_seed_with_masks(seed, device="cpu"):
    """Checks a model of two or three sequences per row, with random masks, strides and pieces."""

    def sequences(draw, size):
        longest = draw.choice([3, 40, 200])
        lengths = [draw.randint(0, longest) for _ in range(size)]
        lengths = torch.tensor(lengths if draw.random() < 0.8 else [longest] * size, device="cpu")
        width = max(2, int(lengths.max())) + draw.choice([0, 0, 5])
        mask = torch.arange(width, device="cpu") < lengths[:, None]
        tokens = torch.randint(1, 7, mask.shape, device="cpu").masked_fill(~mask, -100)
        return tokens.to(device), mask.to(device), lengths

    def program(divide, net, draw):
        size, count = draw.randint(1, 8 * hvd.size()), draw.choice([2, 2, 3])
        batch, masks = {}, []
        for index in range(count):
            batch[index], mask, lengths = sequences(draw, size)
            batch[f"mask{index}"], batch[f"lengths{index}"] = mask, lengths
            masks.append(draw.choice([f"mask{index}", f"lengths{index}", partial(_is_real, index)]))
        shape = size, batch[0].shape[1], batch[1].shape[1]
        pairs = torch.randn(shape, dtype=torch.double, device="cpu").to(device)
        pairs.requires_grad_(draw.random() < 0.5)
        padded = [{0: 1, "pairs": 1}, {1: 1, "pairs": -1}, [2]]
        results = [{"scores": 1}, {"scores": 2, "next": {"fill": -1.0}}, []]

        @divide(
            mask=masks,
            padded=padded[:count],
            padded_results=results[:count],
            stride=draw.choice([1, 4, [draw.choice([1, 8]) for _ in masks]]),
            pieces=draw.choice([None, None, 1, 2, 4]),
            shares=_shares(draw),
        )
        def call(batch, pairs):
            real = [batch[index] != -100 for index in range(count)]
            tokens = (batch[index].clamp(min=0) for index in range(count))
            hidden = [
                net(net.embedding(x)) * y[..., None] for x, y in zip(tokens, real, strict=True)
            ]
            scores = (hidden[0] @ hidden[1].mT * pairs).tanh()
            following = scores.sum(1).cumsum(1)[:, 1:]
            return {
                "scores": scores,
                "next": following.masked_fill(~real[1][:, 1:], -1.0),
                "pooled": sum(each.sum(1) for each in hidden),
                "sum": hvd.batch_sum(scores.square().sum()),
            }

        result = call(batch, pairs)
        weights = (torch.arange(x.numel(), device=device).cos() for x in result.values())
        terms = (x.flatten().sin() * y for x, y in zip(result.values(), weights, strict=True))
        return sum(each.sum() for each in terms), result, [pairs]

    _compare(program, seed, device, passes=1 + seed % 2)


def _is_real(index, batch, _pairs):
    return batch[index] != -100


def check_error_on_one_rank(failing_rank):
    """Checks that all ranks raise wherever they wait, and that the next call is exact."""
    norm = hvd.SyncBatchNorm(FEATURES)
    inputs = torch.ones(2 * hvd.size(), FEATURES)
    for finish in torch.neg, norm, lambda rows: hvd.batch_mean(rows.mean(), len(rows)):

        @hvd.data_parallel
        def call(rows, finish=finish):
            if hvd.rank() == failing_rank:
                raise KeyError("bad row")
            return finish(rows)

        with pytest.raises(KeyError, match=rf"(?s)bad row.*on rank {failing_rank}"):
            call(inputs)
        check_seed(failing_rank)
    hvd.SyncBatchNorm(FEATURES)(inputs)  # the ranks agree on the name of a new layer
    with pytest.raises(hvd.MismatchError, match="has other values"):
        hvd.data_parallel(torch.neg)(inputs + (hvd.rank() == failing_rank))
    check_seed(failing_rank)
