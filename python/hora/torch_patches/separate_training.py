"""Warns if Accelerate, Transformers or Lightning would train a separate model on each rank.

Reason: on CPUs, these libraries ignore the other ranks by default. They then create no process
group, so no other part of hora runs. PyTorch is imported first, so each library is patched when the
program imports it. The patches use only public names, and change no result.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any, NamedTuple

from hora.torch_patches.gloo_switch import log_once
from hora.torch_patches.unsupported_torch import asks_to_replace_gloo


class _Check(NamedTuple):
    """A method of a library, with the attribute of its object that holds the number of ranks."""

    class_name: str
    method: str
    size_attribute: str
    title: str
    fix: str


_DEVICES = "devices (ranks per host) and num_nodes so that their product is {size}"
_ACCELERATE = _Check(
    class_name="AcceleratorState",
    method="__init__",
    size_attribute="num_processes",
    title="Accelerate",
    fix="On CPUs, pass cpu=True to Accelerator or use_cpu=True to the TrainingArguments of "
    "Transformers, or set ACCELERATE_USE_CPU=true on all ranks",
)
# Scripts evaluate on one device on purpose, so only fit is checked.
_LIGHTNING = _Check("Trainer", "fit", "world_size", "Lightning's Trainer", f"Set {_DEVICES}")
_FABRIC = _Check("SingleDeviceStrategy", "__init__", "world_size", "Fabric", f"Set {_DEVICES}")
# By module. None of these is the first of its package to import PyTorch, which would be too early.
_CHECKS = {
    "accelerate.state": _ACCELERATE,
    "lightning.pytorch.trainer.trainer": _LIGHTNING,
    "pytorch_lightning.trainer.trainer": _LIGHTNING,
    "lightning.fabric.strategies.single_device": _FABRIC,
    "lightning_fabric.strategies.single_device": _FABRIC,
}
_RANK_AND_SIZE_VARIABLES = (
    ("RANK", "WORLD_SIZE"),
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"),
)


@functools.cache
def install() -> None:
    """Patches the libraries that the program has imported, and later the others. Idempotent."""
    for name in _CHECKS.keys() & sys.modules.keys():
        _patch(sys.modules[name])
    if PathFinder in sys.meta_path:  # the import hooks of other packages keep their precedence
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)


class _Finder:
    """An import hook that patches a module of ``_CHECKS`` after its code has run."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path, target) if name in _CHECKS else None
        if spec is None or type(spec.loader) is not SourceFileLoader:
            return None
        spec.loader = _PatchingLoader(name, spec.loader.path)
        return spec


class _PatchingLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _patch(module)


def _patch(module: ModuleType) -> None:
    check = _CHECKS[module.__name__]
    owner = getattr(module, check.class_name, None)
    if owner is None or not hasattr(owner, check.method):
        return
    original = getattr(owner, check.method)

    @functools.wraps(original)
    def check_and_call(self: Any, *args: Any, **kwargs: Any) -> Any:
        _warn_if_alone(self, check)
        return original(self, *args, **kwargs)

    @functools.wraps(original)
    def construct_and_check(self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        _warn_if_alone(self, check)

    is_constructor = check.method == "__init__"
    setattr(owner, check.method, construct_and_check if is_constructor else check_and_call)


def _warn_if_alone(trainer: Any, check: _Check) -> None:
    rank, size = _rank_and_size()
    is_alone = getattr(trainer, check.size_attribute, None) == 1
    # The ranks of this strategy train one model, although Lightning counts them as one process.
    strategy = getattr(trainer, "strategy", None)
    is_alone &= getattr(strategy, "strategy_name", "") != "hora_data_parallel"
    if is_alone and rank == 0 and size > 1 and asks_to_replace_gloo():
        log_once(
            f"{check.title} uses only 1 of the job's {size} ranks, so each rank trains its own "
            f"model. {check.fix.format(size=size)}"
        )


def _rank_and_size() -> tuple[int, int]:
    dist: Any = sys.modules["torch.distributed"]
    if dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    for names in _RANK_AND_SIZE_VARIABLES:
        rank, size = (os.environ.get(name, "") for name in names)
        if rank.isdecimal() and size.isdecimal():
            return int(rank), int(size)
    return 0, 1
