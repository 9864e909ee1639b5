"""Attaches a ``Distribution`` to an optimizer, and keeps it when Keras copies or wraps it.

Importing this module patches two things in Keras. The constructor of optimizers restores the state
from a saved name, and ``LossScaleOptimizer`` reduces the gradients of a distributed optimizer. Both
leave other optimizers unchanged.
"""

from __future__ import annotations

import functools
import sys
from importlib import import_module
from typing import Any

import keras

from hora._internal.framework_support import require
from hora.errors import UsageError
from hora.keras import keras_3
from hora.keras.distribution import Distribution, decode_name


def attach(optimizer: Any, distribution: Distribution) -> None:
    """Makes ``optimizer`` distributed. It keeps its class, so saved models load without hora."""
    methods = _version_of(optimizer).prepare(optimizer, distribution)
    optimizer._hora_distribution = distribution
    for name, method in {**methods, "get_config": _get_config}.items():
        # A partial, unlike a closure, refers to the copy after a deepcopy or pickle.
        setattr(optimizer, name, functools.partial(method, optimizer))
    optimizer.register_local_var = functools.partial(_register_local_var, optimizer)


def scale_loss_if_mixed(optimizer: Any) -> Any:
    """Wraps an optimizer in a ``LossScaleOptimizer`` if the global policy is "mixed_float16"."""
    package = keras if _version_of(optimizer) is keras_3 else sys.modules["tf_keras"]
    if package.mixed_precision.global_policy().name != "mixed_float16":
        return optimizer
    wrapper = package.mixed_precision.LossScaleOptimizer(optimizer)
    wrapper._hora_is_implicit = True
    return wrapper


def patch_loaded_versions() -> None:
    """Patches Keras 3, and Keras 2 if it has been imported. Idempotent."""
    _patch_keras_3()
    if "tf_keras" in sys.modules:
        _patch_keras_2()


def _version_of(optimizer: Any) -> Any:
    if isinstance(optimizer, keras.optimizers.Optimizer):
        return keras_3
    if any(base.__module__.startswith("tf_keras.src.optim") for base in type(optimizer).__mro__):
        from hora.keras import keras_2  # It imports TensorFlow.

        return keras_2
    raise UsageError(f"DistributedOptimizer: expected a Keras optimizer, got {optimizer!r}")


def _get_config(optimizer: Any) -> dict[str, Any]:
    config: dict[str, Any] = type(optimizer).get_config(optimizer)
    if "name" in config:
        config["name"] = optimizer._hora_distribution.encode_name(config["name"])
    return config


def _register_local_var(optimizer: Any, var: Any) -> None:
    optimizer._hora_distribution.register_local_var(var)


@functools.cache
def _patch_keras_3() -> None:
    require("keras")
    _patch_constructor(keras.optimizers.Optimizer)
    _patch_loss_scale(keras.optimizers.LossScaleOptimizer, keras_3)


@functools.cache
def _patch_keras_2() -> None:
    from hora.keras import keras_2

    require("tf_keras")
    optimizers = sys.modules["tf_keras"].optimizers
    wrappers = import_module("tf_keras.src.mixed_precision.loss_scale_optimizer")
    for base in (optimizers.Optimizer, optimizers.legacy.Optimizer):
        _patch_constructor(base)
    for wrapper in (wrappers.LossScaleOptimizer, wrappers.LossScaleOptimizerV3):
        _patch_loss_scale(wrapper, keras_2)


def _patch_constructor(base: Any) -> None:
    construct = base.__init__

    @functools.wraps(construct)
    def construct_and_restore(self: Any, *args: Any, **kwargs: Any) -> None:
        decoded = decode_name(kwargs.get("name", args[0] if args else None))
        if decoded is None:
            construct(self, *args, **kwargs)
            return
        name, distribution = decoded
        if "name" in kwargs:
            construct(self, *args, **kwargs | {"name": name})
        else:
            construct(self, name, *args[1:], **kwargs)
        attach(self, distribution)

    base.__init__ = construct_and_restore


def _patch_loss_scale(wrapper: Any, version: Any) -> None:
    construct = wrapper.__init__

    @functools.wraps(construct)
    def construct_once(self: Any, inner_optimizer: Any, *args: Any, **kwargs: Any) -> None:
        if getattr(inner_optimizer, "_hora_is_implicit", False):  # Scale the loss only once.
            inner_optimizer = version.unwrap(inner_optimizer)
        construct(self, inner_optimizer, *args, **kwargs)

    wrapper.__init__ = construct_once
    wrapper.register_local_var = property(lambda self: self.inner_optimizer.register_local_var)
    for name, method in version.loss_scale_methods(wrapper).items():
        setattr(wrapper, name, method)


patch_loaded_versions()
