"""Detects an MPI launcher, and warns if the script's mpi4py does not see the other ranks."""

from __future__ import annotations

import functools
import os
import sys
import traceback
from collections.abc import Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

_MODULE = "mpi4py.MPI"
# Lightning imports mpi4py, in a function of these modules, only to detect an MPI launcher.
_DETECTORS = (
    "lightning.fabric.plugins.environments.mpi",
    "lightning_fabric.plugins.environments.mpi",
)
_LAUNCHER_VARIABLES = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMI_FD", "PMIX_RANK")


def has_mpi_launcher() -> bool:
    """Returns whether a launcher that supports MPI, such as mpirun, has started this process."""
    return any(name in os.environ for name in _LAUNCHER_VARIABLES)


@functools.cache
def check_mpi4py() -> None:
    """Warns once if mpi4py's world has one rank: now, or when the script imports it.

    Call it only in a job of several ranks. It never imports mpi4py, which would initialize MPI.
    """
    if not (module := sys.modules.get(_MODULE)):
        sys.meta_path.insert(0, _Finder)
    elif not any(name in sys.modules for name in _DETECTORS) or _is_imported_globally(module):
        _warn_if_alone(module)


def _is_imported_globally(mpi: ModuleType) -> bool:
    """Returns whether a module outside mpi4py has a global variable for it."""
    targets = {id(mpi), id(sys.modules.get("mpi4py", mpi))}
    return any(
        not targets.isdisjoint(map(id, list(vars(module).values())))
        for name, module in list(sys.modules.items())
        # Reading the variables of another type of module may load it.
        if type(module) is ModuleType and name.partition(".")[0] != "mpi4py"
    )


class _Finder:
    """An import hook that wraps the loader of ``mpi4py.MPI``."""

    _is_searching = False  # guarded by the import lock; another hook may call this one again

    @classmethod
    def find_spec(
        cls, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name != _MODULE or cls._is_searching:
            return None
        cls._is_searching = True
        try:
            spec = find_spec(name)  # mpi4py's wheels have a finder of their own
        finally:
            cls._is_searching = False
        if spec is not None and spec.loader is not None:
            spec.loader = _CheckingLoader(spec.loader)
        return spec


class _CheckingLoader(Loader):
    def __init__(self, loader: Loader) -> None:
        self._loader = loader

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        importers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
        if not any(name in _DETECTORS for name in importers):
            _warn_if_alone(module)


def _warn_if_alone(mpi: Any) -> None:
    if not hasattr(mpi, "Is_finalized") or mpi.Is_finalized():  # a script may install a stub
        return
    is_alone = mpi.COMM_WORLD.Get_size() == 1 if mpi.Is_initialized() else not has_mpi_launcher()
    if is_alone:
        message = (
            "mpi4py sees only one rank of this job, so its collectives do not reach the other "
            "ranks. If the script uses them, start it with horarun --mpi or horovodrun --mpi, with "
            "the mpirun of mpi4py's MPI library on PATH"
        )
        print(f"hora: {message}\n", end="", file=sys.stderr, flush=True)
