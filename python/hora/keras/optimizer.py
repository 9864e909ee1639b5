"""Gradient averaging for Keras optimizers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import keras

from hora.compression import Compression
from hora.core.ops import Average
from hora.frameworks.gradients import GradientOptions, check_groups, trainable_weights_of
from hora.keras import loading, patches
from hora.keras.distribution import Distribution, distribution_of, innermost
from hora.process_sets import ProcessSet, global_process_set

__all__ = ["DistributedOptimizer", "PartialDistributedOptimizer", "load_model"]


def DistributedOptimizer(  # noqa: PLR0917 - Horovod's signature
    optimizer: Any,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: int = Average,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: Any = None,
    process_set: ProcessSet = global_process_set,
    scale_local_gradients: bool = True,
    *,
    check_replicas: bool = True,
) -> Any:
    """Returns ``optimizer``, patched to reduce gradients over all ranks before applying them.

    The optimizer keeps its class, and stays distributed when it is saved, copied or wrapped. A
    second call changes only the options that are not at their defaults. Under "mixed_float16" the
    result is a ``LossScaleOptimizer``, so a custom training loop must scale the loss; an overflow
    on one rank makes all ranks skip that step.

    Args:
        optimizer: A Keras 3 or Keras 2 optimizer.
        name: A prefix for the name of the reduction.
        device_dense: Has no effect.
        device_sparse: Has no effect.
        compression: The compressor for dense gradients, such as ``Compression.fp16``.
        sparse_as_dense: Whether to convert ``IndexedSlices`` to dense tensors.
        gradient_predivide_factor: Divides gradients before the average and multiplies them after.
        op: The reduction, usually ``Average`` or ``Sum``.
        backward_passes_per_step: The number of gradients to accumulate for one update. The ranks
            communicate the sum once.
        average_aggregated_gradients: Whether to average accumulated gradients instead of summing.
        num_groups: Has no effect.
        groups: Has no effect, because hora forms its own buckets.
        process_set: The ranks that take part. Other ranks apply their own gradients.
        scale_local_gradients: Whether to divide the gradients of local variables by the number of
            ranks. ``optimizer.register_local_var(variable)`` makes a variable local.
        check_replicas: Whether to compare checksums of the weights across the ranks after steps 1,
            2, 4, 8 and so on, and issue a ``DivergenceWarning`` if they differ.
    """
    check_groups(groups, num_groups)
    options = GradientOptions(
        name,
        compression,
        sparse_as_dense,
        op,
        gradient_predivide_factor,
        backward_passes_per_step,
        average_aggregated_gradients,
        process_set,
        scale_local_gradients,
        check_replicas,
    )
    patches.patch_loaded_versions()
    distribution = distribution_of(optimizer) or Distribution(options)
    distribution.update_options(options)
    inner = innermost(optimizer)
    patches.attach(inner, distribution)
    is_scaled = inner is not optimizer
    return optimizer if is_scaled else patches.scale_loss_if_mixed(optimizer)


def PartialDistributedOptimizer(
    optimizer: Any, name: str | None = None, *, local_layers: Any = None, **options: Any
) -> Any:
    """Returns a ``DistributedOptimizer`` that does not reduce the weights of ``local_layers``."""
    weights = trainable_weights_of(local_layers)
    optimizer = DistributedOptimizer(optimizer, name, **options)
    for weight in weights:
        optimizer.register_local_var(weight)
    return optimizer


def load_model(filepath: Any, custom_objects: Any = None, *args: Any, **options: Any) -> Any:
    """Loads a model and passes its optimizer to ``DistributedOptimizer`` with ``options``.

    Also accepts Horovod's arguments: ``(filepath, custom_optimizers, custom_objects, compression,
    legacy_opts)``. ``custom_optimizers`` is a list of classes, and ``legacy_opts`` has no effect.
    """
    return load_with(keras.saving.load_model, filepath, custom_objects, *args, **options)


def load_with(load: Callable[..., Any], filepath: Any, *args: Any, **options: Any) -> Any:
    """Implements ``load_model`` with the loading function of a Keras version."""
    if args[2:]:
        options["compression"] = args[2]
    options.pop("legacy_opts", None)
    objects: dict[str, Any] = {}
    for given in (options.pop("custom_optimizers", None), *args[:2]):
        is_list = isinstance(given, (list, tuple))
        objects.update({each.__name__: each for each in given} if is_list else given or {})
    patches.patch_loaded_versions()
    model = load(filepath, objects)
    if getattr(model, "optimizer", None) is None:
        return model
    with keras.saving.custom_object_scope(objects):
        needs_accumulators = options.get("backward_passes_per_step", 1) > 1
        optimizer = loading.restore_optimizer(model, filepath, needs_accumulators)
    loading.replace_optimizer(model, DistributedOptimizer(optimizer, **options))
    return model
