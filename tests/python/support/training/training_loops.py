"""Generates random training loops, and runs them with and without hora.

``HORA_TEST_LOOPS=first:count`` selects other seeds, for example ``0:5000``.
"""

from __future__ import annotations

import copy
import os
import random
from contextlib import suppress

import torch
from torch import nn

from support.operations.rank_values import seeded

FIRST, COUNT = map(int, os.environ.get("HORA_TEST_LOOPS", "0:200").split(":"))
LAYERS = 3
# GradScaler may skip the last step, and the critic may have copies in flight.
LAST_ACTIONS = [("synchronize", None), ("critic step", (None, 0))]
# Who clears the gradients, and the value of set_to_none.
CLEARINGS = [
    (owner, set_to_none) for owner in ("optimizer", "model") for set_to_none in (True, False)
]


def generate(seed, most_steps=4):
    """Returns the options of an optimizer, and the actions of a loop as (name, argument)."""
    rng = random.Random(seed)
    options = {
        "kind": rng.choice(["AllReduce", "groups", "ShardedUpdate"]),
        "overlap": rng.choice([None, False, True]),
        "passes": rng.choice([1, 1, 2, 3]),
        "is_scaled": rng.random() < 0.3,
    }
    actions = []
    for _ in range(rng.randint(2, most_steps)):
        zero_grad = ("zero_grad", rng.random() < 0.7)
        step = [zero_grad] if rng.random() < 0.9 else []
        step += [("no_sync", None)] * rng.choice([0, 0, 1, 2])
        step += [("backward", None)] * rng.randint(not step[1:], options["passes"])
        if rng.random() < 0.3:
            step.append(("synchronize", None))
        clip = ("clip", rng.random() < 0.7)
        if rng.random() < 0.4:
            step.append(clip)
        for _ in range(rng.choice([0, 1, 1, 2, 3])):
            step.insert(rng.randint(0, len(step)), _unusual_action(rng))
        ending = rng.choices(["step", "skip_synchronize", "skipped step"], [8, 1, 1])[0]
        actions += [*step, (ending, None)]
    if seed % 4 != 2:  # the other loops have only the passes that the optimizer expects
        actions = _with_unexpected_passes(random.Random(f"passes {seed}"), options, actions)
    return options, actions


def _with_unexpected_passes(rng, options, actions):
    """Adds passes that are undeclared or discarded, rollbacks, and the steps of a second model."""
    options["has_critic"] = rng.random() < 0.5
    extended = list(actions)
    for _ in range(rng.randint(1, 2 + len(actions) // 4)):
        rank = rng.choice([None, 0, 1, 2])
        clearing = rng.choice(CLEARINGS)
        weighted = {
            ("backward", None): 3,
            ("pass on one rank", (rng.randrange(3), rng.random() < 0.5)): 2,
            ("clear", clearing): 2,
            ("discarded pass", (rank, clearing, rng.random() < 0.3)): 3,
            ("checkpoint", None): 1,
            ("roll back", rng.choice([None, *CLEARINGS])): 2,
            ("critic step", (rng.choice([None, *CLEARINGS]), rng.randrange(3))): 6,
        }
        if not options["has_critic"]:
            weighted.popitem()
        (action,) = rng.choices(list(weighted), list(weighted.values()))
        extended.insert(rng.randrange(len(extended)), action)
    return extended


def _unusual_action(rng):
    layer = rng.randrange(LAYERS)
    weighted = {
        ("freeze", layer): 4,
        ("unfreeze", layer): 3,
        ("assign", layer): 2,
        ("assign", None): 1,
        ("overflow", None): 1,
        ("read lr", layer): 3,
        ("read gradients", layer): 2,
        ("synchronize", None): 1,
        ("backward", None): 0.5,
        ("zero_grad", True): 0.5,
        ("second optimizer", None): 1,
    }
    return rng.choices(list(weighted), list(weighted.values()))[0]


def _run_out_of_memory(_gradient):
    raise MemoryError


class OneProcess:
    """Runs the actions without hora, on the data of all ranks."""

    def __init__(self, hvd, options):
        self.hvd = hvd
        self.options = options
        self.ranks = range(hvd.size())
        self.layers = self.make_layers(seeded(0))
        self.parameters = [parameter for layer in self.layers for parameter in layer]
        self.scaler = torch.amp.GradScaler("cpu", 16.0, enabled=options["is_scaled"])
        self.scaler.scale(torch.zeros(1))
        self.time = 0
        self.overflows = False
        self.is_unscaled = False
        self.optimizers = []
        self.second_optimizer(None)
        self.critic = [nn.Parameter(torch.randn(5, generator=seeded(index))) for index in (1, 2)]
        self.critic_optimizer = self.wrap_critic(torch.optim.SGD(self.critic, lr=0.01))
        self.saved = None

    def wrap_critic(self, optimizer):
        return optimizer

    def make_layers(self, generator):
        """Each layer has a parameter that all ranks use, and one that only the last rank uses."""
        return [
            [nn.Parameter(torch.randn(size, generator=generator)) for size in (70, 3)]
            for _ in range(LAYERS)
        ]

    def run(self, name, argument):
        self.time += 1
        getattr(self, name.replace(" ", "_"))(argument)

    def data(self, rank, like):
        return torch.randn(like.shape, generator=seeded(100 * self.time + rank))

    def second_optimizer(self, _):
        self.optimizer = torch.optim.SGD(self.parameters, lr=0.1)
        self.optimizers.append(self.optimizer)  # the earlier ones stay alive
        self.is_unscaled = False

    def zero_grad(self, set_to_none):
        self.optimizer.zero_grad(set_to_none)

    def backward(self, _):
        self.scaler.scale(self.loss(self.ranks)).backward()
        self.overflows = False

    def loss(self, ranks):
        """As in a GAN, the critic rates the model's output, so that each gets gradients."""
        loss = torch.zeros((), requires_grad=True)
        for rank in ranks:
            is_last = rank == self.hvd.size() - 1
            factor = (torch.inf if self.overflows and is_last else 1) / len(self.ranks)
            values = [(value * self.data(rank, value)).sin() for value in self.used_values(is_last)]
            for value in values:
                loss = loss + factor * value.sum()
            if self.options.get("has_critic"):
                scale, shift = self.critic
                loss = loss + factor * (scale * values[0].mean() + shift).cos().sum()
        return loss

    def own_ranks(self, rank):
        """Returns those of this process's ranks that ``rank`` selects; None selects all."""
        return [own for own in self.ranks if rank is None or own == rank % self.hvd.size()]

    def pass_on_one_rank(self, argument):
        rank, are_others_idle = argument
        if ranks := self.own_ranks(rank):
            self.scaler.scale(self.loss(ranks)).backward()
        self.overflows = False
        if are_others_idle:
            self.synchronize(None)
        else:
            self.backward(None)

    def clear(self, clearing):
        owner, set_to_none = clearing
        if owner == "optimizer":
            self.zero_grad(set_to_none)
        else:
            nn.ParameterList(self.parameters).zero_grad(set_to_none)

    def clear_critic(self, clearing):
        owner, set_to_none = clearing
        holder = self.critic_optimizer if owner == "optimizer" else nn.ParameterList(self.critic)
        holder.zero_grad(set_to_none)

    def discarded_pass(self, argument):
        """Such as one for Fisher information, or one that runs out of memory."""
        rank, clearing, fails = argument
        self.clear(clearing)
        self.clear_critic(clearing)
        if not (ranks := self.own_ranks(rank)):
            return
        last = [parameter for parameter in self.parameters if parameter.requires_grad][:fails]
        hooks = [parameter.register_hook(_run_out_of_memory) for parameter in last]
        with suppress(MemoryError):
            self.scaler.scale(self.loss(ranks)).backward()
        for hook in hooks:
            hook.remove()
        self.clear(clearing)
        self.clear_critic(clearing)

    def checkpoint(self, _):
        values = [parameter.detach().clone() for parameter in self.parameters]
        self.saved = values, copy.deepcopy(self.optimizer.state_dict())

    def roll_back(self, clearing):
        if self.saved is None:
            self.checkpoint(None)
        values, state = self.saved
        with torch.no_grad():
            for parameter, value in zip(self.parameters, values, strict=True):
                parameter.copy_(value)
        self.optimizer.load_state_dict(copy.deepcopy(state))
        if clearing is not None:
            self.clear(clearing)

    def critic_step(self, argument):
        clearing, passes = argument
        if clearing is not None:
            self.clear_critic(clearing)
        for _ in range(passes):
            self.backward(None)
        with suppress(AssertionError):  # GradScaler has found no gradients
            self.scaler.step(self.critic_optimizer)
        vars(self.scaler).get("_per_optimizer_states", {}).pop(id(self.critic_optimizer), None)

    def used_values(self, is_last_rank):
        return [parameter for layer in self.layers for parameter in layer[: 1 + is_last_rank]]

    def no_sync(self, _):
        self.backward(None)

    def overflow(self, _):
        self.overflows = self.options["is_scaled"]

    def freeze(self, layer):
        for parameter in self.layers[layer]:
            parameter.requires_grad_(False)

    def unfreeze(self, layer):
        for parameter in self.layers[layer]:
            parameter.requires_grad_(True)

    def assign(self, layer):
        for parameter in self.parameters if layer is None else self.layers[layer]:
            parameter.grad = sum(self.data(r, parameter) for r in self.ranks) / len(self.ranks)

    def synchronize(self, _):
        pass

    def read_lr(self, _):
        pass

    def read_gradients(self, _):
        pass

    def clip(self, through_groups):
        if not self.is_unscaled:
            self.scaler.unscale_(self.optimizer)
        self.is_unscaled = True
        if not through_groups:
            self.synchronize(None)
        parameters = self.optimizer.param_groups[0]["params"] if through_groups else self.parameters
        if all(p.grad is None or p.grad.isfinite().all() for p in parameters):
            nn.utils.clip_grad_norm_(parameters, 2.0)

    def step(self, _):
        try:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        except AssertionError:  # GradScaler has found no gradients, so none has overflowed
            self.optimizer.step()
        self.end_iteration()

    def end_iteration(self):
        vars(self.scaler).get("_per_optimizer_states", {}).clear()
        self.is_unscaled = False

    def skip_synchronize(self, _):
        self.step(None)

    def skipped_step(self, _):
        self.synchronize(None)
        self.zero_grad(True)
        self.end_iteration()


class Distributed(OneProcess):
    """Runs the actions on this rank's data."""

    def __init__(self, hvd, options):
        super().__init__(hvd, options)
        self.ranks = [hvd.rank()]

    def second_optimizer(self, _):
        if self.optimizers:
            self.optimizer.synchronize()
        super().second_optimizer(None)
        kind = self.options["kind"]
        self.optimizer = self.hvd.DistributedOptimizer(
            self.optimizer,
            backward_passes_per_step=self.options["passes"],
            groups=[self.parameters[:4], self.parameters[4:]] if kind == "groups" else None,
            compression=self.options.get("compression"),
            overlap=self.options["overlap"],
            algorithm=self.hvd.ShardedUpdate() if kind == "ShardedUpdate" else None,
        )
        self.optimizers.append(self.optimizer)

    def wrap_critic(self, optimizer):
        options = {name: self.options.get(name) for name in ("compression", "overlap")}
        return self.hvd.DistributedOptimizer(optimizer, **options)

    def no_sync(self, _):
        with self.optimizer.no_sync():
            self.backward(None)

    def synchronize(self, _):
        self.optimizer.synchronize()

    def read_lr(self, rank):
        if self.hvd.rank() == rank % self.hvd.size():
            assert self.optimizer.param_groups[0]["lr"] == 0.1
        self.hvd.barrier()  # would stall if the read had started a reduction

    def read_gradients(self, rank):
        if self.hvd.rank() == rank % self.hvd.size():
            [p.grad.norm() for p in self.optimizer.param_groups[0]["params"] if p.grad is not None]
        self.optimizer.synchronize()

    def skip_synchronize(self, _):
        self.optimizer.synchronize()
        with self.optimizer.skip_synchronize():
            self.step(None)
