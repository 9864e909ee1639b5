"""Extends the random training loops with scripts' ways to access their local gradients."""

from __future__ import annotations

import copy
import io
import random
import warnings
from contextlib import redirect_stderr, suppress
from typing import NamedTuple
from zlib import crc32

import hora.torch as hvd
import numpy as np
import torch
from torch import nn

from support.training import training_loops
from support.training.training_loops import LAYERS, Distributed

COMPRESSIONS = [
    *[None] * 4,
    hvd.Compression.fp16,
    hvd.Int8(min_numel=1),
    hvd.Int8(min_numel=1, warmup=2),
    hvd.TopK(share=0.2, min_numel=1),
]
ACCESSES = [
    "read",
    "write data",
    "write numpy",
    "write in place",
    "write and undo",
    "rebind data",
    "save",
    "keep alias",
    "add hook",
    "share memory",
    "reload state",
]
ENDINGS = ("step", "skip_synchronize", "skipped step")


def generate(seed):
    """Returns a loop of ``training_loops.generate`` with accesses that begin in a random step."""
    options, plain_actions = training_loops.generate(seed, most_steps=8)
    rng = random.Random(f"accesses {seed}")
    options |= {"compression": rng.choice(COMPRESSIONS), "is_weighted": rng.random() < 0.4}
    steps = sum(name in ENDINGS for name, _ in plain_actions)
    schedule = [
        (
            range(rng.randrange(steps), steps, rng.choice([1, 1, 2, steps])),
            (rng.choice(ACCESSES), rng.randrange(LAYERS), rng.choice([None, None, 0, 1, 2])),
        )
        for _ in range(rng.randint(1, 4))
    ]
    actions = []
    step = 0
    for name, argument in plain_actions:
        actions.append((name, argument))
        step += name in ENDINGS
        if name in ("backward", "no_sync"):
            actions += [("access", access) for when, access in schedule if step in when]
    return options, actions


def _checksums(value):
    """Replaces the tensors in nested containers with checksums of their bits."""
    if isinstance(value, dict):
        return {key: _checksums(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_checksums, value))
    if isinstance(value, torch.Tensor):
        value = value.detach().clone().numpy()  # numpy() would pin the tensor's own storage
    return crc32(value.tobytes()) if isinstance(value, np.ndarray) else value


class Accessing(Distributed):
    """Runs the actions, and records all that the script can observe."""

    def __init__(self, options):
        self.observations = []
        self.aliases = []
        self.shares_memory = False
        super().__init__(hvd, options)

    def make_layers(self, generator):
        """The first gradient is large enough for a deferred copy. The second is transposed."""
        values = [torch.randn(shape, generator=generator) for shape in [(130, 128), (7, 9), (9, 7)]]
        values[1] = values[1].t()
        rare = [torch.randn(9, 7, generator=generator) for _ in values]
        return [list(map(nn.Parameter, pair)) for pair in zip(values, rare, strict=True)]

    def second_optimizer(self, _):
        super().second_optimizer(None)
        self.set_weight()

    def critic_step(self, argument):
        if self.options["is_weighted"]:  # the critic's first passes have had no weight
            self.critic_optimizer.set_weight(1 + (self.time + hvd.rank()) % 3)
        super().critic_step(argument)

    def zero_grad(self, set_to_none):
        super().zero_grad(set_to_none)
        self.set_weight()

    def set_weight(self):
        if self.options["is_weighted"]:
            self.optimizer.set_weight((self.time + hvd.rank()) % 4)

    def used_values(self, is_last_rank):
        first, *rest = super().used_values(is_last_rank)
        if not self.shares_memory:
            return [first, *rest]
        # The gradients of the rest become views of one buffer, from which the first is computed.
        return [sum((each.unsqueeze(0) for each in rest), first[None, :9, :7].tanh())]

    def observe(self, value):
        self.observations.append((self.time, _checksums(value)))

    def access(self, argument):
        name, layer, rank = argument
        for parameter in self.layers[layer] if rank in (None, hvd.rank()) else ():
            if parameter.grad is not None:
                getattr(self, name.replace(" ", "_"))(parameter)

    def read(self, parameter):
        self.observe([type(parameter.grad).__name__, parameter.grad.stride(), parameter.grad])

    def write_data(self, parameter):
        parameter.grad.data.clamp_(-0.5, 0.5)

    def write_numpy(self, parameter):
        parameter.grad.numpy()[-1, -1] += 1

    def write_in_place(self, parameter):
        parameter.grad.mul_(0.5)

    def write_and_undo(self, parameter):
        parameter.grad.data.neg_()
        self.read(parameter)
        parameter.grad.data.neg_()

    def rebind_data(self, parameter):
        parameter.grad.data = parameter.grad.data * (parameter.data > 0)

    def save(self, parameter):
        torch.save(parameter.grad, file := io.BytesIO())
        self.observe([torch.load(io.BytesIO(file.getvalue())), copy.deepcopy(parameter.grad)])

    def keep_alias(self, parameter):
        kinds = [lambda gradient: gradient, torch.detach, torch.Tensor.numpy, np.from_dlpack]
        alias = kinds[self.time % len(kinds)](parameter.grad)
        # A DLPack export does not keep the memory alive if the script rebinds .data.
        self.aliases.append((alias, parameter.grad.untyped_storage()))

    def add_hook(self, parameter):
        if parameter.requires_grad:
            hook = self.write_data if self.time % 2 else self.read
            parameter.register_post_accumulate_grad_hook(hook)

    def share_memory(self, _):
        self.shares_memory = True

    def reload_state(self, _):
        if self.options["kind"] != "ShardedUpdate":  # all of its ranks must load together
            state = self.optimizer.state_dict()
            self.observe(state)
            self.optimizer.load_state_dict(state)

    def end_iteration(self):
        super().end_iteration()
        self.observe([self.critic, [parameter.grad for parameter in self.critic]])
        self.observe([self.parameters, [parameter.grad for parameter in self.parameters]])
        self.observe([alias for alias, _ in self.aliases])


class Result(NamedTuple):
    observations: list
    submitted_bytes: int
    has_raised: bool


def run(seed, overlap_by_rank):
    """Runs a loop, and continues it after errors."""
    torch.set_warn_always(True)  # otherwise only the first run gets some of PyTorch's warnings
    options, actions = generate(seed)
    before = hvd.metrics()["submitted_bytes"]
    has_raised = False
    loop = Accessing(options | {"overlap": overlap_by_rank[hvd.rank()]})
    with warnings.catch_warnings(record=True) as caught, redirect_stderr(io.StringIO()):
        warnings.simplefilter("always")
        for action in [*actions, *training_loops.LAST_ACTIONS]:
            try:
                loop.run(*action)
            except hvd.UsageError as error:
                has_raised = True
                loop.observe(str(error))
                with suppress(hvd.UsageError):
                    loop.skipped_step(None)
            while caught:
                loop.observe(str(caught.pop().message))
    loop.end_iteration()
    loop.observe(loop.optimizer.state_dict())
    return Result(loop.observations, hvd.metrics()["submitted_bytes"] - before, has_raised)
