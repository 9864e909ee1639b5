"""Keeps module paths of earlier releases importable, for old scripts and pickles.

Add an alias only for a documented path or for a class that users pickle.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.abc import Loader
else:
    Loader = object  # Importing importlib.abc takes milliseconds.

# Packages that no longer exist, but contain aliases.
_REMOVED_PACKAGES = ("hora.frameworks.stages",)

# Each current module with its old paths, which are relative to hora and separated by spaces.
_OLD_PATHS = {
    # PyTorch.
    "hora.torch.algorithms.delta_codec": "torch.algorithms.links",
    "hora.torch.algorithms.neighbor_exchange": "torch.algorithms.neighbours",
    "hora.torch.algorithms.parameter_client": "torch.algorithms.served_parameters",
    "hora.torch.algorithms.server_update_rules": "torch.algorithms.server_rules",
    "hora.torch.algorithms.sharded.sharded_update": "torch.algorithms.shard_obstacles",
    "hora.torch.algorithms.synced_parameters": "torch.algorithms.shared_parameters",
    "hora.torch.batch_statistics": "torch.uncompiled",
    "hora.torch.compat.optimizers_0_1": (
        "torch.adasum_optimizer torch.in_backward_optimizer torch.optimizer.by_strategy"
    ),
    "hora.torch.distributed.communicator": "torch.distributed.members",
    "hora.torch.distributed.ddp_hooks": "torch.distributed.compressed_gradients",
    "hora.torch.distributed.factory": "torch.distributed.joining",
    "hora.torch.distributed.methods": "torch.distributed.call_forms",
    "hora.torch.distributed.p2p": (
        "torch.distributed.device_messages torch.distributed.messages torch.distributed.monitored "
        "torch.distributed.p2p_cuda"
    ),
    "hora.torch.distributed.reconfigurable_group": "torch.distributed.reconfiguring",
    "hora.torch.distributed.routing_group": "torch.distributed.nccl_group",
    "hora.torch.elastic.storage.disk_checkpoint": "torch.state_files",
    "hora.torch.elastic.storage.mapped_memory": "torch.mapped_memory",
    "hora.torch.elastic.storage.replication": "torch.mirrors",
    "hora.torch.elastic.stages": "torch.elastic.final_state",
    "hora.torch.elastic.state.shards": "torch.shards",
    "hora.torch.elastic.storage.shared_snapshot": "torch.host_copies",
    "hora.torch.elastic.storage.snapshot": "torch.snapshot",
    "hora.torch.operations.auto_codec": "torch.operations.fastest_codec",
    "hora.torch.operations.codec_policy": "torch.operations.coding",
    "hora.torch.operations.custom_ops": "torch.operations.operators torch.operators",
    "hora.torch.operations.gather_scatter": "torch.exchanges torch.operations.exchanges",
    "hora.torch.operations.race_check": "torch.operations.checks",
    "hora.torch.operations.validation": "torch.operations.kinds",
    "hora.torch.optimizer.distributed_optimizer": (
        "torch.optimizer.chosen_strategy torch.optimizer.exchanged_parameters "
        "torch.optimizer.timed_finish"
    ),
    "hora.torch.optimizer.reducer.bucket_views": (
        "torch.gradient_views torch.optimizer.gradient_views"
    ),
    "hora.torch.optimizer.reducer.encoding": "torch.gradient_forms torch.optimizer.gradient_forms",
    "hora.torch.optimizer.reducer.error_feedback": "torch.optimizer.compression_errors",
    "hora.torch.optimizer.reducer.groups": "torch.gradient_groups torch.optimizer.gradient_groups",
    "hora.torch.optimizer.reducer.parameter_state": (
        "torch.gradient_slots torch.optimizer.gradient_slots"
    ),
    "hora.torch.optimizer.reducer.pruning_masks": "torch.optimizer.masks",
    "hora.torch.optimizer.reducer.reducer": (
        "torch.gradients torch.optimizer.gradients torch.optimizer.sending "
        "torch.optimizer.weak_method"
    ),
    "hora.torch.optimizer.reducer.usage_errors": "torch.optimizer.gradient_troubles",
    "hora.torch.optimizer.reducer.weighted_average": (
        "torch.optimizer.reducer.send_policy torch.optimizer.weights"
    ),
    "hora.torch.optimizer.replica_check": (
        "torch.optimizer.same_parameters torch.optimizer.verify_parameters"
    ),
    "hora.torch.optimizer.wrapped_optimizer": (
        "torch.optimizer.group_parameters torch.wrapped_optimizer"
    ),
    "hora.torch.serialization": "torch.plain_data",
    # Everything else.
    "hora._internal.lazy_import": "on_demand",
    "hora._internal.pickling": "pickling",
    "hora._internal.stack_trace": "whereabouts",
    "hora._internal.stopwatch": "pace",
    "hora._internal.text_decoding": "saved_text",
    "hora.data.dataset_check": "data.subset_check",
    "hora.data.weighted_sampling": "data.draws",
    "hora.elastic.references": "frameworks.references",
    "hora.elastic.state": "elastic_state frameworks.elastic_state",
    "hora.core.exit_hooks": "departure",
    "hora.horovod.shims": "horovod.names",
    "hora.horovod.torch_shims": "horovod.torch_names",
    "hora.integrations.lightning_base": "integrations.launched_ranks",
    "hora.ray_spark.cluster_task": "integrations.called_ranks",
    "hora.core.worker_topology": "membership.processes place",
}  # fmt: skip

# Modules that kept their names, by their old and their current package.
_PACKAGE_MOVES = {
    ("hora", "hora.core"): "exit_hooks numpy_ops ops plain_data worker_topology",
    ("hora", "hora.frameworks"): "basics gradients objects replica_check",
    ("hora.frameworks.stages", "hora.elastic.stages"): "log plan replay signature",
    ("hora.tensorflow", "hora.frameworks.tensorflow"): (
        "collectives completion errors execution gradients normalization ordering"
    ),
    ("hora.torch", "hora.torch.operations"): (
        "barriers broadcasts compiled devices grouped sparse symmetric_memory"
    ),
    ("hora.torch", "hora.torch.optimizer"): "learning_rate optimizer_settings parameter_names",
    ("hora.torch.algorithms", "hora.torch.algorithms.sharded"): (
        "frozen_parameters host_group mapped_checkpoints retired_storages shard_layout "
        "sharded_update shared_gradients shared_state shared_tensor"
    ),
    ("hora.torch.elastic", "hora.torch.elastic.distributed"): (
        "ddp ddp_state elastic_group fsdp process_groups"
    ),
    ("hora.torch.elastic", "hora.torch.elastic.state"): (
        "broadcasts contents entries in_place loader_passes module_entry optimizer_entry "
        "outdated_iterators positions random_state replicated_tensors shards value_encoding"
    ),
    ("hora.torch.elastic", "hora.torch.elastic.storage"): (
        "commit_memory directory_lock disk_checkpoint frozen_parameters mapped_memory replication "
        "resume_plan shared_snapshot snapshot"
    ),
}

MOVED = {f"hora.{old}": new for new, paths in _OLD_PATHS.items() for old in paths.split()} | {
    f"{old}.{name}": f"{new}.{name}"
    for (old, new), names in _PACKAGE_MOVES.items()
    for name in names.split()
}


class Finder:
    """An import hook for ``MOVED``. It is last in ``sys.meta_path``, so real files win."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Returns a spec that loads the current module, or None if ``name`` is not an alias."""
        if name in _REMOVED_PACKAGES:
            return ModuleSpec(name, None, is_package=True)
        return ModuleSpec(name, _AliasLoader(MOVED[name])) if name in MOVED else None


class _AliasLoader(Loader):
    def __init__(self, current_name: str) -> None:
        self._current_name = current_name

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(self._current_name)
        self._spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec  # The import system has replaced it with the alias's spec.
