"""The tested releases of the trainers, Keras and TensorFlow, and the private names that hora uses.

A name counts as private if its library does not document it. A newer release is supported as long
as it has all names. tools/check_layers.py runs this file without the package, so its top level
imports only the standard library.
"""

from __future__ import annotations

import functools
import importlib
import os
import re
import sys
from typing import NamedTuple


class Framework(NamedTuple):
    """A library whose private names hora uses.

    ``names`` has them by the path of their owner within the package. An owner that ends with "()"
    lists the parameters of a function, or the attributes that a class sets on its instances.
    """

    title: str
    oldest: str
    newest: str
    names: dict[str, str]


_TRANSFORMERS = {
    "Trainer": """
        _finalize_training _load_from_checkpoint _load_optimizer_and_scheduler
        _save_optimizer_and_scheduler _save_rng_state _save_scaler get_batch_samples""",
    "Trainer()": """
        _globalstep_last_logged _initial_global_step _total_loss_scalar _tr_loss callback_handler
        current_flos is_deepspeed_enabled is_distributed_loading_by_transformers is_fsdp_enabled
        is_fsdp_xla_enabled""",
    "Trainer.save_model()": "_internal_call",
    "trainer_callback": "ExportableState",
    "trainer_callback.CallbackHandler()": "train_dataloader",
}
_LIGHTNING = {
    "LightningModule()": "_hparams _strict_loading",
    "Trainer()": "_checkpoint_connector _logger_connector _signal_connector",
    "callbacks.ModelCheckpoint()": "_fs _last_global_step_saved _last_time_checked file_exists",
    "callbacks.ModelPruning()": "_use_lottery_ticket_hypothesis",
    "loggers.CSVLogger()": "_experiment _version",
    "loggers.csv_logs.ExperimentWriter()": "_fs metrics_file_path metrics_keys",
    "loops.evaluation_loop._EvaluationLoop()": "_combined_loader",
    "loops.fetchers": "_DataFetcher",
    "loops.fetchers._PrefetchDataFetcher()": "batches combined_loader fetched",
    "loops.fit_loop._FitLoop": "_load_combined_loader_states on_advance_start",
    "loops.fit_loop._FitLoop()": "_combined_loader _restarting epoch_loop",
    "loops.training_epoch_loop._TrainingEpochLoop": "_broadcast_sigterm_tensor advance restarting",
    "loops.training_epoch_loop._TrainingEpochLoop()": "_results batch_progress val_loop",
    "plugins.precision.Precision": "_after_closure",
    "strategies.ParallelStrategy()": "_layer_sync",
    "trainer.connectors.data_connector": "DistributedSamplerWrapper _update_dataloader",
    "overrides.distributed._DatasetSamplerWrapper()": "_sampler",
    "trainer.call": "_call_callback_hooks _call_lightning_module_hook",
    "trainer.connectors.checkpoint_connector._CheckpointConnector()": """
        _ckpt_path _loaded_checkpoint dump_checkpoint restore_callbacks restore_datamodule
        restore_model restore_optimizers_and_schedulers resume_start""",
    "trainer.connectors.logger_connector._LoggerConnector()": """
        _callback_metrics _current_fx _first_loop_iter _logged_metrics _progress_bar_metrics""",
    "trainer.connectors.signal_connector._SignalConnector()": """
        _sigterm_notifier_fn received_sigterm""",
    "utilities.CombinedLoader": "_load_state_dicts",
}
# These omit the names that only HDF5 files and the data service need. Their absence raises an error
# in that feature, and need not prevent the import.
_KERAS = {
    "Model()": "_compile_config _flatten_layers",
    "layers.BatchNormalization()": "_moments _reduction_axes",
    "optimizers.Optimizer()": """
        _accumulated_gradients _get_variable_index _iterations _learning_rate _trainable_variables
        _trainable_variables_indices _var_key""",
    "optimizers.RMSprop()": "_momentums",
    "optimizers.SGD()": "momentums",
}
_KERAS_2 = {
    "Model": "_flatten_layers",
    "layers.BatchNormalization": "_calculate_mean_and_var",
    "optimizers.Optimizer()": "_built _learning_rate",
    "optimizers.RMSprop()": "_momentums",
    "optimizers.SGD()": "momentums",
    "optimizers.legacy.Optimizer()": "_compute_gradients _create_all_weights _slots",
    "src.mixed_precision.loss_scale_optimizer": "LossScaleOptimizer",
    "src.mixed_precision.loss_scale_optimizer.LossScaleOptimizerV3()": """
        _is_wrapped_by_loss_scale_optimizer""",
}
_TENSORFLOW = {
    "Graph": "_get_function",
    "__internal__": """
        EagerTensor._numpy get_enclosing_xla_context tracking.AutoTrackable._delete_tracking""",
    "python.framework.auto_control_deps": "register_acd_resource_resolver",
}

# By package. docs/installation.md has the same releases. Transformers before 4.57 resumes at the
# wrong batch if an epoch ends with a short accumulation. Lightning before 2.2 lacks private names.
FRAMEWORKS = {
    "transformers": Framework("Transformers", "4.57.1", "5.27.1", _TRANSFORMERS),
    "lightning.pytorch": Framework("Lightning", "2.2.0", "2.6.6", _LIGHTNING),
    "pytorch_lightning": Framework("Lightning", "2.2.0", "2.6.6", _LIGHTNING),
    "keras": Framework("Keras", "3.12.4", "3.16.0", _KERAS),
    "tf_keras": Framework("tf-keras", "2.22.0", "2.22.0", _KERAS_2),
    "tensorflow": Framework("TensorFlow", "2.22.0", "2.22.0", _TENSORFLOW),
}
# The first release that has a name, by title and name. hora works without it in older releases.
_INTRODUCED_IN = {
    ("Transformers", "_finalize_training"): "5.3.0",
    ("Transformers", "_tr_loss"): "5.3.0",
    ("Transformers", "_initial_global_step"): "5.19.0",
    ("Transformers", "is_distributed_loading_by_transformers"): "5.19.0",
    ("Lightning", "_broadcast_sigterm_tensor"): "2.5.2",
    ("Keras", "_iterations"): "3.5.0",
}


def names_of(package: str) -> list[str]:
    """Returns the full paths of the private names that hora uses in ``package``."""
    owners = FRAMEWORKS[package].names.items()
    return [f"{package}.{owner}.{name}" for owner, names in owners for name in names.split()]


def is_at_least(package: str, release: str) -> bool:
    """Imports ``package``. Returns whether it is ``release`` or a later one."""
    return _numbers_of(importlib.import_module(package).__version__) >= _numbers_of(release)


def describe_old_release(package: str) -> str:
    """Imports ``package``. Returns a message if it is older than the tested releases, or ""."""
    if is_at_least(package, FRAMEWORKS[package].oldest):
        return ""
    return _describe(package, "is older than the tested releases")


def describe_missing_names(package: str) -> str:
    """Imports ``package``. Returns a message if it lacks a private name, or ""."""
    from hora._internal.name_lookup import exists

    needed = [name for name in names_of(package) if _is_needed(package, name)]
    missing = [name.replace("()", "") for name in needed if not exists(name)]
    if not missing:
        return ""
    others = f" and {len(missing) - 1} more private name(s)" if missing[1:] else ""
    return _describe(package, f"lacks {missing[0]}{others}, which hora needs")


@functools.cache
def require(package: str) -> None:
    """Raises ImportError if ``package`` lacks a private name, and reports an untested release.

    This is for a script that cannot run without hora, because its ranks would train separately.
    """
    if message := describe_missing_names(package):
        raise ImportError(message)
    if message := describe_old_release(package):
        print_on_each_host(message)


def print_on_each_host(message: str) -> None:
    """Prints a message on local rank 0, because the installed releases may differ by host."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        sys.stderr.write(f"hora: {message}\n")


def _is_needed(package: str, path: str) -> bool:
    """Returns whether the installed release of ``package`` must have a private name."""
    first = _INTRODUCED_IN.get((FRAMEWORKS[package].title, path.rpartition(".")[2]), "0")
    return is_at_least(package, first)


def _describe(package: str, fault: str) -> str:
    title, oldest, newest, _ = FRAMEWORKS[package]
    version = importlib.import_module(package).__version__
    tested = oldest if oldest == newest else f"{oldest} to {newest}"
    return f"{title} {version} {fault}. Install {title} {tested}"


def _numbers_of(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
