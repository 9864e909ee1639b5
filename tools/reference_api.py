"""Renders the API reference from the signatures and docstrings in python/, without importing it."""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import griffe

MAX_COLUMNS = 100
# Each page has a title and sections. A section has a title, a module, and the names that it shows.
# A section without names shows the module's docstring.
PAGES = {
    "runtime": ("Runtime", (
        ("Initialization and ranks", "hora.torch",
         "init shutdown is_initialized rank size local_rank local_size cross_rank cross_size"),
        ("Process sets", "hora.torch",
         "ProcessSet global_process_set add_process_set remove_process_set"),
        ("Devices", "hora.torch", "device set_device"),
        ("Diagnostics", "hora.introspection",
         "debug_state metrics set_log_level start_timeline stop_timeline is_homogeneous cuda_built "
         "nccl_built gloo_built gloo_enabled mpi_built mpi_enabled mpi_threads_supported ccl_built "
         "ddl_built rocm_built"),
        ("Flight recorder", "hora.torch.distributed", "flight_recorder_trace"),
    )),
    "operations": ("Collectives", (
        ("Conventions", "hora.torch.operations.allreduces", ""),
        ("Reductions", "hora.torch",
         "allreduce allreduce_ allreduce_async allreduce_async_ sparse_allreduce_async"),
        ("Broadcasts", "hora.torch", "broadcast broadcast_ broadcast_async broadcast_async_"),
        ("Gather and scatter", "hora.torch",
         "allgather allgather_async reducescatter reducescatter_async alltoall alltoall_async"),
        ("Rules for groups", "hora.torch.operations.grouped", ""),
        ("Grouped operations", "hora.torch",
         "grouped_allreduce grouped_allreduce_ grouped_allreduce_async grouped_allreduce_async_ "
         "grouped_allgather grouped_allgather_async grouped_reducescatter "
         "grouped_reducescatter_async"),
        ("Synchronization", "hora.torch", "barrier join Handle poll synchronize"),
        ("Python objects", "hora.torch", "broadcast_object allgather_object"),
        ("Symmetric memory", "hora.torch", "symmetric_empty"),
        ("Autograd", "hora.torch.operations.autograd", ""),
        ("Compiled graphs", "hora.torch.operations.compiled", ""),
    )),
    "optimizer": ("Optimizer", (
        ("Distributed optimizer", "hora.torch", "wrap_optimizer DistributedOptimizer"),
        ("Strategies", "hora.torch",
         "Strategy StrategyReducer AllReduce ShardedUpdate LocalSGD Gossip ParameterServer"),
        ("Codecs", "hora.torch",
         "Compression Compressor Codec FP16 BF16 Int8 Int4 OneBit TopK PowerSGD"),
        ("Compression for DDP", "hora.torch.distributed", "compress_gradients"),
        ("Learning rate", "hora.torch", "scale_lr warmup"),
    )),
    "data": ("Data and training", (
        ("Dividing a call", "hora.torch", "data_parallel Samples batch_mean batch_sum"),
        ("Dividing the loading", "hora.torch", "parallel_loader"),
        ("Dividing a loader", "hora.torch", "wrap_loader WrappedLoader"),
        ("Data loading", "hora.data",
         "DistributedDataLoader DistributedSampler BaseDataLoader AsyncDataLoaderMixin"),
        ("Model and optimizer state", "hora.torch",
         "broadcast_parameters broadcast_optimizer_state"),
        ("Batch normalization", "hora.torch", "SyncBatchNorm convert_sync_batchnorm"),
        ("Metrics", "hora.torch", "DistributedLossReducer Metric MetricAverager metric_average"),
        ("Rank 0", "hora.torch", "is_primary print_rank0 save_on_primary load_from_primary"),
        ("Seeds", "hora.torch", "set_seed"),
    )),
    "elastic": ("Elastic training", (
        ("Training loop and state", "hora.torch.elastic", "run TorchState ObjectState State"),
        ("Sampling", "hora.torch.elastic", "ElasticSampler Shards"),
    )),
    "frameworks": ("Other frameworks", (
        ("Arrays", "hora",
         "allreduce grouped_allreduce broadcast allgather reducescatter alltoall barrier"),
        ("Rules for JAX", "hora.frameworks.jax_collectives", ""),
        ("Rules for TensorFlow", "hora.frameworks.tensorflow.operations", ""),
        ("TensorFlow", "hora.tensorflow",
         "allreduce grouped_allreduce broadcast broadcast_ broadcast_variables allgather "
         "grouped_allgather reducescatter grouped_reducescatter alltoall barrier join "
         "broadcast_object broadcast_object_fn allgather_object rank_op size_op local_rank_op "
         "local_size_op process_set_included_op DistributedGradientTape "
         "PartialDistributedGradientTape DistributedOptimizer SyncBatchNormalization Compression"),
        ("Custom compression", "hora.compression", "Compressor"),
        ("Elastic TensorFlow", "hora.tensorflow.elastic", "TensorFlowState TensorFlowKerasState"),
        ("The tf.data service", "hora.tensorflow.data.compute_service",
         "TfDataServiceConfig send_to_data_service tf_data_service compute_worker_fn"),
        ("Keras", "hora.keras",
         "DistributedOptimizer PartialDistributedOptimizer load_model allreduce allgather "
         "broadcast reducescatter barrier join"),
        ("Keras callbacks", "hora.keras.callbacks",
         "BroadcastGlobalVariablesCallback MetricAverageCallback LearningRateScheduleCallback "
         "LearningRateWarmupCallback BestModelCheckpoint"),
        ("Elastic Keras", "hora.keras.elastic",
         "run KerasState CommitStateCallback UpdateBatchStateCallback UpdateEpochStateCallback"),
    )),
    "launch": ("Launching", (
        ("From Python", "hora", "run RankError"),
        ("Ray", "hora.ray", "run RayExecutor ElasticRayExecutor"),
        ("Horovod's Ray executor", "hora.ray.executor", "HorovodRayExecutor"),
        ("Logging on Ray", "hora.ray.ray_logger", "log"),
        ("Spark", "hora.spark", "run run_elastic"),
    )),
    "errors": ("Errors", (
        ("Handling errors", "hora.errors", ""),
        ("Base class", "hora.errors", "HoraError ErrorReason"),
        ("Exceptions and warnings", "hora.errors",
         "UsageError MismatchError PeerFailedError StallError ShutDownError WaitTimeoutError "
         "ResourceError NotInitializedError InternalError HostsUpdatedInterrupt "
         "HorovodVersionMismatchError DivergenceWarning"),
    )),
}  # fmt: skip
# The base classes of these classes are private, so the reference shows their members here.
SHOWS_INHERITED = ("State",)
# The reference describes the hooks of these classes once, and omits their subclasses' overrides.
INTERFACES = ("Strategy",)
# The hooks that a user's strategy overrides. The others serve hora's own strategies.
STRATEGY_HOOKS = (
    "attach", "grad_ready", "custom_reduce", "before_step", "run_step", "after_step", "set_weight",
    "flush", "state_dict", "load_state_dict",
)  # fmt: skip


def pages(sources: Path) -> dict[str, tuple[str, str]]:
    """Returns the title and the text of each page, by the stem of its file."""
    loader = griffe.GriffeLoader(search_paths=[sources], allow_inspection=False)
    loader.load("hora")
    loader.resolve_aliases(implicit=True, external=False)
    return {
        stem: (title, "\n\n".join(part for each in sections for part in _section(loader, *each)))
        for stem, (title, sections) in PAGES.items()
    }


def _section(loader: griffe.GriffeLoader, title: str, path: str, names: str) -> Iterator[str]:
    module = loader.modules_collection[path]
    yield f"## {title}"
    if not names:
        yield _docstring(module)
    for name in names.split():
        member = module[name]
        yield f"### `{path}.{name}`"
        yield from _describe(member)
        if member.is_class:
            yield from _members(member)


def _members(owner: griffe.Class) -> Iterator[str]:
    members = owner.all_members if owner.name in SHOWS_INHERITED else owner.members
    hooks = {name for base in owner.mro() if base.name in INTERFACES for name in base.members}
    for name, member in members.items():
        if _is_for_users(owner, name) and member.docstring and name not in hooks:
            yield f"#### `{owner.name}.{name}`"
            yield from _describe(member)


def _is_for_users(owner: griffe.Class, name: str) -> bool:
    """Returns whether a script calls or overrides this member."""
    if owner.name == "Strategy":
        return name in STRATEGY_HOOKS
    is_keras_hook = owner.name.endswith("Callback") and name.startswith(("on_", "set_model"))
    return not name.startswith("_") and not is_keras_hook


def _describe(member: griffe.Object) -> Iterator[str]:
    """Yields the signature and the docstring. Those of a class include its constructor's."""
    function = member.members.get("__init__") if member.is_class else member
    if function is not None and function.is_function:
        yield f"```python\n{_signature(member.name, function)}\n```"
    if member.docstring:
        yield _docstring(member)
    if member.is_class and function is not None and function.docstring:
        yield _docstring(function)


def _signature(name: str, function: griffe.Function) -> str:
    kinds = griffe.ParameterKind
    parts = []
    has_star = False
    for each in function.parameters:
        if each.name in ("self", "cls"):
            continue
        stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(each.kind, "")
        if each.kind is kinds.keyword_only and not has_star:
            parts.append("*")
        has_star = has_star or stars == "*" or each.kind is kinds.keyword_only
        annotation = f": {each.annotation}" if each.annotation else ""
        default = "" if stars or each.default is None else f" = {each.default}"
        parts.append(f"{stars}{each.name}{annotation}{default}")
    returns = f" -> {function.returns}" if function.returns and function.name != "__init__" else ""
    line = f"{name}({', '.join(parts)}){returns}"
    if len(line) <= MAX_COLUMNS:
        return line
    return f"{name}(\n" + "".join(f"    {part},\n" for part in parts) + f"){returns}"


def _docstring(member: griffe.Object) -> str:
    """Returns a docstring as Markdown. Sections such as "Args:" become lists."""
    text = member.docstring.value.replace("``", "`")
    text = re.sub(r"^Returns:\n((?: {4}.*\n?)+)", _as_paragraph, text, flags=re.M)
    return re.sub(r"^(Args|Attributes|Raises):\n((?: {4}.*\n?)+)", _as_list, text, flags=re.M)


def _as_list(section: re.Match[str]) -> str:
    items = re.sub(r"^ {4}(\S[^:]*):", r"- `\1`:", section[2], flags=re.M)
    return f"{section[1]}:\n\n" + re.sub(r"^ {4,}", "  ", items, flags=re.M)


def _as_paragraph(section: re.Match[str]) -> str:
    return f"Returns: {textwrap.dedent(section[1])}"
