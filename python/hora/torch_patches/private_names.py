"""The private names of PyTorch that hora uses, and the check that the installed version has them.

tools/check_layers.py fails if the sources use a private name that ``NAMES`` lacks. It runs this
file without the package, so its top level imports only the standard library.
"""

from __future__ import annotations

import sys

_C10D = "torch._C._distributed_c10d"
_DIST = "torch.distributed.distributed_c10d"
_DDP = "torch.nn.parallel.distributed"
_FSDP = "torch.distributed.fsdp._fully_shard"

# The names by feature and owner. An owner that ends with "()" lists the parameters of a function,
# or the attributes that a class sets on its instances.
NAMES = {
    # Every process group needs these, and those of "backend_base" or of "legacy".
    "backend": {
        "torch._C": """
            DisableTorchFunction DisableTorchFunctionSubclass _DisableAutocast _DisableFuncTorch
            _DisableTorchDispatch _are_functorch_transforms_active _autograd._profiler_enabled
            _current_graph_task_id _dispatch_get_registrations_for_dispatch_key _increment_version
            _is_tracing _len_torch_dispatch_stack""",
        "torch._C._dynamo.eval_frame": """
            _FrameAction.DEFAULT _FrameAction.SKIP _FrameExecStrategy set_code_exec_strategy""",
        _C10D: """
            AllToAllOptions AllgatherOptions AllreduceCoalescedOptions AllreduceOptions
            Backend.Options._timeout BarrierOptions BroadcastOptions ErrorType GatherOptions
            GradBucket OpType PrefixStore ReduceOptions ReduceScatterOptions ScatterOptions Work
            _create_work_from_future""",
        f"{_C10D}.ProcessGroup": """
            _device_types _end_coalescing _get_backend _register_backend _set_default_backend
            _set_group_desc _set_group_name _start_coalescing BackendType unbox""",
        f"{_C10D}._DistributedBackendOptions": """
            global_ranks_in_group group_id group_rank group_size store timeout""",
        f"{_DIST}._world": "pg_group_ranks pg_map",
        "torch.Tensor": "_indices _nnz _values _version",
        "torch.autograd": "_record_function_with_args_enter",
        "torch.cuda": "_lazy_call",
        "torch.ops": """
            c10d.barrier.default._schema
            profiler._call_end_callbacks_on_jit_fut._RecordFunction""",
        "torch.utils._python_dispatch": "is_traceable_wrapper_subclass",
        "torch.utils._pytree": "tree_leaves",
    },
    "backend_base": {
        "torch._C": "Future fork",
        _C10D: "Backend._set_group_uid Logger.set_construction_data_and_log Reducer",
        f"{_C10D}.ProcessGroup": "name",
        f"{_C10D}._DistributedBackendOptions": "enable_reconfigure process_group",
        _DIST: "_create_gloo_process_group",
        "torch.distributed.Backend": "_ensure_backend_registered _plugins",
        f"{_DIST}.Backend.register_backend()": "_backend_type",
    },
    "legacy": {
        "torch._C": """
            DispatchKeySet _TorchDispatchModeKey.FUNCTIONAL _dispatch_keyset_full_after
            _dispatch_tls_is_dispatch_key_excluded _dispatch_tls_is_dispatch_key_included
            _get_dispatch_mode""",
        "torch._C.DispatchKey": "BackendSelect CompositeExplicitAutograd Meta PreDispatch Python",
        _C10D: """
            BuiltinCommHookType Logger._set_comm_hook_name Reducer._set_forward_pass_work_handle
            _allow_inflight_collective_as_graph_input _register_work _resolve_process_group""",
        f"{_C10D}.ProcessGroup": "_backend_id _get_backend_name _id barrier boxed",
        _DIST: """
            Backend._BackendPlugin Backend._plugins ProcessGroup._register_backend
            _check_p2p_op_list _get_default_timeout _get_split_source
            _register_process_group _unregister_process_group""",
        f"{_DIST}._world": "pg_backend_config pg_names pg_to_tag tags_to_pg",
        "torch.nn.parallel.DistributedDataParallel": "_register_builtin_comm_hook",
        "torch.ops": "_c10d_functional.wait_tensor c10d.barrier.default._op_dk",
        "torch.utils._python_dispatch": "_is_in_torch_dispatch_mode",
    },
    "replace_gloo": {
        _DIST: "_cleanup_process_group_global_state",
        f"{_DIST}._new_process_group_helper()": """
            backend backend_options device_id group_name group_rank group_size store""",
        "torch.distributed.ProcessGroupGloo": "_Options _Options._devices create_device",
    },
    "compress": {
        f"{_DDP}.DistributedDataParallel": "_ddp_init_helper _get_ddp_logging_data",
        f"{_DDP}.DistributedDataParallel()": "_comm_hooks _use_python_reducer",
    },
    # The backend of torch.compile.
    "compile": {
        "torch": "_TorchCompileInductorWrapper",
        "torch._TorchCompileInductorWrapper()": "config",
        "torch._dynamo.config": "cache_size_limit",
        "torch._dynamo.exc": "RestartAnalysis TensorifyScalarRestartAnalysis",
        "torch._dynamo.symbolic_convert": "TensorifyState.clear",
        "torch._functorch.config": "donated_buffer patch",
        "torch._guards": "CompileContext.try_get TracingContext.try_get",
        "torch._guards.CompileContext()": "compile_id",
        "torch._guards.TracingContext()": "fakify_first_call fw_metadata",
        "torch._inductor.config": "fx_graph_cache",
        "torch._dynamo.backends.distributed": "DDPOptimizer.compile_fn",
        "torch._dynamo.backends.distributed.DDPOptimizer()": """
            backend_compile_fn bucket_bytes_cap first_bucket_cap""",
        f"{_DDP}.DistributedDataParallel": "_get_active_ddp_module",
    },
    # The recovery of process groups and DDP models.
    "elastic": {
        _C10D: "BuiltinCommHookType HashStore Store TCPStore",
        f"{_C10D}.Reducer": """
            _push_all_rebuilt_params _rebuild_buckets _set_static_graph _update_process_group""",
        _DIST: "_world.group_count",
        _DDP: "_sync_module_states _verify_param_shape_across_processes",
        f"{_DDP}.DistributedDataParallel": """
            _ddp_init_helper _get_ddp_logging_data _register_builtin_comm_hook
            _remove_autograd_hooks""",
        f"{_DDP}.DistributedDataParallel()": """
            _comm_hooks _delay_all_reduce_params _static_graph_delay_allreduce_enqueued""",
    },
    # The recovery of FSDP2 models, from PyTorch 2.13.
    "elastic_fsdp": {
        _FSDP: "FSDPModule._get_fsdp_state _fsdp_state.FSDPState._reset_iter_state",
        f"{_FSDP}._fsdp_param.FSDPParam()": "_unsharded_param",
        f"{_FSDP}._fsdp_param_group.FSDPParamGroup()": "_all_gather_result",
        f"{_FSDP}._fsdp_state.FSDPState()": "_is_root",
    },
    # The optimizer, modules and state of hora.torch. Only the tests check these.
    "training": {
        "torch": (
            "_disable_dynamo _foreach_copy_ _foreach_div_ _foreach_mul_ _foreach_norm "
            "_foreach_zero_"
        ),
        "torch._C": """
            _current_autograd_node _current_graph_task_id _get_deterministic_algorithms
            _has_storage _is_fwd_grad_enabled _will_engine_execute_node""",
        "torch._C._FunctionBase": "_sequence_nr",
        "torch._C._functions.EmbeddingBackward0": """
            _raw_saved_indices _saved_indices _saved_padding_idx _saved_scale_grad_by_freq
            _saved_sparse""",
        _DIST: "_pg_map",
        "torch.Tensor": "_make_wrapper_subclass _post_accumulate_grad_hooks",
        "torch.UntypedStorage": "_cdata",
        "torch.amp.GradScaler()": "_lazy_init_scale_growth_tracker _per_optimizer_states _scale",
        "torch.autograd": "_engine_run_backward _get_sequence_nr",
        "torch.autograd.forward_ad": "_current_level",
        "torch.autograd.graph.Node": "_input_metadata",
        "torch.autograd.Variable": "_execution_engine.queue_callback",
        "torch.cuda": "_sleep",
        "torch.nn.Module()": "_buffers _metadata _modules _non_persistent_buffers_set _parameters",
        "torch.nn.modules.batchnorm": "_BatchNorm _NormBase",
        "torch.optim.Optimizer()": """
            _optimizer_load_state_dict_post_hooks _optimizer_load_state_dict_pre_hooks
            _optimizer_state_dict_post_hooks _optimizer_state_dict_pre_hooks
            _optimizer_step_code _optimizer_step_post_hooks _optimizer_step_pre_hooks""",
        "torch.optim.lr_scheduler.LRScheduler()": "_opt_called",
        "torch.optim.optimizer": "_global_optimizer_post_hooks _global_optimizer_pre_hooks",
        "torch.utils.data._utils.pin_memory": "pin_memory",
        "torch.utils.data.DataLoader()": "_get_iterator _index_sampler _iterator",
        "torch.utils.data.dataloader": "_BaseDataLoaderIter.__init__ _BaseDataLoaderIter.__next__",
        "torch.utils.data.dataloader._BaseDataLoaderIter()": """
            _dataset _index_sampler _num_yielded _persistent_workers""",
        "torch.utils.data.dataloader._MultiProcessingDataLoaderIter": "_try_put_index",
        "torch.utils.data.dataloader._MultiProcessingDataLoaderIter()": "_rcvd_idx",
        "torch.utils._python_dispatch": "TorchDispatchMode",
    },
    # hora works without these: it tests for them, only sets them, or uses them in old versions
    # or in CUDA builds.
    "optional": {
        "torch": "_dynamo.variables.distributed.ProcessGroupVariable",
        "torch._C": "_cuda_hasPrimaryContext _storage_Use_Count",
        "torch._dynamo.OptimizedModule()": "_orig_mod",
        "torch._dynamo.callback_handler": "register_start_callback remove_start_callback",
        "torch._dynamo.eval_frame": "cached_backends",
        "torch._C._dynamo.eval_frame": "get_eval_frame_callback",
        "torch.distributed.rendezvous": "_rendezvous_handlers",
        "torch.Tensor()": "_in_backward_optimizers",
        "torch._dynamo.eval_frame.DisableContext()": """
            _torchdynamo_disable _torchdynamo_disable_msg""",
        "torch.utils.data._utils": "MP_STATUS_CHECK_INTERVAL",
        "torch.utils.data.dataloader._MultiProcessingDataLoaderIter()": "_send_idx",
        "torchdata.stateful_dataloader.StatefulDataLoader()": "_initial_iter_for_state_dict",
        "torch.ops._c10d_functional": "all_gather_into_tensor_out batch_p2p_ops.default._op_dk",
        f"{_C10D}.ProcessGroup": "_allgather_base",
        _DIST: "_set_pg_timeout _use_torchcomms_enabled",
        f"{_FSDP}._fsdp_state.FSDPState()": "_fsdp_param_group _fsdp_param_groups",
    },
}


def names_of(*features: str) -> list[str]:
    """Returns the full paths of the names that ``features`` need."""
    owners = (item for feature in features for item in NAMES[feature].items())
    return [f"{owner}.{name}" for owner, names in owners for name in names.split()]


def missing_names(*features: str) -> list[str]:
    """Returns the names that ``features`` need and the installed PyTorch lacks."""
    from hora._internal.name_lookup import exists

    return [name for name in names_of(*features) if not exists(name)]


def incompatibility(*features: str) -> str:
    """Returns why the installed PyTorch cannot support ``features``, with the fix, or ""."""
    from hora._internal import torch_releases as releases

    version = sys.modules["torch"].__version__
    if releases.release_of(version) < releases.OLDEST:
        return (
            "hora's torch.distributed backend needs PyTorch "
            f"{releases.release_text(releases.OLDEST)} or newer, but this is PyTorch {version}. "
            "Upgrade it with: pip install --upgrade torch"
        )
    if "backend" in features:
        features += ("legacy" if releases.needs_legacy_backend() else "backend_base",)
    if not (missing := missing_names(*features)):
        return ""
    others = f" and {len(missing) - 1} more private name(s)" if missing[1:] else ""
    return (
        f"PyTorch {version} lacks {missing[0]}{others}, which this version of hora needs. "
        f"Upgrade hora, or install a PyTorch from {releases.tested_releases()}"
    )


def require(*features: str) -> None:
    """Raises ``UsageError`` if the installed PyTorch cannot support ``features``."""
    if reason := incompatibility(*features):
        from hora.errors import UsageError

        raise UsageError(reason)
