"""hora: collective communication for data-parallel training.

A PyTorch script starts with ``import hora.torch as hvd``. The top-level package imports no
framework, so that the launcher and the command line start quickly. Its operations accept arrays of
any library (see ``hora.arrays``), and ``hora.run`` calls a Python function on several ranks.

docs/reference.md defines the public API. Four of the internal modules have similar names.
From the lowest layer up:

- ``_internal`` has small modules that know nothing of ranks, such as lazy imports.
- ``_core`` is the compiled binding of the C++ engine.
- ``core`` is the Python code that ``runtime`` needs to call the engine. It imports no framework.
- ``frameworks`` is above ``runtime``, and has the code that several frameworks' APIs share.

docs/architecture.md describes the remaining folders.
"""

import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Final

from hora._internal.lazy_import import lazy_getattr
from hora.compat.module_aliases import Finder
from hora.version import __version__ as __version__

if TYPE_CHECKING:
    from hora.arrays import allgather as allgather
    from hora.arrays import allreduce as allreduce
    from hora.arrays import alltoall as alltoall
    from hora.arrays import barrier as barrier
    from hora.arrays import broadcast as broadcast
    from hora.arrays import grouped_allreduce as grouped_allreduce
    from hora.arrays import reducescatter as reducescatter
    from hora.core.ops import Adasum as Adasum
    from hora.core.ops import Average as Average
    from hora.core.ops import Max as Max
    from hora.core.ops import Min as Min
    from hora.core.ops import Product as Product
    from hora.core.ops import Sum as Sum
    from hora.introspection import metrics as metrics
    from hora.launch.function import RankError as RankError
    from hora.launch.function import run as run
    from hora.process_sets import ProcessSet as ProcessSet
    from hora.process_sets import add_process_set as add_process_set
    from hora.process_sets import global_process_set as global_process_set
    from hora.process_sets import remove_process_set as remove_process_set
    from hora.runtime import cross_rank as cross_rank
    from hora.runtime import cross_size as cross_size
    from hora.runtime import init as init
    from hora.runtime import is_initialized as is_initialized
    from hora.runtime import local_rank as local_rank
    from hora.runtime import local_size as local_size
    from hora.runtime import rank as rank
    from hora.runtime import shutdown as shutdown
    from hora.runtime import size as size


def _check_main_interpreter() -> None:
    """Raises ImportError in a sub-interpreter, where the engine would deadlock on the GIL."""
    name = "_interpreters" if sys.version_info >= (3, 13) else "_xxsubinterpreters"
    try:
        interpreters = import_module(name)
    except ImportError:  # Only CPython has this module.
        return
    if interpreters.get_current() != interpreters.get_main():
        raise ImportError(
            "hora cannot be imported in a sub-interpreter: it only works in the main interpreter. "
            "Start another process instead"
        )


_check_main_interpreter()
sys.meta_path.append(Finder)

cmake_prefix_path: Final = os.path.join(os.path.dirname(__file__), "share", "cmake")
"""The entry of ``CMAKE_PREFIX_PATH`` with which ``find_package(hora)`` finds the C++ API."""

# The public names by module. Each module is imported on first access to one of its names.
_MODULES = {
    "hora.arrays": (
        "allgather", "allreduce", "alltoall", "barrier", "broadcast", "grouped_allreduce",
        "reducescatter",
    ),
    "hora.introspection": ("metrics",),
    "hora.launch.function": ("RankError", "run"),
    "hora.core.ops": ("Adasum", "Average", "Max", "Min", "Product", "Sum"),
    "hora.process_sets": (
        "ProcessSet", "add_process_set", "global_process_set", "remove_process_set",
    ),
    "hora.runtime": (
        "cross_rank", "cross_size", "init", "is_initialized", "local_rank", "local_size", "rank",
        "shutdown", "size",
    ),
}  # fmt: skip

_NAMES = [name for names in _MODULES.values() for name in names]

__all__: Final = ["__version__", "cmake_prefix_path", *_NAMES]  # noqa: PLE0604 - all strings
__getattr__ = lazy_getattr(__name__, _MODULES)
