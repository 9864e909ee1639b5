"""Descriptions of training scripts and of the kills that interrupt them."""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import NamedTuple

EPOCHS = 2
STEPS_PER_EPOCH = 4
DDP_VARIANTS = (
    "ddp", "ddp_static_graph", "ddp_find_unused", "ddp_bucket_view", "ddp_fp16_hook", "ddp_codec",
    "ddp_replace_gloo",
)  # fmt: skip
ALGORITHMS = (
    "allreduce", "fp16", "int8", "topk", "bucket_view", "in_backward", "adasum", "power_sgd",
    "local_sgd", "local_sgd_outer", "local_sgd_overlap", "gossip", "gossip_overlap",
    "parameter_server", "fsdp", *DDP_VARIANTS, "sharded_update",
)  # fmt: skip
# The algorithms that wrap_optimizer accepts.
WRAPPABLE = ("allreduce", "fp16", "int8", "topk", "bucket_view", "sharded_update")
LOADERS = (
    "sampler", "persistent", "stateful", "stateful_workers", "stateful_persistent",
    "stateful_shuffle", "stateful_stream", "stateful_elastic",
)  # fmt: skip
PHASE_KINDS = ("startup", "step", "evaluation", "commit", "between", "recovery")


class Recipe(NamedTuple):
    """The parts of a training script."""

    algorithm: str = "allreduce"
    size: int = 2
    uses_tcp: bool = False  # the ranks communicate as if each had its own host
    optimizer: str = "sgd"
    scheduler: str = ""
    scaler: bool = False
    ema: bool = False
    dropout: bool = False
    noise: bool = False  # the input is augmented with Python's and NumPy's generators
    batch_norm: bool = False
    accumulation: int = 1
    evaluation: bool = False
    frozen: str = ""  # "always", or "at_first" for a layer that is thawed during training
    zero_grad: str = "before"  # the backward pass, or "after" the step
    commit_every: int = 1
    loader: str = "sampler"  # see recipe_loaders.py
    stages: str = ""  # one call per epoch: "consecutive" on one state, or "folds" with a state each
    average: str = ""  # an object that refers to parameters, as "attributes" or in its "state_dict"
    set_epoch: str = "end"  # of an epoch, or "start"
    uses_wrap_optimizer: bool = False  # instead of DistributedOptimizer


class Kill(NamedTuple):
    """A SIGKILL that the process in ``slot`` sends after ``calls`` function calls of ``phase``."""

    slot: int
    phase: str
    calls: int
    victims: str = "one"  # "one", "all" ranks, or the whole "job" including horarun


def random_recipe(seed: int) -> Recipe:
    """Returns a recipe whose parts can be combined. Consecutive seeds cover all algorithms."""
    rng = random.Random(f"recipe {seed}")
    algorithm = ALGORITHMS[seed % len(ALGORITHMS)]
    recipe = Recipe(
        algorithm,
        size=rng.choice([2, 2, 3]),
        uses_tcp=algorithm in ("int8", "topk", "ddp_codec") or rng.random() < 0.25,
        optimizer=rng.choice(["sgd", "adam"]),
        scheduler=rng.choice(["", "step", "cosine"]),
        scaler=rng.random() < 0.4 and algorithm not in ("in_backward", "parameter_server"),
        ema=rng.random() < 0.5,
        dropout=rng.random() < 0.7,
        noise=rng.random() < 0.5,
        batch_norm=rng.random() < 0.6,
        accumulation=rng.choice([1, 2]),
        evaluation=rng.random() < 0.6,
        frozen=rng.choice(["", "always", "at_first"]),
        zero_grad=rng.choice(["before", "after"]),
        commit_every=rng.choice([1, 1, 2, 3]),
        loader=rng.choice(LOADERS),
        stages=rng.choice(["", "consecutive", "folds"]),
        average=rng.choice(["", "attributes", "state_dict"]),
        set_epoch=rng.choice(["start", "end"]),
        uses_wrap_optimizer=algorithm in WRAPPABLE and seed // len(ALGORITHMS) % 2 == 0,
    )
    if algorithm in ("adasum", "parameter_server"):  # a server adds gradients in order of arrival
        recipe = recipe._replace(size=2)
    if algorithm == "ddp_static_graph":  # PyTorch does not support no_sync() in its first step
        recipe = recipe._replace(accumulation=1)
    can_thaw = algorithm == "ddp_find_unused" or algorithm not in (*DDP_VARIANTS, "fsdp")
    if recipe.frozen == "at_first" and not can_thaw:
        recipe = recipe._replace(frozen="always")
    return recipe


def random_kills(seed: int, size: int, calls: Mapping[str, int]) -> list[Kill]:
    """Returns a kill, or two if the second comes before the job has made another commit.

    ``calls`` holds the number of function calls in each phase of an uninterrupted run, in order.
    """
    rng = random.Random(f"kills {seed}")
    phases = list(calls)[:-1]  # a failure after the last collective ends the job by design

    def pick(kind: str, victims: str) -> Kill:
        phase = rng.choice([name for name in phases if name.startswith(kind)])
        return Kill(rng.randrange(size), phase, rng.randrange(calls[phase]), victims)

    kinds = {phase.split()[0] for phase in phases} | {"recovery"}
    kind = rng.choice([name for name in PHASE_KINDS if name in kinds])
    victims = rng.choice(["one", "one", "one", "all", "all", "job"])
    if kind == "step" and rng.random() < 0.5:
        first = pick(kind, "one")
        return [first, first._replace(calls=rng.randrange(calls[first.phase]), victims=victims)]
    if kind != "recovery":
        return [pick(kind, victims)]
    first = pick(rng.choice(["step", "commit"]), "one")
    return [first, Kill(rng.randrange(size), "recovery", rng.randrange(calls["startup"]), victims)]
