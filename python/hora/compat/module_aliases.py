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

_GONE = "hora.starters"  # a package of which nothing is left but the names in it

MOVED = {
    "hora.bootstrap": "hora.membership.detect",
    "hora.cli.variables": "hora.config.env_vars",
    "hora.data.draws": "hora.data.weighted_sampling",
    "hora.departure": "hora.exit_hooks",
    "hora.gpu_probe": "hora.probes.gpu_probe",
    "hora.gpus": "hora.probes.gpus",
    "hora.horovod.names": "hora.horovod.shims",
    "hora.horovod.torch_names": "hora.horovod.torch_shims",
    "hora.horovod.variables": "hora.launch.options.horovod_variables",
    "hora.horovod_settings": "hora.config.horovod_env_vars",
    "hora.integrations.called_ranks": "hora.integrations.cluster_task",
    "hora.integrations.launched_ranks": "hora.integrations.lightning_base",
    "hora.launch.agent": "hora.launch.remote.agent",
    "hora.launch.agent_host": "hora.launch.remote.agent_host",
    "hora.launch.agent_link": "hora.launch.remote.agent_link",
    "hora.launch.bootstrap_pipe": "hora.membership.launchers.horarun",
    "hora.launch.command": "hora.launch.options.command",
    "hora.launch.config_file": "hora.launch.options.config_file",
    "hora.launch.crew": "hora.launch.ranks.worker_group",
    "hora.launch.environment": "hora.launch.ranks.environment",
    "hora.launch.escalation": "hora.launch.ranks.shutdown_schedule",
    "hora.launch.fates": "hora.launch.ranks.exit_status",
    "hora.launch.flags": "hora.launch.options.flags",
    "hora.launch.gpu_slices": "hora.launch.options.gpu_slices",
    "hora.launch.guardian": "hora.launch.supervisor.supervisor",
    "hora.launch.host_checks": "hora.launch.remote.host_checks",
    "hora.launch.host_options": "hora.launch.options.host_options",
    "hora.launch.hosts": "hora.launch.options.hosts",
    "hora.launch.hosts_crew": "hora.launch.remote.multi_host_group",
    "hora.launch.job_spec": "hora.launch.options.job_spec",
    "hora.launch.lines": "hora.launch.output.streams",
    "hora.launch.local_ranks": "hora.launch.ranks.local_ranks",
    "hora.launch.messages": "hora.launch.remote.agent_protocol",
    "hora.launch.mpi": "hora.launch.external_launcher",
    "hora.launch.one_host": "hora.launch.single_host_group",
    "hora.launch.output_pipes": "hora.launch.output.pipes",
    "hora.launch.peer_notice": "hora.launch.ranks.local_ranks",
    "hora.launch.placement": "hora.membership.topology",
    "hora.launch.preflight": "hora.launch.remote.preflight",
    "hora.launch.process_tree": "hora.launch.ranks.process_tree",
    "hora.launch.rank_process": "hora.launch.ranks.rank_process",
    "hora.launch.secret_file": "hora.membership.secret_file",
    "hora.launch.signals": "hora.launch.ranks.signals",
    "hora.launch.slurm": "hora.launch.external_launcher",
    "hora.launch.spelling": "hora.launch.options.parser",
    "hora.launch.ssh": "hora.launch.remote.ssh",
    "hora.launch.store": "hora.membership.store",
    "hora.launch.terminal": "hora.launch.output.terminal",
    "hora.moved": "hora.compat.module_aliases",
    "hora.name_rings": "hora.compat.name_rings",
    "hora.on_demand": "hora._internal.lazy_import",
    "hora.pace": "hora._internal.stopwatch",
    "hora.pickling": "hora._internal.pickling",
    "hora.place": "hora.worker_topology",
    "hora.plugins": "hora.probes.plugins",
    "hora.ray.room": "hora.ray.resources",
    "hora.saved_text": "hora._internal.text_decoding",
    "hora.settings": "hora.config.parsers",
    "hora.starters.ancestors": "hora.membership.rendezvous.local_error_store",
    "hora.starters.board": "hora.membership.rendezvous.bootstrap_store",
    "hora.starters.file_board": "hora.membership.rendezvous.file_store",
    "hora.starters.meeting": "hora.membership.rendezvous.rendezvous",
    "hora.starters.mpi": "hora.membership.launchers.mpi",
    "hora.starters.pipe": "hora.membership.launchers.horarun",
    "hora.starters.place": "hora.membership.topology",
    "hora.starters.problem_watch": "hora.membership.rendezvous.error_watcher",
    "hora.starters.siblings": "hora.membership.rendezvous.local_error_store",
    "hora.starters.slurm": "hora.membership.launchers.slurm",
    "hora.starters.torchrun": "hora.membership.launchers.torchrun",
    "hora.torch.adasum_optimizer": "hora.torch.compat.optimizers_0_1",
    "hora.torch.algorithms.links": "hora.torch.algorithms.delta_codec",
    "hora.torch.algorithms.neighbours": "hora.torch.algorithms.neighbor_exchange",
    "hora.torch.algorithms.served_parameters": "hora.torch.algorithms.parameter_client",
    "hora.torch.algorithms.server_rules": "hora.torch.algorithms.server_update_rules",
    "hora.torch.algorithms.shared_parameters": "hora.torch.algorithms.synced_parameters",
    "hora.torch.autograd": "hora.torch.compat.operations_0_1",
    "hora.torch.barriers": "hora.torch.operations.barriers",
    "hora.torch.broadcasts": "hora.torch.operations.broadcasts",
    "hora.torch.compiled": "hora.torch.operations.compiled",
    "hora.torch.devices": "hora.torch.operations.devices",
    "hora.torch.distributed.compressed_gradients": "hora.torch.distributed.ddp_hooks",
    "hora.torch.distributed.device_messages": "hora.torch.distributed.p2p_cuda",
    "hora.torch.distributed.joining": "hora.torch.distributed.factory",
    "hora.torch.distributed.members": "hora.torch.distributed.communicator",
    "hora.torch.distributed.messages": "hora.torch.distributed.p2p",
    "hora.torch.distributed.names": "hora.torch.distributed.error_translation",
    "hora.torch.distributed.offered": "hora.torch.distributed.torch_patches",
    "hora.torch.distributed.reconfiguring": "hora.torch.distributed.reconfigurable_group",
    "hora.torch.exchanges": "hora.torch.operations.gather_scatter",
    "hora.torch.gradient_forms": "hora.torch.optimizer.reducer.encoding",
    "hora.torch.gradient_groups": "hora.torch.optimizer.reducer.groups",
    "hora.torch.gradient_slots": "hora.torch.optimizer.reducer.parameter_state",
    "hora.torch.gradient_views": "hora.torch.optimizer.reducer.bucket_views",
    "hora.torch.gradients": "hora.torch.optimizer.reducer.reducer",
    "hora.torch.grouped": "hora.torch.operations.grouped",
    "hora.torch.handle": "hora.torch.compat.operations_0_1",
    "hora.torch.host_copies": "hora.torch.elastic.shared_snapshot",
    "hora.torch.in_backward_optimizer": "hora.torch.compat.optimizers_0_1",
    "hora.torch.kinds": "hora.torch.compat.operations_0_1",
    "hora.torch.learning_rate": "hora.torch.optimizer.learning_rate",
    "hora.torch.mapped_memory": "hora.torch.elastic.mapped_memory",
    "hora.torch.mirrors": "hora.torch.elastic.replication",
    "hora.torch.operations.checks": "hora.torch.operations.race_check",
    "hora.torch.operations.coding": "hora.torch.operations.codec_policy",
    "hora.torch.operations.exchanges": "hora.torch.operations.gather_scatter",
    "hora.torch.operations.fastest_codec": "hora.torch.operations.auto_codec",
    "hora.torch.operations.kinds": "hora.torch.operations.validation",
    "hora.torch.operations.operators": "hora.torch.operations.custom_ops",
    "hora.torch.operations.release_0_1": "hora.torch.compat.operations_0_1",
    "hora.torch.operators": "hora.torch.operations.custom_ops",
    "hora.torch.optimizer.by_strategy": "hora.torch.compat.optimizers_0_1",
    "hora.torch.optimizer.compression_errors": "hora.torch.optimizer.reducer.error_feedback",
    "hora.torch.optimizer.gradient_forms": "hora.torch.optimizer.reducer.encoding",
    "hora.torch.optimizer.gradient_groups": "hora.torch.optimizer.reducer.groups",
    "hora.torch.optimizer.gradient_slots": "hora.torch.optimizer.reducer.parameter_state",
    "hora.torch.optimizer.gradient_troubles": "hora.torch.optimizer.reducer.usage_errors",
    "hora.torch.optimizer.gradient_views": "hora.torch.optimizer.reducer.bucket_views",
    "hora.torch.optimizer.gradients": "hora.torch.optimizer.reducer.reducer",
    "hora.torch.optimizer.masks": "hora.torch.optimizer.reducer.pruning_masks",
    "hora.torch.optimizer.same_parameters": "hora.torch.optimizer.verify_parameters",
    "hora.torch.optimizer.weights": "hora.torch.optimizer.reducer.weighted_average",
    "hora.torch.optimizer_settings": "hora.torch.optimizer.optimizer_settings",
    "hora.torch.parameter_names": "hora.torch.optimizer.parameter_names",
    "hora.torch.plain_data": "hora.torch.serialization",
    "hora.torch.profiling": "hora.torch.compat.operations_0_1",
    "hora.torch.shards": "hora.torch.elastic.shards",
    "hora.torch.snapshot": "hora.torch.elastic.snapshot",
    "hora.torch.sparse": "hora.torch.operations.sparse",
    "hora.torch.state_files": "hora.torch.elastic.disk_checkpoint",
    "hora.torch.submission": "hora.torch.compat.operations_0_1",
    "hora.torch.symmetric_memory": "hora.torch.operations.symmetric_memory",
    "hora.torch.tensors": "hora.torch.compat.operations_0_1",
    "hora.torch.uncompiled": "hora.torch.batch_statistics_eager",
    "hora.torch.wrapped_optimizer": "hora.torch.optimizer.wrapped_optimizer",
    "hora.variables": "hora.config.env_vars",
    "hora.whereabouts": "hora._internal.stack_trace",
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
