"""Runs the random loops of training_loops.py with wrap_optimizer, on the default device.

The loops also check for NaN, leave layers unused, and use reentrant checkpointing.
"""

from __future__ import annotations

import random
import warnings
from contextlib import contextmanager, nullcontext

import hora.torch as hvd
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from support.training import training_loops


def generate(seed):
    options, actions = training_loops.generate(seed)
    rng = random.Random(f"wrapped {seed}")
    if torch.get_default_device().type != "cpu" and options["kind"] == "ShardedUpdate":
        options["kind"] = "AllReduce"
    options["has_views"] = rng.random() < 0.2
    for _ in range(rng.randint(1, 5)):
        action = rng.choice(
            [("leave unused", rng.randrange(4)), ("nan batch", None), ("nested pass", None)]
        )
        actions.insert(rng.randrange(len(actions)), action)
    return options, actions


class OneProcess(training_loops.OneProcess):
    unused = None  # the index of a layer

    def second_optimizer(self, _):
        super().second_optimizer(None)
        self.optimizer.param_groups[0]["weight_decay"] = 0.1  # tells zeros from None

    def leave_unused(self, layer):
        self.unused = layer

    def used_values(self, is_last_rank):
        layers = [layer for index, layer in enumerate(self.layers) if index != self.unused]
        return [parameter for layer in layers for parameter in layer[: 1 + is_last_rank]]

    def nested_pass(self, _):
        """Each gradient accumulates in two nested passes, and in the outer one."""

        def add_loss(total):
            with total.device:  # autograd's thread has no default device
                return total + self.loss(self.ranks)

        loss = torch.zeros((), requires_grad=True)
        for _ in range(2):
            loss = checkpoint(add_loss, loss, use_reentrant=True)
        self.scaler.scale((loss + self.loss(self.ranks)) / 3).backward()
        self.overflows = False

    def nan_batch(self, _):
        for _ in range(self.options["passes"]):
            (self.loss(self.ranks) * (torch.nan if 0 in self.ranks else 1)).backward()
        everything = nn.ParameterList([*self.parameters, *self.critic])
        if not all(each.grad is None or each.grad.isfinite().all() for each in everything):
            everything.zero_grad()


class Wrapped(OneProcess):
    """Calls synchronize() only if the rule leaves the gradients local."""

    def __init__(self, options):
        self.is_local = False
        super().__init__(hvd, options)
        self.ranks = [hvd.rank()]

    def second_optimizer(self, _):
        super().second_optimizer(None)
        kind = self.options["kind"]
        self.optimizer = hvd.wrap_optimizer(
            self.optimizer,
            nn.ParameterList(self.parameters),
            backward_passes_per_step=self.options["passes"],
            groups=[self.parameters[:4], self.parameters[4:]] if kind == "groups" else None,
            overlap=self.options["overlap"],
            gradient_as_bucket_view=self.options["has_views"],
            algorithm=hvd.ShardedUpdate() if kind == "ShardedUpdate" else None,
            bucket_cap_mb=300 / 2**20,
        )
        self.optimizers.append(self.optimizer)

    def wrap_critic(self, optimizer):
        critic = nn.ParameterList(self.critic)
        return hvd.wrap_optimizer(optimizer, critic, overlap=self.options["overlap"])

    @contextmanager
    def locally(self):
        with self.optimizer.no_sync(), self.critic_optimizer.no_sync():
            yield
        self.is_local = True

    def run(self, name, argument):
        super().run(name, argument)
        is_reached = any(each.requires_grad for each in self.used_values(False))
        if name in ("backward", "nested pass") and is_reached:
            self.is_local = False
        self.is_local |= self.options["passes"] > 1

    def no_sync(self, _):
        with self.locally():
            self.backward(None)

    def pass_on_one_rank(self, argument):
        with self.locally():
            super().pass_on_one_rank(argument)

    def discarded_pass(self, argument):
        rank, _, fails = argument
        # With few trainable layers, a pass may fail before its first gradient on only some ranks.
        may_differ = fails and sum(each.requires_grad for each in self.used_values(False)) < 2
        with self.locally() if rank is not None or may_differ else nullcontext():
            super().discarded_pass(argument)

    def assign(self, layer):
        super().assign(layer)
        self.is_local = True

    def synchronize(self, _):
        if self.is_local:
            self.optimizer.synchronize()

    def clip(self, through_groups):
        self.synchronize(None)
        super().clip(through_groups)


def check(seed):
    """Compares the gradients after each action, and the last weights, with one process."""
    options, actions = generate(seed)
    expected = OneProcess(hvd, options)
    actual = Wrapped(options)
    tolerances = {"atol": 1e-3, "rtol": 1e-3, "equal_nan": True}
    for index, action in enumerate([*actions, *training_loops.LAST_ACTIONS]):
        try:
            expected.run(*action)
            actual.run(*action)
            if not actual.is_local:
                gradients = [[each.grad for each in x.parameters] for x in (actual, expected)]
                torch.testing.assert_close(*gradients, **tolerances)
            weights = [torch.cat([*x.parameters, *x.critic]) for x in (actual, expected)]
            torch.testing.assert_close(*weights, **tolerances)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {options}, {actions[: index + 1]}") from error


def check_seeds(count):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*changed after")
        for seed in range(training_loops.FIRST, training_loops.FIRST + count):
            check(seed)
