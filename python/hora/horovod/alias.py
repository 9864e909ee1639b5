"""Provides Horovod's modules as views of hora's modules.

Nothing is copied: ``horovod.torch.allreduce`` is looked up in ``hora.torch`` on each access, so
errors, classes and spelling hints are identical under both names.
"""

from __future__ import annotations

import difflib
import importlib
import sys
from collections.abc import Mapping, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_loader
from types import CodeType, ModuleType
from typing import Any

from hora.launch.options.horovod_variables import enable_alias

HOROVOD_VERSION = "0.28.1"  # The release whose API hora provides.

_SHIMS = "hora.horovod.shims"
_INIT = "hora.horovod.torch_shims"
_TENSORFLOW_SHIMS = "hora.horovod.tensorflow_shims"
_OPTIMIZER = "hora.horovod.optimizer"
_OBJECTS = "hora.horovod.objects"
_TORCH_OBJECTS = "hora.horovod.torch_objects"
_ELASTIC = "hora.torch.elastic"

# The hora modules in which each module's names are looked up. The first match wins.
MODULES: Mapping[str, Sequence[str]] = {
    "horovod.torch": (_INIT, _OPTIMIZER, _TORCH_OBJECTS, "hora.torch"),
    "horovod.torch.mpi_ops": (_INIT, "hora.torch"),
    "horovod.torch.compression": ("hora.torch",),
    "horovod.torch.functions": (_TORCH_OBJECTS, "hora.torch"),
    "horovod.torch.optimizer": (_OPTIMIZER, "hora.torch"),
    "horovod.torch.sync_batch_norm": ("hora.torch",),
    "horovod.torch.elastic": (_ELASTIC,),
    "horovod.torch.elastic.sampler": (_ELASTIC,),
    "horovod.torch.elastic.state": (_ELASTIC,),
    "horovod.tensorflow": (_INIT, _TENSORFLOW_SHIMS, "hora.tensorflow"),
    "horovod.tensorflow.mpi_ops": (_INIT, _TENSORFLOW_SHIMS, "hora.tensorflow"),
    "horovod.tensorflow.compression": ("hora.compression",),
    "horovod.tensorflow.data": ("hora.tensorflow.data",),
    "horovod.tensorflow.data.compute_service": ("hora.tensorflow.data.compute_service",),
    "horovod.tensorflow.data.compute_worker": ("hora.tensorflow.data.compute_worker",),
    "horovod.tensorflow.elastic": ("hora.tensorflow.elastic",),
    "horovod.tensorflow.functions": (_TENSORFLOW_SHIMS, "hora.tensorflow"),
    "horovod.tensorflow.sync_batch_norm": ("hora.tensorflow",),
    "horovod.tensorflow.util": (_TENSORFLOW_SHIMS,),
    "horovod.tensorflow.keras": (_INIT, _OBJECTS, "hora.tensorflow.keras"),
    "horovod.tensorflow.keras.callbacks": (
        "hora.horovod.tf_keras_callbacks",
        "hora.tensorflow.keras.callbacks",
    ),
    "horovod.tensorflow.keras.elastic": ("hora.tensorflow.keras.elastic",),
    "horovod.keras": (_INIT, _OBJECTS, "hora.horovod.keras_shims", "hora.keras"),
    "horovod.keras.callbacks": ("hora.horovod.keras_callbacks", "hora.keras.callbacks"),
    "horovod.keras.elastic": ("hora.keras.elastic",),
    "horovod.ray": ("hora.ray",),
    "horovod.ray.elastic": ("hora.ray.discovery", "hora.ray"),
    "horovod.ray.elastic_v2": ("hora.ray.discovery",),
    "horovod.ray.ray_logger": ("hora.ray.ray_logger",),
    "horovod.ray.runner": ("hora.ray",),
    "horovod.spark": ("hora.spark",),
    "horovod.spark.runner": ("hora.spark",),
    "horovod.spark.task": ("hora.spark.task",),
    "horovod.spark.tensorflow": ("hora.spark.tensorflow",),
    "horovod.spark.tensorflow.compute_worker": ("hora.spark.tensorflow.compute_worker",),
    "horovod.data": ("hora.data",),
    "horovod.data.data_loader_base": ("hora.data",),
    "horovod.runner": (_SHIMS,),
    "horovod.runner.common": (_SHIMS,),
    "horovod.runner.common.util": (_SHIMS,),
    "horovod.runner.common.util.env": (_SHIMS,),
    "horovod.runner.launch": ("hora.horovod.launch",),
    "horovod.runner.util": (_SHIMS,),
    "horovod.runner.util.threads": (_SHIMS,),
    "horovod.common": (_SHIMS,),
    "horovod.common.elastic": (_ELASTIC,),
    "horovod.common.exceptions": ("hora.errors", _SHIMS),
    "horovod.common.process_sets": ("hora.process_sets",),
    "horovod.common.util": (_SHIMS,),
}

# Parts of Horovod that hora does not have.
ABSENT = ("mxnet",)
_ESTIMATOR_MODULES = {
    f"horovod.spark.{name}" for name in ("common", "data_loaders", "keras", "lightning", "torch")
}


class AliasFinder(MetaPathFinder):
    """An import hook for ``horovod.*``. Thread-safe."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Returns a spec, or None outside of Horovod. Raises ModuleNotFoundError with a hint."""
        if not fullname.startswith("horovod."):
            return None
        if fullname not in MODULES:
            raise _import_error(fullname)
        is_package = any(module.startswith(f"{fullname}.") for module in MODULES)
        return spec_from_loader(fullname, _ViewLoader(), is_package=is_package)


class _ViewLoader(Loader):
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _View(spec.name, f"Horovod's {spec.name}: names of {MODULES[spec.name][-1]}.")

    def exec_module(self, module: ModuleType) -> None:
        targets = tuple(map(importlib.import_module, MODULES[module.__name__]))
        names = [name for target in targets for name in target.__all__]
        vars(module).update(_targets=targets, __all__=names)

    def get_code(self, fullname: str) -> CodeType:
        """Returns the code for ``python -m``, which runs the module's target."""
        run = f"import runpy; runpy.run_module({MODULES[fullname][-1]!r}, run_name='__main__')"
        return compile(run, fullname, "exec")


class _View(ModuleType):
    """A module that forwards attribute access to its targets."""

    __all__: list[str]
    _targets: tuple[ModuleType, ...] = ()

    def __getattr__(self, name: str) -> object:
        if name == "__file__" and self._targets:  # spark-submit needs the path of a program
            return self._targets[-1].__file__
        if name.startswith("__"):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        if f"{self.__name__}.{name}" in MODULES:
            return submodule(self.__name__, name)
        for module in self._targets:
            if name in module.__all__:
                return getattr(module, name)
        return getattr(self._targets[-1], name)  # Raises AttributeError with a hint.

    def __dir__(self) -> list[str]:
        return sorted({*super().__dir__(), *self.__all__})

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle by name, like a real module: functions passed to horovod.run() may refer to it.
        return _import_view, (self.__name__,)


def _import_view(name: str) -> ModuleType:
    """Imports an aliased module, even in a Ray or Spark worker that lacks its PYTHONPATH."""
    enable_alias()
    return importlib.import_module(name)


def submodule(package: str, name: str) -> ModuleType:
    """Imports and returns a submodule. Raises AttributeError if ``package`` has no such module."""
    if f"{package}.{name}" not in MODULES:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return importlib.import_module(f"{package}.{name}")


def install() -> None:
    """Installs the import hook. Idempotent."""
    if not any(isinstance(finder, AliasFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, AliasFinder())


def _import_error(name: str) -> ModuleNotFoundError:
    # With name=, "from horovod.spark import keras" would replace the first two messages.
    if (part := name.split(".")[1]) in ABSENT:
        message = f"horovod.{part}: hora does not support {part}; use horovod.torch"
        return ModuleNotFoundError(message)
    if name in _ESTIMATOR_MODULES:
        return ModuleNotFoundError(
            f"{name}: hora does not support Spark estimators and their stores; train in a function "
            "and start it with horovod.spark.run"
        )
    close = difflib.get_close_matches(name, MODULES, n=1, cutoff=0.8)
    hint = f"; did you mean {close[0]}?" if close else f" (it has {', '.join(MODULES)})"
    return ModuleNotFoundError(f"hora has no module {name}{hint}", name=name)
