"""A rank that trains as a recipe describes, and is killed at the given points.

It writes its final state, as a digest of each entry, to the file "result.RANK" of the folder.

Usage: horarun -np N --min-np N python recipe_rank.py FOLDER RECIPE_JSON KILLS_JSON
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import random
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hora.torch as hvd
import numpy
import psutil
import torch
import torch.distributed as dist
from hora.torch.algorithms.sharded import shared_tensor
from recipe_loaders import make_data
from recipes import EPOCHS, STEPS_PER_EPOCH, Kill, Recipe
from torch import nn

BATCH_SIZE = 4
OVERFLOW_STEP = 2
THAW_STEP = 3


class Killer:
    """Counts the function calls of each phase, and sends the kills that are due."""

    def __init__(self, folder: Path, kills: list[Kill]) -> None:
        self.calls: dict[str, int] = {}  # by phase; counted only in a run without kills
        self._folder = folder
        self._kills = kills
        self._phase = ""
        self._count = 0
        self._due: Kill | None = None
        self._due_marker = self._marker(0)
        os.register_at_fork(after_in_child=lambda: sys.setprofile(None))  # for loader workers

    @property
    def has_killed(self) -> bool:
        return bool(self._kills) and self._marker(0).exists()

    def enter(self, phase: str) -> None:
        """Starts a phase. A kill of the previous phase that was not reached is sent now."""
        sys.setprofile(None)
        if self._due is not None:
            self._kill(self._due)
        if self._phase:
            self.calls[self._phase] = self._count
        self._phase = phase
        self._count = 0
        for index, kill in enumerate(self._kills):
            is_here = (kill.slot, kill.phase) == (int(os.environ["RANK"]), phase)
            if is_here and self._due is None and not self._marker(index).exists():
                self._due, self._due_marker = kill, self._marker(index)
        if phase and (self._due or not self._kills):
            sys.setprofile(self._count_call)

    def _count_call(self, *_: object) -> None:
        self._count += 1
        if self._due is not None and self._count > self._due.calls:
            self._kill(self._due)

    def _kill(self, kill: Kill) -> None:
        self._due_marker.touch()
        launcher = psutil.Process(os.getppid())
        if kill.victims == "job":  # the kernel kills the ranks with their parent
            launcher.parent().kill()
            launcher.kill()
        for rank in launcher.children() if kill.victims == "all" else ():
            if rank.pid != os.getpid():
                with contextlib.suppress(psutil.NoSuchProcess):
                    rank.kill()
        os.kill(os.getpid(), signal.SIGKILL)

    def _marker(self, index: int) -> Path:
        return self._folder / f"killed.{index}"


class Average:
    """A moving average that keeps references to the parameters and buffers of a model."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer
        self.tensors = [*model.parameters(), *filter(torch.is_floating_point, model.buffers())]
        self.values = [item.detach().clone() for item in self.tensors]

    def update(self) -> None:
        for value, item in zip(self.values, self.tensors, strict=True):
            value.lerp_(item.detach(), self.optimizer.param_groups[0]["lr"])


class StorableAverage(Average):
    """The same average without pickle, for ``keep_in``."""

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


def make_model(recipe: Recipe) -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(
        nn.Linear(8, 33),
        nn.BatchNorm1d(33) if recipe.batch_norm else nn.Identity(),
        nn.Tanh(),
        nn.Dropout(0.3 * recipe.dropout),
        nn.Linear(33, 33),  # the layer that may be frozen
        nn.Tanh(),
        nn.Linear(33, 3),
    )


def wrap_model(model: nn.Sequential, algorithm: str, scaler: Any) -> nn.Module:
    """Returns the model with DDP or FSDP2."""
    if algorithm == "fsdp":
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        for layer in (model[0], model[4], model):
            fully_shard(layer, mesh=mesh)
        return model
    wrapped = nn.parallel.DistributedDataParallel(
        model,
        bucket_cap_mb=0.001,
        static_graph=algorithm == "ddp_static_graph",
        find_unused_parameters=algorithm == "ddp_find_unused",
        gradient_as_bucket_view=algorithm == "ddp_bucket_view",
    )
    if algorithm == "ddp_fp16_hook":
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

        wrapped.register_comm_hook(None, fp16_compress_hook)
    if algorithm == "ddp_codec":
        from hora.torch.distributed import compress_gradients

        compress_gradients(wrapped, hvd.Int8(min_numel=1, warmup=2), scaler)
    return wrapped


def optimizer_options(algorithm: str) -> dict[str, Any]:
    """Returns the options of ``DistributedOptimizer`` or ``wrap_optimizer``."""

    def outer(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)

    if algorithm == "parameter_server":  # the constructor needs a running server
        return {"algorithm": hvd.ParameterServer()}
    shared_tensor._MIN_MAPPED_BYTES = 128  # ShardedUpdate maps the matrices of the small model
    return {
        "allreduce": {},
        "fp16": {"compression": hvd.Compression.fp16},
        "int8": {"compression": hvd.Int8(min_numel=1, warmup=2)},
        "topk": {"compression": hvd.TopK(share=0.1, min_numel=1)},
        "bucket_view": {"gradient_as_bucket_view": True},
        "in_backward": {"step_in_backward": True},
        "sharded_update": {"algorithm": hvd.ShardedUpdate()},
        "adasum": {"op": hvd.Adasum},
        "power_sgd": {"algorithm": hvd.PowerSGD(rank=1, min_rate=1, warmup=1)},
        "local_sgd": {"algorithm": hvd.LocalSGD(every=3, warmup=1)},
        "local_sgd_outer": {"algorithm": hvd.LocalSGD(every=2, outer=outer)},
        "local_sgd_overlap": {"algorithm": hvd.LocalSGD(every=3, overlap=1, fragments=2)},
        "gossip": {"algorithm": hvd.Gossip()},
        "gossip_overlap": {"algorithm": hvd.Gossip(every=2, overlap=True)},
    }[algorithm]


def make_state(recipe: Recipe, dataset: Any, *, is_on_disk: bool) -> tuple[Any, Any]:
    """Returns the state and the loader, built in the order in which a user would."""
    uses_c10d = recipe.algorithm.startswith(("ddp", "fsdp"))
    if uses_c10d and not dist.is_initialized():
        dist.init_process_group("gloo" if recipe.algorithm == "ddp_replace_gloo" else "hora")
    elif not uses_c10d:
        hvd.init()
    network = model = make_model(recipe)
    loader, parts = make_data(recipe.loader, dataset, BATCH_SIZE * recipe.accumulation)
    if recipe.scaler:
        parts["scaler"] = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
    if recipe.ema and recipe.algorithm != "fsdp":  # a sharded model cannot be copied
        average = torch.optim.swa_utils.get_ema_multi_avg_fn(0.8)
        parts["ema"] = torch.optim.swa_utils.AveragedModel(network, multi_avg_fn=average)
    network[4].requires_grad_(recipe.frozen != "always")
    if uses_c10d:
        model = wrap_model(network, recipe.algorithm, parts.get("scaler"))
    if recipe.ema and recipe.algorithm == "fsdp":
        parts["averages"] = [parameter.detach().clone() for parameter in model.parameters()]
    if recipe.optimizer == "adam":
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    else:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    if not uses_c10d:
        options = optimizer_options(recipe.algorithm)
        options["backward_passes_per_step"] = recipe.accumulation
        if recipe.uses_wrap_optimizer:
            optimizer = hvd.wrap_optimizer(optimizer, model, **options)
        else:
            optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    network[4].requires_grad_(not recipe.frozen)
    if recipe.scheduler == "step":
        parts["scheduler"] = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)
    elif recipe.scheduler == "cosine":
        parts["scheduler"] = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10)
    if recipe.average:
        is_storable = is_on_disk or recipe.average == "state_dict"
        parts["average"] = (StorableAverage if is_storable else Average)(network, optimizer)
    return hvd.elastic.TorchState(model, optimizer, epoch=0, step=0, losses=[], **parts), loader


def train_step(state: Any, recipe: Recipe, inputs: torch.Tensor, labels: torch.Tensor) -> None:
    network = getattr(state.model, "module", state.model)
    if recipe.frozen == "at_first" and state.step == THAW_STEP:
        network[4].requires_grad_(True)
    if recipe.noise:
        inputs = inputs * random.uniform(0.9, 1.1) + numpy.random.normal(0, 0.1)
    if recipe.zero_grad == "before":
        state.optimizer.zero_grad()
    parts = list(zip(inputs.split(BATCH_SIZE), labels.split(BATCH_SIZE), strict=True))
    for index, (part, part_labels) in enumerate(parts):
        is_local = index < len(parts) - 1 and hasattr(state.model, "no_sync")
        with state.model.no_sync() if is_local else contextlib.nullcontext():
            loss = nn.functional.cross_entropy(state.model(part), part_labels)
            if recipe.scaler:
                overflows = state.step == OVERFLOW_STEP and hvd.rank() == 1
                loss = state.scaler.scale(loss * float("inf") if overflows else loss)
            loss.backward()
    if recipe.scaler:
        state.scaler.step(state.optimizer)
        state.scaler.update()
    else:
        state.optimizer.step()
    if recipe.zero_grad == "after":
        state.optimizer.zero_grad()
    if recipe.scheduler:
        state.scheduler.step()
    if hasattr(state, "ema"):
        state.ema.update_parameters(network)
    if recipe.average:
        state.average.update()
    for average, parameter in zip(
        getattr(state, "averages", ()), network.parameters(), strict=False
    ):
        average.lerp_(parameter.detach(), 0.2)


def evaluate(state: Any, inputs: torch.Tensor, labels: torch.Tensor) -> None:
    state.model.eval()
    with torch.no_grad():
        loss = nn.functional.cross_entropy(state.model(inputs), labels)
    state.losses.append(hvd.allreduce(loss, name="validation loss").item())
    state.model.train()


def train(
    state: Any, recipe: Recipe, data: tuple[Any, Any], killer: Killer, stage: int
) -> list[float]:
    """Trains until the end of a stage, and returns the validation losses."""
    dataset, loader = data
    done = stage if recipe.stages == "folds" else 0  # the epochs of the earlier states
    steps = done * STEPS_PER_EPOCH
    end = stage + 1 if recipe.stages else EPOCHS
    if state.step == 0:
        for seed in (torch.manual_seed, random.seed, numpy.random.seed):
            seed(10 + hvd.rank() + 100 * stage)
    while done + state.epoch < end:
        if recipe.set_epoch == "start" and hasattr(loader.sampler, "set_epoch"):
            loader.sampler.set_epoch(state.epoch)
        for inputs, labels in loader:
            killer.enter(f"step {steps + state.step}")
            train_step(state, recipe, inputs, labels)
            if hasattr(state, "sampler"):
                state.sampler.record_batch(0, len(inputs))
            state.step += 1
            if state.step % recipe.commit_every == 0:
                killer.enter(f"commit of step {steps + state.step}")
                state.commit()
        if recipe.evaluation:
            killer.enter(f"evaluation {done + state.epoch}")
            evaluate(state, *dataset[:8])
        state.epoch += 1
        if recipe.set_epoch == "end" and hasattr(loader.sampler, "set_epoch"):
            loader.sampler.set_epoch(state.epoch)
        killer.enter(f"commit of epoch {done + state.epoch}")
        state.commit()
    killer.enter("" if end == EPOCHS else "between stages")
    if isinstance(state.optimizer, hvd.DistributedOptimizer):
        state.optimizer.flush()
    if end < EPOCHS:
        state.commit()  # a rank that dies before it returns keeps its own part of the result
    return list(state.losses)


def digests(value: Any, path: str) -> Iterator[tuple[str, str]]:
    """Yields the path and an exact description of each leaf of ``value``."""
    if isinstance(value, (dict, list, tuple)):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from digests(item, f"{path}.{key}")
    elif isinstance(value, torch.Tensor):
        local = value.to_local() if hasattr(value, "to_local") else value
        content = hashlib.sha256(local.detach().contiguous().numpy().tobytes()).hexdigest()[:16]
        yield path, f"{value.dtype} {list(value.shape)} {content}"
    else:
        yield path, repr(value)


def final_state(state: Any, path: str) -> dict[str, str]:
    names = ("model", "optimizer", "scheduler", "scaler", "ema", "sampler")
    values = {name: getattr(state, name).state_dict() for name in names if hasattr(state, name)}
    values["average"] = state.average.values if hasattr(state, "average") else None
    values["gradients"] = {name: item.grad for name, item in state.model.named_parameters()}
    values["trainable"] = [item.requires_grad for item in state.model.parameters()]
    values["training"] = [module.training for module in state.model.modules()]
    values["random"] = torch.rand(1), random.random(), numpy.random.random()
    values["progress"] = state.epoch, state.step, state.losses, getattr(state, "averages", None)
    return dict(digests(values, path))


def main() -> None:
    folder = Path(sys.argv[1])
    recipe = Recipe(*json.loads(sys.argv[2]))
    kills = [Kill(*fields) for fields in json.loads(sys.argv[3])]
    killer = Killer(folder, kills)
    with (folder / "processes").open("a") as processes:
        print(os.environ["RANK"], file=processes)
    killer.enter("recovery" if killer.has_killed else "startup")
    count = STEPS_PER_EPOCH * BATCH_SIZE * recipe.accumulation * recipe.size
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(0))
    dataset = torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))
    is_on_disk = any(kill.victims == "job" for kill in kills)

    @hvd.elastic.run
    def attempt(state: Any, stage: int) -> list[float]:
        try:
            return train(state, recipe, (dataset, loader), killer, stage)
        except RuntimeError:
            killer.enter("recovery")
            raise

    found: dict[str, str] = {}
    for stage in range(EPOCHS if recipe.stages else 1):
        if stage == 0 or recipe.stages == "folds":
            state, loader = make_state(recipe, dataset, is_on_disk=is_on_disk)
            if is_on_disk:
                state.keep_in(folder / f"checkpoints.{stage}", every=2)
        else:  # a replacement must apply this change once
            state.optimizer.param_groups[0]["lr"] /= 2
        found[f"result {stage}"] = repr(attempt(state, stage))
        found |= final_state(state, f"stage {stage}")
    result = {"state": found, "calls": killer.calls}
    (folder / f"result.{hvd.rank()}").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
