"""Modules under their names of 0.1: what was written or pickled with those names still loads."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.abc import Loader
else:
    Loader = object  # importlib.abc takes milliseconds to import, and is for type checkers here

# (where they were, where they are): the modules, as "old:new" where the name has changed, too.
_ROOMS = {
    ("hora", "hora.membership"): "bootstrap:detect",
    ("hora.starters", "hora.membership"): (
        "ancestors:local_notices board:notices file_board:notice_files meeting mpi pipe:horarun "
        "place problem_watch siblings:local_notices slurm torchrun"
    ),
    ("hora.cli", "hora"): "variables",
    ("hora.horovod", "hora.launch.options"): "variables:horovod_variables",
    ("hora.launch", "hora.launch"): "mpi:handover slurm:handover",
    ("hora.launch", "hora.membership"): (
        "bootstrap_pipe:horarun placement:place secret_file store"
    ),
    ("hora.launch", "hora.launch.options"): (
        "command config_file flags gpu_slices host_options hosts job_spec spelling:parser"
    ),
    ("hora.launch", "hora.launch.output"): "lines:streams output_pipes:pipes terminal",
    ("hora.launch", "hora.launch.ranks"): (
        "crew environment escalation fates guardian local_ranks one_host "
        "peer_notice:local_ranks process_tree "
        "rank_process signals"
    ),
    ("hora.launch", "hora.launch.remote"): (
        "agent agent_host agent_link host_checks hosts_crew messages preflight ssh"
    ),
    ("hora.torch", "hora.torch.operations"): (
        "autograd:release_0_1 barriers broadcasts compiled devices exchanges grouped "
        "handle:release_0_1 kinds:release_0_1 operators profiling:release_0_1 sparse "
        "submission:release_0_1 symmetric_memory tensors:release_0_1"
    ),
    ("hora.torch", "hora.torch.optimizer"): (
        "adasum_optimizer:by_strategy gradient_forms gradient_groups gradient_slots gradient_views "
        "gradients in_backward_optimizer:by_strategy learning_rate optimizer_settings "
        "parameter_names wrapped_optimizer"
    ),
}

_GONE = "hora.starters"  # a package of which nothing is left but the names in it

MOVED = {
    f"{old_room}.{old}": f"{room}.{new or old}"
    for (old_room, room), modules in _ROOMS.items()
    for old, _, new in (module.partition(":") for module in modules.split())
}


class Finder:
    """Stands last in ``sys.meta_path``, and so is asked only for what is not found as a file."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """A spec whose module is the one of today, or None for what has never been here."""
        if name == _GONE:
            return ModuleSpec(name, None, is_package=True)
        return ModuleSpec(name, _Loader(MOVED[name])) if name in MOVED else None


class _Loader(Loader):
    def __init__(self, today: str) -> None:
        self._today = today

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(self._today)
        self._spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec  # the import system has put the old name's there
